from django.db import models

from fencepost.integrations.django.fields import LikeCountField, ScoreField
from fencepost.integrations.django.models import AbstractLike


class Post(models.Model):
    like_count = LikeCountField()
    ups = LikeCountField()
    downs = LikeCountField()
    score = ScoreField()


class Like(AbstractLike):
    post = models.ForeignKey(Post, models.CASCADE)
    user = models.CharField(max_length=20, db_column="user_id", db_index=True)
    value = models.SmallIntegerField(default=1)
    liked_at = models.DateTimeField(auto_now_add=True)

    class Meta:
        unique_together = (("post", "user"),)
