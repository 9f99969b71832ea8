"""Shared by the tests of likes in deletions and transactions."""

import pytest

from fencepost.integrations.django.likes import get_likes
from fencepost.integrations.django.orm.like_models import UnfollowedQuerySet
from integrations.django_project.forum.models import Member, Post

SERVERS = ["postgres", "mariadb"]
on_every_database = pytest.mark.parametrize("database_url", ["sqlite", *SERVERS], indirect=True)
on_servers = pytest.mark.parametrize("database_url", SERVERS, indirect=True)
on_sqlite = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)


def unseen(model):
    """Return a model's rows for writes that fencepost does not see, as it does not see raw SQL."""
    return UnfollowedQuerySet(model)


def liked_post(saved=(), pending=(), **fields):
    post, likes = Post.objects.create(**fields), get_likes("posts")
    for member in saved:
        likes.like(post.pk, member.pk, durability="committed")
    for member in pending:
        likes.like(post.pk, member.pk)
    return post


def members(number):
    return [Member.objects.create() for _ in range(number)]


def counts(post):
    """Return the cached count, and then the count column and the number of rows after a flush."""
    likes = get_likes("posts")
    cached = likes.status(post.pk).count
    assert likes.drain(60) == 0
    assert likes.dead_letters() == []
    return cached, Post.objects.get(pk=post.pk).like_count, post.fans.count()
