"""Models for the votes and emoji of schema.sql."""

from django.db import models

from fencepost.integrations.django.fields import LikeCountField
from fencepost.integrations.django.models import AbstractLike
from rehearsal.sites.django_site.models import Post, User


class Answer(models.Model):
    ups = LikeCountField()
    downs = LikeCountField()

    class Meta:
        db_table = "answers"


class Vote(AbstractLike):
    answer = models.ForeignKey(Answer, models.CASCADE)
    user = models.ForeignKey(User, models.CASCADE)
    is_up = models.BooleanField()

    class Meta:
        db_table = "votes"
        unique_together = (("answer", "user"),)


class Emoji(models.Model):
    class Meta:
        db_table = "emoji"


class Reaction(models.Model):
    post = models.ForeignKey(Post, models.CASCADE)
    user = models.ForeignKey(User, models.CASCADE)
    emoji = models.ForeignKey(Emoji, models.CASCADE)

    class Meta:
        db_table = "reactions"
        unique_together = (("post", "user", "emoji"),)
