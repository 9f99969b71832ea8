import uuid

from django.db import models

from fencepost.integrations.django.fields import LikeCountField
from fencepost.integrations.django.models import AbstractLike


class Member(models.Model):
    pass


class Post(models.Model):
    like_count = LikeCountField()
    clap_count = LikeCountField()
    title = models.CharField(max_length=20, blank=True)
    author = models.ForeignKey(Member, models.CASCADE, null=True, blank=True, related_name="+")
    fans = models.ManyToManyField(Member)


class Guest(Member):
    class Meta:
        proxy = True


class Comment(models.Model):
    post = models.ForeignKey(Post, models.CASCADE)


class Clap(models.Model):
    post = models.ForeignKey(Post, models.PROTECT)
    user = models.ForeignKey(Member, models.SET_NULL, null=True)

    class Meta:
        unique_together = (("post", "user"),)


class Photo(models.Model):
    id = models.UUIDField(primary_key=True, default=uuid.uuid4)
    hearts = LikeCountField(db_column="heart_total")


class Heart(AbstractLike):
    id = models.UUIDField(primary_key=True, default=uuid.uuid4)
    photo = models.ForeignKey(Photo, models.CASCADE)
    user = models.CharField(max_length=20)
    created = models.DateTimeField(auto_now_add=True)
    changed = models.DateTimeField(auto_now=True)
    note = models.TextField(blank=True)
    extra = models.JSONField(default=dict)
    weight = models.IntegerField(db_default=3)

    class Meta:
        constraints = (models.UniqueConstraint(fields=["photo", "user"], name="one_heart"),)
