"""Reading and liking inside ``atomic()``, as every view does under ``ATOMIC_REQUESTS``."""

import pytest
from django.db import connection, transaction

from fencepost import Unavailable, UnknownItem
from fencepost.integrations.django.likes import get_likes
from fencepost.integrations.django.likes.store import ModelStore
from fencepost.likes import LikeResult, LikeStatus
from integrations.django_project.forum.models import Member, Photo, Post
from integrations.django_project.like_site import (
    counts,
    liked_post,
    members,
    on_every_database,
    on_servers,
    on_sqlite,
)
from support.until import until_sync

pytestmark = pytest.mark.usefixtures("database")


@on_every_database
def test_transaction_that_has_changed_the_item():
    likes, (ann, bob, eve) = get_likes("posts"), members(3)
    post = Post.objects.create()
    with transaction.atomic():  # No shard is open yet.
        post.save()
        assert likes.like(post.pk, ann.pk) == LikeResult(True, 1, True)
    for durability in ("behind", "committed"):
        post = liked_post([ann], [bob])
        likes.invalidate(post.pk)  # A load must now flush first.
        with transaction.atomic():
            post.save()
            assert likes.status(post.pk, bob.pk) == LikeStatus(True, 2)
            assert likes.like(post.pk, eve.pk, durability=durability) == LikeResult(True, 3, True)
            assert likes.like(post.pk, eve.pk) == LikeResult(True, 3, False)
            assert likes.unlike(post.pk, ann.pk) == LikeResult(False, 2, True)
            assert likes.status_many([post.pk, 999, 10**30], eve.pk) == {
                post.pk: LikeStatus(True, 2)
            }
            with pytest.raises(UnknownItem):
                likes.like(999, ann.pk)
        assert post.fans.contains(eve) == (durability == "committed")
        assert counts(post) == (2, 2, 2)


@on_sqlite
def test_second_connection_would_wait_for_the_transaction(monkeypatch):
    monkeypatch.setattr(ModelStore, "in_transaction", lambda _: False)
    likes, post = get_likes("posts"), Post.objects.create()
    with likes._store.engine.connect() as other:
        other.exec_driver_sql("PRAGMA busy_timeout = 1")
    with transaction.atomic():
        post.save()
        with pytest.raises(Unavailable, match="locked"):
            likes.like(post.pk, 1)


@on_every_database
def test_likes_of_new_rows_follow_their_transaction():
    likes, [ann] = get_likes("posts"), members(1)
    old = liked_post([ann])
    for rollback in (True, False):
        with transaction.atomic():
            new, [bob] = Post.objects.create(), members(1)
            assert likes.status(new.pk, ann.pk) == LikeStatus(False, 0)
            assert likes.like(new.pk, ann.pk).count == 1
            assert likes.like(old.pk, bob.pk).count == 2
            assert likes.backlog().items == 0
            transaction.set_rollback(rollback)
        assert (new.pk in likes.status_many([new.pk])) != rollback
    assert (counts(new), counts(old)) == ((1, 1, 1), (2, 2, 2))


@on_servers
def test_committed_like_is_immediate_unless_the_item_is_locked():
    post, [ann] = Post.objects.create(), members(1)
    with transaction.atomic():
        Photo.objects.create()
        get_likes("posts").like(post.pk, ann.pk, durability="committed")
        assert post.fans.contains(ann)


@on_sqlite
def test_item_is_cached_after_the_transactions_that_missed_it():
    likes, post = get_likes("posts"), Post.objects.create()
    for _ in range(2):
        transaction.atomic(likes.status)(post.pk)
    until_sync(lambda: not likes.stats()["popular_pending"])
    with transaction.atomic(), connection.execute_wrapper(lambda *_: pytest.fail("queried")):
        assert likes.status(post.pk).count == 0


@on_sqlite
def test_lists_are_the_same_in_a_transaction():
    likes, photo = get_likes("photos"), Photo.objects.create()
    for user in "cadbe":
        likes.like(photo.pk, user, durability="committed")

    def lists():
        first = likes.likers(photo.pk, 2)
        return first, likes.likers(photo.pk, 2, first.after), likes.liked_by("a")

    assert transaction.atomic(lists)() == lists()
    assert lists()[1].items == ["d", "a"]


@on_every_database
def test_users_that_a_transaction_imports_or_deletes_cause_no_dead_letters():
    likes, post, [ann] = get_likes("posts"), liked_post(), members(1)
    likes.preload([post.pk])
    with transaction.atomic():
        Member.objects.bulk_create([Member(pk=900)], ignore_conflicts=True)
        likes.like(post.pk, 900)
        assert likes.backlog().items == 0  # A flush would not find the user yet.
        likes.like(post.pk, ann.pk, durability="committed")
        ann.delete()
    assert counts(post) == (1, 1, 1)
