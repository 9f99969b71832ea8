"""Likes on tables that Django's migrations created."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace

import pytest
from django.conf import settings
from django.core import checks
from django.core.paginator import Paginator
from django.forms import modelform_factory
from django.utils import timezone

from fencepost import Refused
from fencepost.integrations.django.likes import get_async_likes, get_likes
from fencepost.likes import LikeStatus
from integrations.django_project.forum.models import Heart, Member, Photo, Post


def test_many_to_many_field(database, work):
    post, likes = Post.objects.create(), get_likes("posts")
    ann, bob = Member.objects.create(), Member.objects.create()
    assert get_likes("posts") is likes
    post.fans.add(ann)
    likes.repair()
    assert likes.like(post.pk, bob.pk).count == 2
    with ThreadPoolExecutor(1) as thread:
        unlike = get_async_likes("posts").unlike(post.pk, ann.pk)
        assert thread.submit(asyncio.run, unlike).result().count == 1
    work()
    post.refresh_from_db()
    assert (post.like_count, list(post.fans.all())) == (1, [bob])


def test_uuid_keys_and_field_defaults(database):
    photo, likes = Photo.objects.create(), get_likes("photos")
    for user in ("ann", "bob"):
        likes.like(photo.pk, user)
    likes.drain(60)
    heart = Heart.objects.get(photo=photo, user="ann")
    assert (heart.photo.hearts, heart.note, heart.extra, heart.weight) == (2, "", {}, 3)
    assert abs(timezone.now() - heart.created) < timedelta(minutes=10)
    assert likes.liked_by("ann").items == [photo.pk]


def test_deleted_user_does_not_block_other_likes(database):
    """Django defers foreign key checks until the commit."""
    post, likes = Post.objects.create(), get_likes("posts")
    ann, bob = Member.objects.create(), Member.objects.create()
    for member in (ann, bob):
        likes.like(post.pk, member.pk)
    Member.objects.filter(pk=ann.pk)._raw_delete("default")  # This sends no signal.
    likes.drain(60)
    post.refresh_from_db()
    assert (post.like_count, list(post.fans.all()), len(likes.dead_letters())) == (1, [bob], 1)


@pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
def test_system_check_explains_mistakes(database, configure):
    assert checks.run_checks() == []
    valid = settings.FENCEPOST
    for change, phrase in [
        ({"MODEL": "forum.Typo"}, "forum.Typo"),
        ({"ITEM": "note"}, "ForeignKey"),
        ({"COUNT": "typo"}, "typo"),
        ({"LIKED_AT": "extra"}, "JSONField"),
        ({"TYPO": 1}, "TYPO"),
    ]:
        configure(FENCEPOST={**valid, "LIKES": {"other": valid["LIKES"]["photos"] | change}})
        [error] = checks.run_checks()
        assert phrase in error.msg
    configure(FENCEPOST={**valid, "OUTBOX": "typo"})
    assert "OUTBOX" in checks.run_checks()[0].msg


def test_saves_and_forms_keep_a_count_field(database):
    post, photo = Post.objects.create(), Photo.objects.create()
    get_likes("posts").like(post.pk, Member.objects.create().pk, durability="committed")
    get_likes("photos").like(photo.pk, "ann", durability="committed")
    photo.save()
    post.save()
    post.save(update_fields=["like_count"])
    form = modelform_factory(Post, exclude=["fans"])
    form({"title": "edited", "like_count": 9}, instance=post).save()
    post.refresh_from_db()
    assert (post.title, post.like_count, Photo.objects.get().hearts) == ("edited", 1, 1)
    post.pk = None
    post.save()
    assert Post.objects.get(pk=post.pk).like_count == 0


@pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
def test_attach(database):
    likes, ann = get_likes("posts"), Member.objects.create()
    first, _ = Post.objects.create(), Post.objects.create()
    likes.like(first.pk, ann.pk)
    expected = [LikeStatus(True, 1), LikeStatus(False, 0)]
    page = Paginator(Post.objects.order_by("pk"), 5).page(1)
    likes.attach(page, ann)
    assert [post.like_status for post in page] == expected
    with ThreadPoolExecutor(1) as thread:
        attach = get_async_likes("posts").attach([first, Post()], ann.pk, to_attr="heart")
        assert [post.heart for post in thread.submit(asyncio.run, attach).result()] == expected
    likes.attach([first], SimpleNamespace(is_anonymous=True))
    assert first.like_status == LikeStatus(False, 1)
    with pytest.raises(Refused, match="expected a Post, got Member"):
        likes.attach([ann])
    with pytest.raises(Refused, match="already an attribute"):
        likes.attach([first], to_attr="like_count")


@pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
def test_new_object_keeps_an_explicit_count_but_its_copy_does_not(database):
    post = Post.objects.create(author=Member.objects.create(), like_count=5)
    post = Post.objects.defer("like_count").get()
    assert post.like_count == 5
    post.pk, post._state.adding = None, True
    post.save()
    assert Post.objects.get(pk=post.pk).like_count == 0


def test_copy_of_an_object_whose_pickle_has_one_key_for_all_counts_starts_at_zero(database):
    Post.objects.create(author=Member.objects.create(), like_count=5)
    post = Post.objects.get()
    post._state.counted_pk = vars(post._state).pop("counted_pk_like_count")
    post.pk = None
    post._state.adding = True
    post.save()
    assert Post.objects.get(pk=post.pk).like_count == 0
