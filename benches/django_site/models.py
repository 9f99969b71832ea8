"""Posts with likes and emoji. The indexes are those that the guides ask for."""

from django.db import models

KINDS = ("eyes", "heart", "laugh")


class Member(models.Model):
    joined = models.DateTimeField()

    class Meta:
        db_table = "members"


class Post(models.Model):
    like_count = models.IntegerField()

    class Meta:
        db_table = "posts"


class Like(models.Model):
    post = models.ForeignKey(Post, models.CASCADE, db_index=False)
    user = models.ForeignKey(Member, models.CASCADE, db_index=False)
    created = models.DateTimeField(auto_now_add=True)

    class Meta:
        db_table = "post_likes"
        unique_together = (("post", "user"),)
        indexes = (
            models.Index(fields=["post", "created", "user"]),
            models.Index(fields=["user", "created", "post"]),
        )


class Reaction(models.Model):
    post = models.ForeignKey(Post, models.CASCADE, db_index=False)
    user = models.IntegerField(db_column="user_id")
    kind = models.CharField(max_length=10, choices=[(kind, kind) for kind in KINDS])
    created = models.DateTimeField(auto_now_add=True)

    class Meta:
        db_table = "reactions"
        unique_together = (("post", "user"),)
        indexes = (
            models.Index(fields=["post", "kind", "created", "user"]),
            models.Index(fields=["user", "kind", "created", "post"]),
        )
