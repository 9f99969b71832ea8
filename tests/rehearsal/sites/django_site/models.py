"""Models for the tables of schema.sql, with a signal receiver and a flush hook."""

import logging

from django.db import DatabaseError, models, transaction
from django.db.models.signals import post_save
from django.dispatch import receiver

from fencepost.integrations.django.fields import LikeCountField
from fencepost.integrations.django.models import AbstractLike
from rehearsal.sites.common import CONFIG, call_service, update_search_index


class User(models.Model):
    class Meta:
        db_table = "users"


class VisiblePosts(models.Manager):
    def get_queryset(self):
        return super().get_queryset().exclude(title="Deleted")


class Post(models.Model):
    title = models.TextField()
    like_count = LikeCountField()
    objects = VisiblePosts() if CONFIG.get("soft_deletion") else models.Manager()

    class Meta:
        db_table = "posts"


class Like(AbstractLike):
    post = models.ForeignKey(Post, models.CASCADE)
    user = models.ForeignKey(User, models.CASCADE)

    class Meta:
        db_table = "likes"
        unique_together = (("post", "user"),)


class Score(models.Model):
    post_id = models.IntegerField(primary_key=True)
    karma = models.IntegerField()

    class Meta:
        db_table = "scores"


class Credit(models.Model):
    post_id = models.IntegerField(primary_key=True)

    class Meta:
        db_table = "credits"


class Order(models.Model):
    post_id = models.IntegerField(primary_key=True)

    class Meta:
        db_table = "orders"


@receiver(post_save, sender=Like)
def mail_author(instance, **_):
    call_service("mail", instance.post_id)


def on_flush(connection, added, removed):
    if CONFIG.get("older_code"):
        return
    with connection.cursor() as cursor:
        for post, user in added:
            update_search_index(post)
            cursor.execute("INSERT INTO notifications VALUES (%s, %s)", [post, user])
    try:
        with transaction.atomic():
            if CONFIG.get("hook_lock_timeout"):
                with connection.cursor() as cursor:
                    cursor.execute("SET LOCAL lock_timeout = '100ms'")
            for pairs, step in ((added, 1), (removed, -1)):
                for post, _ in pairs:
                    Score.objects.filter(pk=post).update(karma=models.F("karma") + step)
    except DatabaseError:
        logging.getLogger("site").info("Karma was not updated")
