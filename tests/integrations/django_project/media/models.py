import uuid

from django.contrib.contenttypes.fields import GenericForeignKey
from django.contrib.contenttypes.models import ContentType
from django.db import models

from fencepost.integrations.django.fields import LikeCountField, ScoreField
from fencepost.integrations.django.models import AbstractLike


class Content(models.Model):
    slug = models.UUIDField(unique=True, default=uuid.uuid4)
    like_count = LikeCountField()
    ups = LikeCountField()
    score = ScoreField()


class Photo(Content):
    pass


class Video(Content):
    base = models.OneToOneField(Content, models.CASCADE, parent_link=True)


class Clip(Video):
    pass


class Song(Content):
    code = models.IntegerField(primary_key=True)


class Draft(Content):
    class Meta:
        proxy = True


class Archived(Content):
    class Meta:
        proxy = True


class Document(models.Model):
    id = models.UUIDField(primary_key=True, default=uuid.uuid4)
    like_count = LikeCountField()


class Report(Document):
    pass


class Like(AbstractLike):
    """It has a nullable key for each kind of item."""

    user = models.IntegerField()
    value = models.IntegerField(default=1)
    photo = models.ForeignKey(Photo, models.CASCADE, null=True, related_name="+")
    video = models.ForeignKey(Video, models.CASCADE, null=True, related_name="+")
    clip = models.ForeignKey(Clip, models.CASCADE, null=True, related_name="+")
    song = models.ForeignKey(Song, models.CASCADE, null=True, related_name="+")
    draft = models.ForeignKey(Draft, models.CASCADE, null=True, related_name="+")
    archived = models.ForeignKey(Archived, models.CASCADE, null=True, related_name="+")
    by_slug = models.ForeignKey(
        Content, models.CASCADE, null=True, related_name="+", to_field="slug"
    )
    content_type = models.ForeignKey(ContentType, models.CASCADE, null=True)
    object_id = models.CharField(max_length=36, null=True)
    generic = GenericForeignKey()
