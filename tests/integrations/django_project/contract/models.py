from django.contrib.contenttypes.fields import GenericForeignKey, GenericRelation
from django.contrib.contenttypes.models import ContentType
from django.db import models

from fencepost.integrations.django.fields import LikeCountField, ScoreField
from fencepost.integrations.django.models import AbstractLike


class User(models.Model):
    pass


class GenericRow(models.Model):
    content_type = models.ForeignKey(ContentType, models.CASCADE)
    object_id = models.IntegerField()
    target = GenericForeignKey()
    user = models.ForeignKey(User, models.CASCADE)
    liked_at = models.DateTimeField()

    class Meta:
        abstract = True
        unique_together = (("content_type", "object_id", "user"),)


class Generic(GenericRow):
    object_id = models.CharField(max_length=20)


class GenericInt(GenericRow, AbstractLike):
    class Meta(GenericRow.Meta):
        db_table = "contract_generic_int"


class GenericSoft(GenericRow):
    deleted = models.IntegerField(null=True)

    class Meta(GenericRow.Meta):
        db_table = "contract_generic_soft"


class GenericBallot(GenericRow, AbstractLike):
    value = models.IntegerField()

    class Meta(GenericRow.Meta):
        db_table = "contract_generic_ballot"


class Post(models.Model):
    like_count = LikeCountField()
    ups = LikeCountField()
    downs = LikeCountField()
    score = ScoreField()
    generic_likes = GenericRelation(Generic)
    generic_int_likes = GenericRelation(GenericInt)
    generic_ballots = GenericRelation(GenericBallot)


class PostRow(models.Model):
    post = models.ForeignKey(Post, models.CASCADE)
    user = models.ForeignKey(User, models.CASCADE)
    liked_at = models.DateTimeField(null=True)

    class Meta:
        abstract = True
        unique_together = (("post", "user"),)


class Plain(PostRow, AbstractLike):
    pass


class Vote(PostRow, AbstractLike):
    value = models.IntegerField()


class Soft(PostRow):
    deleted = models.IntegerField(null=True)


class Ballot(PostRow, AbstractLike):
    value = models.IntegerField()


class Emoji(PostRow):
    name = models.CharField(max_length=20, null=True)

    class Meta:
        unique_together = (("post", "user", "name"),)


class Report(models.Model):
    item = models.IntegerField()
    liker = models.IntegerField()
    step = models.IntegerField()
    kind = models.CharField(max_length=20, null=True)
