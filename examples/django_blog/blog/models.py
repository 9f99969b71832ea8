from django.core.cache import cache
from django.db import models, transaction
from django.db.models.signals import post_delete, post_save
from django.dispatch import receiver

from fencepost.integrations.django.fields import LikeCountField
from fencepost.integrations.django.models import AbstractLike


class Post(models.Model):
    text = models.CharField(max_length=280)
    words = models.PositiveIntegerField(null=True, editable=False)
    like_count = LikeCountField()

    def __str__(self):
        return self.text


class Comment(models.Model):
    post = models.ForeignKey(Post, models.CASCADE, related_name="comments")
    text = models.CharField(max_length=280)


class Like(AbstractLike):
    post = models.ForeignKey(Post, models.CASCADE)
    visitor = models.UUIDField()

    class Meta:
        constraints = (models.UniqueConstraint(fields=["post", "visitor"], name="one_like"),)


@receiver([post_save, post_delete], sender=Post)
@receiver([post_save, post_delete], sender=Comment)
def drop_front_page(**_):
    # A query that is still running cannot restore the old list.
    transaction.on_commit(lambda: cache.delete("latest"))
