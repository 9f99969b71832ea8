"""Deleting items and users through the ORM."""

import pytest
from django.conf import settings
from django.db import connection, transaction
from django.db.models import ProtectedError

from fencepost import ConfigMismatch, Refused, ServerError, Unavailable
from fencepost.integrations.django.likes import get_likes, store_of
from fencepost.integrations.django.receivers import like_signals
from fencepost.likes import LikeStatus
from fencepost.likes.protocol import layout
from fencepost.wire.retry import blame_server
from integrations.django_project.forum.models import Comment, Guest, Heart, Member, Photo, Post
from integrations.django_project.like_site import (
    counts,
    liked_post,
    members,
    on_every_database,
    on_servers,
    on_sqlite,
    unseen,
)
from support.until import until_sync

pytestmark = pytest.mark.usefixtures("database")


@on_every_database
def test_deleted_item_leaves_nothing_behind():
    likes, (ann, bob) = get_likes("posts"), members(2)
    for delete in (
        Post.delete,
        lambda post: Post.objects.all().delete(),
        lambda post: post.author.delete(),
        lambda post: likes.delete_item(post.pk),
        transaction.atomic(lambda post: likes.delete_item(post.pk)),
    ):
        post = liked_post([ann], [bob], author=Member.objects.create())
        pk = Comment.objects.create(post=post).post_id
        delete(post)
        assert likes.backlog().items == 0
        assert likes.status_many([pk]) == {}
        assert not Comment.objects.exists()
    pk = liked_post([ann], [bob]).pk
    Post.objects.all().delete()
    assert counts(Post.objects.create(pk=pk)) == (0, 0, 0)


@on_every_database
def test_deleted_user_is_no_longer_counted():
    likes, [bob] = get_likes("posts"), members(1)
    for delete in (
        Member.delete,
        lambda ann: Guest.objects.filter(pk=ann.pk).delete(),
        lambda ann: (likes.forget_user(ann.pk), ann.delete()),
        transaction.atomic(lambda ann: (Post.objects.update(title="x"), likes.forget_user(ann.pk))),
    ):
        [ann] = members(1)
        posts = liked_post([ann, bob]), liked_post([bob], [ann]), liked_post([ann], [bob])
        likes.unlike(posts[2].pk, ann.pk)
        delete(ann)
        assert [counts(post) for post in posts] == [(1, 1, 1)] * 3


@on_sqlite
def test_counts_drift_without_the_receivers():
    post = liked_post(members(1))
    like_signals._receivers.close()
    Member.objects.all().delete()
    assert counts(post) == (1, 1, 0)


@on_sqlite
def test_rolled_back_deletions_keep_all_likes():
    post, others = liked_post(members(1), members(1)), [liked_post().pk for _ in range(3)]
    with transaction.atomic():
        Post.objects.filter(pk__in=others).delete()
        assert len(connection.run_on_commit) == 1
        with transaction.atomic():
            Member.objects.all().delete()
            Post.objects.all().delete()
            transaction.set_rollback(True)
    assert counts(post) == (2, 2, 2)


@on_every_database
def test_protect_and_set_null(configure):
    claps = {"MODEL": "forum.Clap", "ITEM": "post", "COUNT": "clap_count"}
    configure(FENCEPOST={**settings.FENCEPOST, "LIKES": {"claps": claps}})
    likes, post, (ann, bob) = get_likes("claps"), Post.objects.create(), members(2)
    likes.like(post.pk, ann.pk, durability="committed")
    likes.like(post.pk, bob.pk)
    with pytest.raises(ProtectedError):
        post.delete()
    ann.delete()
    assert likes.status(post.pk, bob.pk) == LikeStatus(True, 2)
    assert likes.likers(post.pk).items == [bob.pk]
    assert Post.objects.get().clap_count == post.clap_set.count() == 2
    assert not likes.audit().differences


@on_servers
def test_no_flush_can_follow_the_deletion_of_the_likes():
    seen = []

    def spy(execute, sql, *args):
        if sql.startswith("DELETE") and "post_fans" in sql:
            seen.append(store_of("posts").can_lock([post.pk]))
        return execute(sql, *args)

    with connection.execute_wrapper(spy):
        for _ in range(2):
            post = liked_post()
            post.delete()
            like_signals._receivers.close()
    assert seen == [False, True]


@on_sqlite
def test_deletion_and_page_during_an_outage(monkeypatch):
    likes, (ann, bob) = get_likes("posts"), members(2)
    post, in_transaction = liked_post([ann, bob]), set()

    def fail(*_):
        in_transaction.add(connection.in_atomic_block)
        raise Unavailable("down")

    with monkeypatch.context() as patch:
        patch.setattr(likes._io, "_run", fail)
        patch.setattr(likes._io, "_all", fail)
        ann.delete()
        assert likes.attach([post], bob)[0].like_status == LikeStatus(True, 1)
    assert in_transaction == {False}
    until_sync(lambda: not likes._client._health.failing, timeout=60)
    assert counts(post) == (1, 1, 1)


@on_sqlite
def test_on_down_load_works_inside_a_transaction(configure, monkeypatch):
    posts = {**settings.FENCEPOST["LIKES"]["posts"], "OPTIONS": {"on_down": "load"}}
    configure(FENCEPOST={**settings.FENCEPOST, "LIKES": {"posts": posts}})
    likes, [ann] = get_likes("posts"), members(1)
    saved = liked_post([ann]).pk

    def fail(*_):
        raise blame_server(Unavailable("down"))

    with monkeypatch.context() as patch, transaction.atomic():
        patch.setattr(likes._io, "_run", fail)
        patch.setattr(likes._io, "_all", fail)
        new = Post.objects.create().pk
        page = likes.status_many([saved, new, new + 1], ann.pk)
        assert page == {saved: LikeStatus(True, 1), new: LikeStatus(False, 0)}
        transaction.set_rollback(True)


@on_every_database
def test_like_rows_can_be_edited():
    likes, photo = get_likes("photos"), Photo.objects.create()
    assert not hasattr(Heart.objects, "delete")
    for change, count in [
        (lambda: Heart.objects.bulk_create(Heart(photo=photo, user=u) for u in "abc"), 3),
        (lambda: photo.heart_set.create(user="d"), 4),
        (lambda: Heart.objects.get(user="a").delete(), 3),
        (lambda: photo.heart_set.exclude(user="b").delete(), 1),
    ]:
        change()
        assert likes.status(photo.pk).count == Photo.objects.get().hearts == count
    post, (ann, bob) = liked_post(), members(2)
    for change, count in [
        (lambda: post.fans.add(ann, bob), 2),
        (lambda: ann.post_set.remove(post), 1),
        (lambda: post.fans.set([ann]), 1),
        (ann.post_set.clear, 0),
    ]:
        change()
        assert counts(post) == (count,) * 3


@on_sqlite
@pytest.mark.parametrize(
    "error", [ServerError("ERR quota exceeded"), ConfigMismatch("other server")]
)
def test_attach_reads_sql_and_logs_why(monkeypatch, caplog, error):
    likes = get_likes("posts")
    [ann] = members(1)
    post = liked_post([ann])

    def fail(*_):
        raise error

    with monkeypatch.context() as patch:
        patch.setattr(likes._io, "_run", fail)
        patch.setattr(likes._io, "_all", fail)
        assert likes.attach([post], ann)[0].like_status == LikeStatus(True, 1)
        with pytest.raises(Refused, match="must be"):
            likes.attach([post], 1.5)
    assert str(error) in caplog.text


@on_every_database
def test_each_item_loses_the_likes_of_all_deleted_users():
    people = members(4)
    posts = [liked_post(people), liked_post(people[2:]), liked_post(people[:3])]
    Post.objects.filter(pk=posts[2].pk).update(like_count=1)  # A count that is too low stops at 0.
    Member.objects.exclude(pk=people[3].pk).delete()
    assert [counts(post) for post in posts] == [(1, 1, 1), (1, 1, 1), (0, 0, 0)]


@on_every_database
def test_user_with_many_likes_is_deleted_with_few_calls(monkeypatch):
    likes, (ann, bob) = get_likes("posts"), members(2)
    Post.objects.bulk_create(Post(like_count=2) for _ in range(120))
    ids = [*Post.objects.order_by("pk").values_list("pk", flat=True)]
    fan = Post.fans.through
    rows = [fan(post_id=pk, member_id=bob.pk) for pk in ids]
    unseen(fan).bulk_create(rows + [fan(post_id=pk, member_id=ann.pk) for pk in ids[1:]])
    Post.objects.filter(pk=ids[1]).update(like_count=0)  # A count that is too low stops at 0.
    likes.preload(ids)
    scripts = []
    invalidation = layout._invalidation
    monkeypatch.setattr(layout, "_invalidation", lambda p: scripts.append(p) or invalidation(p))
    user = ann.pk
    ann.delete()
    stored = Post.objects.order_by("pk").values_list("like_count", flat=True)
    assert [*stored] == [2, 0, *[1] * 118]
    assert set(likes.status_many(ids[2:], user).values()) == {LikeStatus(False, 1)}
    assert 0 < len(scripts) <= likes.options.shards
