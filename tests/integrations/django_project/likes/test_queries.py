"""Reads through the ORM, on the caller's own Django connection."""

from datetime import timedelta

import pytest
from django.conf import settings
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from fencepost.integrations.django.likes import get_likes, store_of
from fencepost.likes import LikeStatus
from integrations.django_project.forum.models import Post
from integrations.django_project.like_site import liked_post, members, on_every_database, on_sqlite
from integrations.django_project.orm.test_like_models import site

__all__ = ["site"]


def store_in_transaction(name):
    store = store_of(name)
    store.write_through = True
    return store


@on_every_database
def test_each_page_takes_one_query_without_a_unique_key_or_a_time(site, configure):
    notes = {"MODEL": "legacy.Reaction", "ITEM": "story", "LIKED_AT": "deleted"}
    notes["VALUES"] = {"source": "127.0.0.1"}
    configure(FENCEPOST={**settings.FENCEPOST, "LIKES": {"notes": notes}})
    store = store_in_transaction("notes")
    now = timezone.now().replace(microsecond=0)
    with transaction.atomic():
        story = site.Story.objects.create()
        ann, bob, cy, dan = site.people(4)
        for user, at in ((ann, now), (bob, None), (cy, now - timedelta(1)), (dan, None)):
            site.Reaction.objects.create(story=story, user_id=user, deleted=at, source="127.0.0.1")
        with CaptureQueriesContext(connection) as queries:
            rows = store.likers(story.pk, 9, None).rows
            rests = [store.likers(story.pk, 9, row).rows for row in rows]
        assert [row.id for row in rows] == [ann, cy, dan, bob]
        assert rests == [rows[1:], rows[2:], rows[3:], []]
        assert len(queries) == 5
        transaction.set_rollback(True)
    assert not site.Story.objects.exists()


@on_every_database
def test_uncommitted_generic_likes_of_uuids_are_read(site):
    store = store_in_transaction("images")
    with transaction.atomic():
        image = site.Image.objects.create()
        ann, bob = site.people(2)
        image.favorites.create(user_id=ann)
        with CaptureQueriesContext(connection) as queries:
            assert store.likers(image.pk, 9, None, [ann, bob]).there == [ann]
            assert [row.id for row in store.liked_by(ann, 9, None).rows] == [image.pk]
            assert store.existing([image.pk]) == [image.pk]
        assert len(queries) == 4
    assert site.Favorite.objects.count() == 1


@on_sqlite
@pytest.mark.usefixtures("database")
def test_drifted_count_includes_the_viewer_in_a_transaction():
    [ann] = members(1)
    post = liked_post(saved=[ann])
    with transaction.atomic():
        Post.objects.update(like_count=0)
        found = get_likes("posts").caller.statuses({post.pk: {}}, ann.pk)
    assert found == {post.pk: LikeStatus(True, 1)}


@on_sqlite
@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("in_helper", [False, True])
def test_custom_id_field_converts_both_ways(monkeypatch, in_helper):
    [ann] = members(1)
    public = liked_post(saved=[ann]).pk + 1000
    field = Post._meta.pk
    monkeypatch.setitem(vars(field), "from_db_value", lambda value, *_: value + 1000)
    monkeypatch.setitem(vars(field), "get_prep_value", lambda value: value % 1000)
    store = store_of("posts")
    store.write_through = in_helper
    with transaction.atomic():
        assert [row.id for row in store.likers(public, 9, None).rows] == [ann.pk]
        assert [row.id for row in store.liked_by(ann.pk, 9, None).rows] == [public]
        assert store.existing([public]) == [public]


@on_sqlite
@pytest.mark.usefixtures("database")
def test_change_in_a_transaction_finds_an_item_with_a_custom_id_field(monkeypatch):
    [ann] = members(1)
    item = liked_post(saved=[]).pk
    monkeypatch.setitem(vars(Post._meta.pk), "from_db_value", lambda value, *_: f"post-{value}")
    found = get_likes("posts").caller.statuses({item: {ann.pk: True}}, ann.pk)
    assert found == {item: LikeStatus(True, 1)}


@on_sqlite
@pytest.mark.usefixtures("database")
def test_base_manager_hides_items_in_a_transaction(monkeypatch):
    item = liked_post(saved=[]).pk
    monkeypatch.setattr(Post._base_manager, "get_queryset", Post.objects.none)
    with transaction.atomic():
        assert store_of("posts").existing([item]) == []
