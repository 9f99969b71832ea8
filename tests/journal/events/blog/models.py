"""Models of the tables that ``site.py`` creates."""

from django.db import models

from fencepost.integrations.django.fields import LikeCountField


class Post(models.Model):
    total = LikeCountField()

    class Meta:
        db_table = "posts"


class Mark(models.Model):
    post = models.ForeignKey(Post, models.CASCADE)
    user = models.IntegerField(db_column="user_id")

    class Meta:
        abstract = True
        db_table = "marks"
        unique_together = (("post", "user"),)


class Like(Mark):
    pass


class Vote(Mark):
    value = models.IntegerField()
