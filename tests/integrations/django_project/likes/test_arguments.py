"""Every call takes model instances as well as keys."""

from types import SimpleNamespace

import pytest
from asgiref.sync import sync_to_async
from django.db import connections, transaction
from django.utils.functional import SimpleLazyObject

from fencepost import Refused
from fencepost.integrations.django.likes import get_async_likes, get_likes
from fencepost.likes import LikeStatus
from integrations.django_project.forum.models import Guest, Member, Post
from integrations.django_project.like_site import members, on_sqlite

pytestmark = [on_sqlite, pytest.mark.usefixtures("database")]
ANONYMOUS = SimpleNamespace(is_anonymous=True)


def test_sync_calls():
    likes = get_likes("posts")
    post = Post.objects.create()
    ann, bob = members(2)
    assert likes.like(post, SimpleLazyObject(lambda: ann)).count == 1
    assert likes.set(post, Guest(pk=bob.pk), liked=True).count == 2
    assert likes.unlike(post, bob).count == 1
    likes.invalidate(post)
    assert likes.preload(Post.objects.all()) == 1
    assert likes.status(post, ANONYMOUS) == LikeStatus(False, 1)
    assert likes.status_many([post, 99], ann) == {post: LikeStatus(True, 1)}
    assert likes.likers(post).items == [ann.pk]
    assert likes.liked_by(ann).items == [post.pk]
    assert likes.likers_many([post]) == {post: [ann.pk]}
    assert likes.count_liked_by(ann) == 1
    assert likes.replay_dead_letters(post, ann) == likes.discard_dead_letters(post, ann) == 0
    assert likes.forget_user(ann) == 1
    likes.delete_item(post)
    assert not Post.objects.exists()


async def test_async_calls_evaluate_lazy_arguments_in_a_thread():
    likes = get_async_likes("posts")
    post = await Post.objects.acreate()
    ann = await Member.objects.acreate()
    assert (await likes.like(post, SimpleLazyObject(Member.objects.get))).count == 1
    assert await likes.status_many(Post.objects.all(), ann) == {post: LikeStatus(True, 1)}
    await sync_to_async(connections.close_all)()
    assert (await likes.likers(post)).items == [ann.pk]
    assert (await likes.liked_by(ann)).items == [post.pk]
    assert await likes.likers_many([post]) == {post: [ann.pk]}
    assert await likes.count_liked_by(ann) == 1
    assert await likes.forget_user(ann) == 1
    assert await likes.status(post, ann) == LikeStatus(False, 0)


def test_wrong_unsaved_and_anonymous_objects_are_refused():
    likes = get_likes("posts")
    post = Post.objects.create()
    [ann] = members(1)
    for item, user in ((ann, post), (Post(), ann), (post, Member()), (post, ANONYMOUS)):
        with pytest.raises(Refused):
            likes.like(item, user)
    with pytest.raises(Refused, match="not in the database"):  # None would mean all of them.
        likes.discard_dead_letters(user=Member())


def test_list_includes_a_like_that_waits_for_the_commit():
    likes = get_likes("posts")
    [ann] = members(1)
    with transaction.atomic():
        post = Post.objects.create()
        likes.like(post, ann)
        assert likes.liked_by(ann).items == [post.pk]
        assert likes.count_liked_by(ann) == 1
