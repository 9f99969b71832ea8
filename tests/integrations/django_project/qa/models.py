import uuid

from django.contrib.contenttypes.fields import GenericForeignKey, GenericRelation
from django.contrib.contenttypes.models import ContentType
from django.db import models

from fencepost.integrations.django.fields import LikeCountField, ScoreField
from fencepost.integrations.django.models import AbstractLike


class Reader(models.Model):
    id = models.UUIDField(primary_key=True, default=uuid.uuid4)


class Star(models.Model):
    """Generic ratings without a unique key. A withdrawn rating has 0 stars."""

    content_type = models.ForeignKey(ContentType, models.CASCADE)
    object_id = models.CharField(max_length=20)
    target = GenericForeignKey()
    user = models.ForeignKey(Reader, models.CASCADE)
    stars = models.PositiveSmallIntegerField(choices=[(n, str(n)) for n in range(4)])


class Answer(models.Model):
    ups = LikeCountField()
    downs = LikeCountField()
    score = ScoreField()
    total = LikeCountField()
    like_count = models.IntegerField(default=0)
    stars = GenericRelation(Star)
    voters = models.ManyToManyField(Reader, through="Vote", related_name="voted")
    raters = models.ManyToManyField(Reader, through="Thumb", related_name="rated")


class Row(models.Model):
    answer = models.ForeignKey(Answer, models.CASCADE)
    user = models.ForeignKey(Reader, models.CASCADE)
    changed = models.DateTimeField(auto_now=True)

    class Meta:
        abstract = True
        unique_together = (("answer", "user"),)


class Vote(Row, AbstractLike):
    class Value(models.IntegerChoices):
        UP = 1
        DOWN = -1

    value = models.SmallIntegerField(choices=Value)


class Thumb(Row):
    is_up = models.BooleanField(null=True)


class Emoji(Row):
    class Name(models.TextChoices):
        YES = "👍"
        PARTY = "🎉"

    name = models.CharField(max_length=20, choices=Name)

    class Meta:
        unique_together = ()


class Notice(models.Model):
    emoji = models.ForeignKey(Emoji, models.CASCADE)


class Badge(models.Model):
    pass


class Award(Row):
    badge = models.ForeignKey(Badge, models.CASCADE)
