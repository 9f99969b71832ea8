import uuid

from django.contrib.contenttypes.fields import GenericForeignKey, GenericRelation
from django.contrib.contenttypes.models import ContentType
from django.db import models

from fencepost.integrations.django.fields import LikeCountField


class Person(models.Model):
    given = models.IntegerField(default=0)


class Favorite(models.Model):
    """A generic like, with the ids as text."""

    user = models.ForeignKey(Person, models.CASCADE)
    content_type = models.ForeignKey(ContentType, models.CASCADE)
    object_id = models.CharField(max_length=40)
    target = GenericForeignKey()
    at = models.DateTimeField(auto_now_add=True)

    class Meta:
        unique_together = (("user", "content_type", "object_id"),)


class Story(models.Model):
    author = models.ForeignKey(Person, models.CASCADE, null=True, related_name="+")
    readers = models.ManyToManyField(Person)
    upvotes = LikeCountField()
    favorites = GenericRelation(Favorite)


class Image(models.Model):
    id = models.UUIDField(primary_key=True, default=uuid.uuid4)
    favorites = GenericRelation(Favorite)


class Heart(models.Model):
    """A like without any key, which holds the image's id and the user's name as text."""

    image_id = models.CharField(max_length=40)
    username = models.CharField(max_length=40)


class Vote(models.Model):
    story = models.ForeignKey(Story, models.CASCADE)
    user = models.ForeignKey(Person, models.CASCADE)
    value = models.SmallIntegerField()

    class Meta:
        unique_together = (("story", "user"),)


class Notice(models.Model):
    vote = models.ForeignKey(Vote, models.CASCADE)
    details = models.JSONField(default=dict)
    at = models.DateTimeField(auto_now_add=True)


class Reaction(models.Model):
    """Soft-deleted, and without a unique key."""

    story = models.ForeignKey(Story, models.CASCADE)
    user = models.ForeignKey(Person, models.CASCADE)
    source = models.GenericIPAddressField()
    deleted = models.DateTimeField(null=True)


class Emoji(models.Model):
    """Its required fields repeat those of its story and its user."""

    story = models.ForeignKey(Story, models.CASCADE)
    user = models.ForeignKey(Person, models.CASCADE)
    symbol = models.CharField(max_length=4)
    recipient = models.ForeignKey(Person, models.CASCADE, related_name="+")
    weight = models.IntegerField()

    class Meta:
        unique_together = (("story", "user"),)


class Recipe(models.Model):
    """The site's own code keeps its count."""

    like_count = models.IntegerField(default=0)


class Star(models.Model):
    recipe = models.ForeignKey(Recipe, models.CASCADE)
    user = models.ForeignKey(Person, models.CASCADE)

    class Meta:
        unique_together = (("recipe", "user"),)


class Applause(models.Model):
    """It outlives its user, may have duplicates, and its time is a Unix time or NULL."""

    story = models.ForeignKey(Story, models.CASCADE)
    user = models.ForeignKey(Person, models.SET_NULL, null=True)
    at = models.IntegerField(null=True)


class Kudos(models.Model):
    """It has a nullable key for each kind of item, and outlives a story."""

    user = models.ForeignKey(Person, models.PROTECT)
    story = models.ForeignKey(Story, models.SET_NULL, null=True)
    recipe = models.ForeignKey(Recipe, models.CASCADE, null=True)
    picture = models.UUIDField(null=True)
    sharer = models.ForeignKey(Person, models.SET_NULL, null=True, related_name="+")
    value = models.SmallIntegerField(default=1)

    class Meta:
        unique_together = (("story", "user"), ("recipe", "user"), ("picture", "user"))
