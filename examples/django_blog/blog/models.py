from django.db import models


class Post(models.Model):
    text = models.CharField(max_length=280)
    words = models.PositiveIntegerField(null=True)
    like_count = models.PositiveIntegerField(default=0)


class Like(models.Model):
    post = models.ForeignKey(Post, models.CASCADE)
    visitor = models.UUIDField()

    class Meta:
        constraints = (models.UniqueConstraint(fields=["post", "visitor"], name="one_like"),)
