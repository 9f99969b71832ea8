from django.contrib.contenttypes.fields import GenericForeignKey
from django.contrib.contenttypes.models import ContentType
from django.db import models

from fencepost.integrations.django.fields import LikeCountField
from fencepost.integrations.django.models import AbstractLike


class Account(models.Model):
    pass


class Profile(models.Model):
    account = models.OneToOneField(Account, models.CASCADE, primary_key=True)


class Membership(models.Model):
    account = models.ForeignKey(Account, models.CASCADE)


class Sticker(models.Model):
    pass


class Message(models.Model):
    total = LikeCountField()


class Row(AbstractLike):
    message = models.ForeignKey(Message, models.CASCADE)
    user = models.ForeignKey(Account, models.CASCADE)

    class Meta:
        abstract = True


class Reaction(Row):
    sticker = models.ForeignKey(Sticker, models.CASCADE)
    membership = models.ForeignKey(Membership, models.CASCADE, null=True)


class Mark(Row):
    """A mark outlives its sticker, but is no reaction then."""

    sticker = models.ForeignKey(Sticker, models.SET_NULL, null=True)
    membership = models.ForeignKey(Membership, models.SET_NULL, null=True)


class Bookmark(AbstractLike):
    content_type = models.ForeignKey(ContentType, models.CASCADE)
    object_id = models.IntegerField()
    target = GenericForeignKey()
    user = models.ForeignKey(Account, models.CASCADE)
