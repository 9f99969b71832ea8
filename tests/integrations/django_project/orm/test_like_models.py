"""Likes on the models that a site already has."""

import json
import time
import unittest
from contextlib import nullcontext
from functools import partial

import pytest
from asgiref.sync import sync_to_async
from django import test
from django.apps import apps
from django.conf import settings
from django.core import checks
from django.core.management import call_command
from django.db import DatabaseError, connections, transaction
from django.db.models import F
from django.forms import inlineformset_factory
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from fencepost import OutcomeUnknown, Refused
from fencepost.integrations.django.apps import create_tables
from fencepost.integrations.django.db.database import get_engine
from fencepost.integrations.django.likes import cache_of, get_async_likes, get_likes, store_of
from fencepost.integrations.django.orm import like_deletions
from fencepost.integrations.django.orm.like_models import LikeModels
from fencepost.likes import LikeStatus
from fencepost.likes.engine.transactions import InTransaction
from fencepost.likes.store import Change, ItemBatch, ShardId
from fencepost.testing.django import FencepostTestMixin
from integrations.django_project.forum.models import Post
from integrations.django_project.like_site import (
    counts,
    liked_post,
    members,
    on_every_database,
    on_servers,
    on_sqlite,
)


class Site:
    """The models of the legacy app, and a hook that keeps a total per person."""

    def __init__(self):
        self.committed, self.fails_for = [], set()

    def __getattr__(self, name):
        return apps.get_model("legacy", name)

    def hook(self, connection, added, removed):
        assert connection.in_atomic_block
        for pairs, step in ((added, 1), (removed, -1)):
            for item, user in pairs:
                self.Person.objects.filter(pk=user).update(given=F("given") + step)
                transaction.on_commit(
                    lambda change=(item, user, step): self.committed.append(change)
                )
                assert user not in self.fails_for

    def people(self, number):
        return [self.Person.objects.create().pk for _ in range(number)]

    def totals(self):
        return list(self.Person.objects.order_by("pk").values_list("given", flat=True))


@pytest.fixture
def site(request, configure, database_url):
    added = ["django.contrib.contenttypes", "integrations.django_project.legacy"]
    configure(
        INSTALLED_APPS=[*settings.INSTALLED_APPS, *added], MIGRATION_MODULES={"contenttypes": None}
    )
    request.getfixturevalue("database")
    site = Site()
    generic = {"MODEL": "legacy.Favorite", "ITEM": "target", "LIKED_AT": "at"}
    likes = {
        "readers": {"MODEL": "legacy.Story_readers", "ITEM": "story", "USER": "person"},
        "stories": {**generic, "ITEM_MODEL": "legacy.Story"},
        "images": {**generic, "ITEM_MODEL": "legacy.Image"},
        "votes": {
            "MODEL": "legacy.Vote",
            "ITEM": "story",
            "COUNT": "upvotes",
            "WHERE": {"value": 1},
            "ON_FLUSH": site.hook,
            "OPTIONS": {"dead_letter_after": 0.01},
        },
        "reactions": {
            "MODEL": "legacy.Reaction",
            "ITEM": "story",
            "WHERE": {"deleted": None},
            "VALUES": {"source": "127.0.0.1"},
            "ON_UNLIKE": {"deleted": timezone.now},
        },
    }
    configure(FENCEPOST={**settings.FENCEPOST, "LIKES": likes})
    return site


def use_every_cache(site):
    """Like and unlike through each cache. They share the ids of items, and two share a table."""
    ann, bob, cy = site.people(3)
    story, image = site.Story.objects.create(), site.Image.objects.create()
    site.Vote.objects.create(story=story, user_id=bob, value=-1)
    site.Vote.objects.create(story=story, user_id=cy, value=-1)
    for name in settings.FENCEPOST["LIKES"]:
        likes, item = get_likes(name), image if name == "images" else story
        assert likes.status(item.pk, bob) == LikeStatus(False, 0), name
        likes.like(str(item.pk), str(ann), durability="committed")
        likes.like(item.pk, bob)
        likes.unlike(item.pk, ann)
        likes.unlike(item.pk, cy)
        assert likes.drain(60) == 0
        likes.invalidate(item.pk)
        with transaction.atomic():  # SQLite answers this through the ORM.
            assert likes.attach([item], bob)[0].like_status == LikeStatus(True, 1), name
            assert likes.liked_by(bob).items == [item.pk]
            assert (likes.likers_many([item]), likes.count_liked_by(bob)) == ({item: [bob]}, 1)
        assert (likes.likers_many([item]), likes.count_liked_by(bob)) == ({item: [bob]}, 1)
        assert likes.status(item.pk, ann) == LikeStatus(False, 1)
        assert likes.likers(item.pk).items == [bob]
        assert not likes.audit().differences
    assert story.readers.get().pk == story.favorites.get().user_id == bob
    assert image.favorites.get().target == image
    assert dict(site.Vote.objects.values_list("user", "value")) == {bob: 1, cy: -1}
    assert site.Reaction.objects.exclude(deleted=None).get().user_id == ann
    assert (site.Story.objects.get().upvotes, site.totals()) == (1, [0, 1, 0])
    return story, image, bob


@on_every_database
def test_many_to_many_generic_vote_and_soft_deleted_models(site):
    assert checks.run_checks() == []
    story, image, bob = use_every_cache(site)
    for name in ("votes", "stories", "reactions"):
        with transaction.atomic():
            story.save()
            assert get_likes(name).forget_user(bob) == 1
        assert get_likes(name).status(story.pk, bob) == LikeStatus(False, 0)
    assert (site.totals(), site.Vote.objects.count(), site.Reaction.objects.count()) == (
        [0] * 3,
        1,
        2,
    )
    assert get_likes("images").status(image.pk).count == 1
    get_likes("images").delete_item(image.pk)
    assert not site.Favorite.objects.exists()


@on_every_database
def test_plain_field_can_hold_the_item(site, configure):
    hearts = {"MODEL": "legacy.Heart", "ITEM": "image_id", "ITEM_MODEL": "legacy.Image"}
    configure(FENCEPOST={**settings.FENCEPOST, "LIKES": {"hearts": {**hearts, "USER": "username"}}})
    likes, image = get_likes("hearts"), site.Image.objects.create()
    site.Heart.objects.create(image_id=str(image.pk), username="ann")
    assert likes.like(image.pk, "bob", durability="committed").count == 2
    assert likes.attach([image], "ann")[0].like_status == LikeStatus(True, 2)
    with transaction.atomic():
        image.save()
        assert likes.unlike(image.pk, "ann", durability="committed").count == 1
    assert [*site.Heart.objects.values_list("image_id", "username")] == [(str(image.pk), "bob")]
    item = image.pk
    likes.delete_item(item)
    assert (site.Heart.objects.count(), likes.status_many([item])) == (0, {})


@on_sqlite
def test_the_test_helper_follows_the_same_settings(site):
    class Case(FencepostTestMixin, test.TestCase):
        def test_all(self):
            use_every_cache(site)

    result = unittest.defaultTestLoader.loadTestsFromTestCase(Case).run(unittest.TestResult())
    assert result.wasSuccessful(), "".join(text for _, text in result.errors + result.failures)


@on_every_database
def test_hook_commits_with_its_likes_and_only_then_runs_its_callbacks(site):
    likes, (ann, bob, cy) = get_likes("votes"), site.people(3)
    story = site.Story.objects.create().pk
    likes.like(story, cy, durability="committed")
    site.fails_for = {bob}
    likes.like(story, bob)
    assert likes.drain(60) == 0  # The control has removed and restored the like of cy.
    likes.like(story, ann, durability="committed")
    assert [letter.user for letter in likes.dead_letters()] == [bob]
    assert (site.totals(), site.committed) == ([1, 0, 1], [(story, cy, 1), (story, ann, 1)])
    site.fails_for = set()
    assert likes.replay_dead_letters() == 1
    assert site.totals() == [1, 1, 1]


@on_every_database
def test_hook_reads_and_writes_fields_as_the_orm_does_elsewhere(site, configure):
    seen = []

    def notify(_connection, added, _removed):
        for item, user in added:
            with transaction.atomic():
                vote = site.Vote.objects.get(story=item, user=user)
                site.Notice.objects.create(vote=vote, details={"a": [1]})
            seen.append(site.Notice.objects.values_list("details", "at", "at__year").get(vote=vote))

    votes = {**settings.FENCEPOST["LIKES"]["votes"], "ON_FLUSH": notify}
    configure(FENCEPOST={**settings.FENCEPOST, "LIKES": {"votes": votes}})
    likes, (ann,), story = get_likes("votes"), site.people(1), site.Story.objects.create().pk
    likes.like(story, ann, durability="committed")
    assert seen == [site.Notice.objects.values_list("details", "at", "at__year").get()]
    likes.unlike(story, ann, durability="committed")  # The notice refers to the vote.
    assert not site.Notice.objects.exists()
    assert not site.Vote.objects.exists()


@on_servers
def test_like_waits_although_its_hook_caught_a_lock_timeout(site, configure):
    (ann,) = site.people(1)
    story = site.Story.objects.create().pk
    author = site.Story.objects.filter(pk=site.Story.objects.create().pk)
    caught = []

    def add_karma(_connection, _added, _removed):
        try:
            with transaction.atomic():
                author.update(upvotes=7)
        except DatabaseError as error:
            caught.append(error)

    votes = {**settings.FENCEPOST["LIKES"]["votes"], "ON_FLUSH": add_karma}
    configure(FENCEPOST={**settings.FENCEPOST, "LIKES": {"votes": votes}})
    store = store_of("votes")
    shard = ShardId("likes:test", 0, 1)
    store.raise_epoch(shard, store.epoch(shard), 1)
    claim = shard, 1, 1, [ItemBatch(story, True, (Change(ann, True, (1, 1)),))]
    with transaction.atomic():
        author.select_for_update().get()
        assert store.commit_unlocked(*claim).locked == (story,)
    assert caught
    assert store.commit_unlocked(*claim).changed == 1
    assert author.get().upvotes == 7


@on_every_database
def test_deleting_items_and_users_calls_the_hook_once_per_like(site):
    likes, (ann, bob) = get_likes("votes"), site.people(2)
    stories = [site.Story.objects.create(author_id=author) for author in (ann, bob, bob, bob)]
    for story in stories:
        for user in (ann, bob):
            likes.like(story.pk, user)
    assert likes.drain(60) == 0
    likes.delete_item(stories[3].pk)
    stories[2].delete()
    assert site.totals() == [2, 2]
    site.committed.clear()
    site.Person.objects.get(pk=ann).delete()  # Her own story goes too.
    own, other = stories[0].pk, stories[1].pk
    assert sorted(site.committed) == [(own, ann, -1), (own, bob, -1), (other, ann, -1)]
    assert (site.totals(), site.Story.objects.get().upvotes) == ([1], 1)


@on_every_database
def test_own_code_may_keep_writing_through_the_orm(site):
    (ann, bob), story = site.people(2), site.Story.objects.create()

    def shown():
        return [get_likes(name).status(story.pk).count for name in ("readers", "stories", "votes")]

    assert shown() == [0, 0, 0]
    for user in (ann, bob):
        story.readers.add(user)
        story.favorites.create(user_id=user)
        vote = site.Vote.objects.create(story=story, user_id=user, value=1)
    assert shown() == [2, 2, 2]
    story.readers.remove(ann)
    story.favorites.filter(user=ann).delete()
    vote.value = -1
    vote.save()
    assert shown() == [1, 1, 1]
    site.Vote.objects.all().delete()
    assert (shown()[2], site.Story.objects.get().upvotes, site.totals()) == (0, 0, [0, 0])


@on_sqlite
def test_code_that_adjusts_the_count_itself_stays_right_without_recount(site, configure):
    votes = settings.FENCEPOST["LIKES"]["votes"] | {"RECOUNT": False}
    configure(FENCEPOST=settings.FENCEPOST | {"LIKES": {"votes": votes}})
    [ann], story = site.people(1), site.Story.objects.create()
    vote = site.Vote.objects.create(story=story, user_id=ann, value=1)
    site.Story.objects.update(upvotes=F("upvotes") + 1)
    assert site.Story.objects.get().upvotes == 1
    vote.delete()
    site.Story.objects.update(upvotes=F("upvotes") - 1)
    assert site.Story.objects.get().upvotes == 0


@on_sqlite
def test_duplicate_rows_count_once(site):
    likes, (ann,), story = get_likes("reactions"), site.people(1), site.Story.objects.create()
    for _ in range(2):
        site.Reaction.objects.create(story=story, user_id=ann, source="::1")
    with transaction.atomic():
        assert likes.status(story.pk, ann) == LikeStatus(True, 1)
        assert likes.likers(story.pk).items == [ann]
    assert likes.unlike(story.pk, ann, durability="committed").count == 0
    assert not site.Reaction.objects.filter(deleted=None).exists()


@on_sqlite
async def test_async_api_runs_the_hook(site):
    story, ann = await site.Story.objects.acreate(), await site.Person.objects.acreate()
    await sync_to_async(connections.close_all)()  # of the thread that ran the two queries
    await get_async_likes("votes").like(str(story.pk), ann.pk, durability="committed")
    assert site.committed == [(story.pk, ann.pk, 1)]


@on_sqlite
@pytest.mark.parametrize("likes_first", [True, False])
@pytest.mark.parametrize(("stated", "count"), [(0, 1), (1, 1), (7, 7)])
def test_loaddata_raises_a_count_to_its_rows(site, tmp_path, likes_first, stated, count):
    (ann,), story = site.people(1), site.Story.objects.create()
    assert get_likes("votes").status(story.pk).count == 0
    rows = [
        {"model": "legacy.story", "pk": story.pk, "fields": {"upvotes": stated}},
        {"model": "legacy.vote", "pk": 1, "fields": {"story": story.pk, "user": ann, "value": 1}},
    ]
    (tmp_path / "rows.json").write_text(json.dumps(rows[::-1] if likes_first else rows))
    call_command("loaddata", tmp_path / "rows.json", verbosity=0)
    assert get_likes("votes").status(story.pk, ann) == LikeStatus(True, count)
    assert site.Story.objects.get().upvotes == count


@on_sqlite
@pytest.mark.usefixtures("database")
def test_admin_inline_of_a_many_to_many_field_recounts():
    ann, bob, cy = members(3)
    post = liked_post(saved=[ann, bob])
    data = {"f-TOTAL_FORMS": 3, "f-INITIAL_FORMS": 2, "f-2-member": cy.pk}
    for n, row in enumerate(Post.fans.through.objects.order_by("pk")):
        data |= {f"f-{n}-id": row.pk, f"f-{n}-member": row.member_id, f"f-{n}-DELETE": True}
    inline = inlineformset_factory(Post, Post.fans.through, fields=["member"])
    formset = inline(data, instance=post, prefix="f")
    assert formset.is_valid()
    formset.save()
    assert counts(post) == (1, 1, 1)
    Post.fans.through.objects.all().delete()  # The admin's action does this.
    assert counts(post) == (0, 0, 0)


@on_sqlite
@pytest.mark.usefixtures("database")
def test_flush_command_forgets_cached_and_pending_likes():
    ann, bob = members(2)
    old = liked_post(saved=[ann], pending=[bob])
    call_command("flush", interactive=False, verbosity=0)
    members(2)
    assert counts(Post.objects.create(pk=old.pk)) == (0, 0, 0)


@on_sqlite
@pytest.mark.parametrize("text", ["", "one", "1.5", None, True])
@pytest.mark.usefixtures("database")
def test_text_that_is_no_id_is_refused(text):
    with pytest.raises(Refused, match="item id must be int"):
        get_likes("posts").like(text, 1)


@on_sqlite
@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"WHERE": {}}, "needs a default"),
        ({"WHERE": {"valu": 1}}, "no field named 'valu'"),
        ({"WHERE": {"value": [1, 2]}}, "one fixed value"),
        ({"WHERE": {}, "VALUES": {"value": F("story__votes")}}, "Cannot resolve keyword 'votes'"),
        ({"WHERE": {}, "VALUES": {"value": F("upvotes")}}, "must start with"),
        ({"ON_UNLIKE": {"value": 1}}, "would stay a like"),
        ({"ON_FLUSH": "missing.hook"}, "cannot be imported"),
        ({"COUNT": "likes"}, "no field named 'likes'"),
        ({"MODEL": "legacy.Favorite", "ITEM": "target"}, "ITEM_MODEL"),
    ],
)
def test_system_check_reports_wrong_settings(site, configure, change, message):
    votes = {**settings.FENCEPOST["LIKES"]["votes"], **change}
    configure(FENCEPOST={**settings.FENCEPOST, "LIKES": {"votes": votes}})
    (error,) = checks.run_checks()
    assert message in error.msg


def thumbs_up(configure, recipient):
    config = {
        "MODEL": "legacy.Emoji",
        "ITEM": "story",
        "WHERE": {"symbol": "👍"},
        "VALUES": {"recipient": recipient, "weight": F("user__given")},
    }
    configure(FENCEPOST={**settings.FENCEPOST, "LIKES": {"thumbs": config}})
    return get_likes("thumbs")


@on_every_database
@pytest.mark.parametrize("form", ["path", "function"])
def test_values_may_depend_on_the_item_and_the_user(site, configure, form):
    def author(story, _user):
        return site.Story.objects.get(pk=story).author

    likes = thumbs_up(configure, F("story__author") if form == "path" else author)
    authors = site.people(2)
    fan = site.Person.objects.create(given=5)
    for each in authors:
        likes.like(site.Story.objects.create(author_id=each).pk, fan.pk)
    assert likes.drain(60) == 0
    rows = site.Emoji.objects.order_by("story").values_list("recipient", "weight")
    assert list(rows) == [(each, 5) for each in authors]


@on_every_database
def test_where_matches_no_other_emoji(site, configure):
    likes = thumbs_up(configure, F("user"))
    ann, bob = site.people(2)
    story = site.Story.objects.create()
    for user, symbol in ((ann, "👍"), (bob, "👎")):
        story.emoji_set.create(user_id=user, symbol=symbol, recipient_id=user, weight=1)
    assert likes.status(story.pk, bob) == LikeStatus(False, 1)
    likes.unlike(story.pk, bob, durability="committed")
    assert [row.user_id for row in LikeModels("thumbs").likes()] == [ann]
    assert story.emoji_set.count() == 2


@on_every_database
def test_deleting_many_users_takes_as_many_queries_as_deleting_few(site):
    likes = get_likes("votes")
    story = site.Story.objects.create()
    likes.like(story.pk, site.people(1)[0])
    queries = []
    for number in (2, 2, 12):  # The first round fills Django's own caches.
        people = site.people(number)
        for person in people:
            likes.like(story.pk, person)
            likes.like(site.Story.objects.create(author_id=person).pk, people[0])
        assert likes.drain(60) == 0
        with CaptureQueriesContext(connections["default"]) as captured:
            site.Person.objects.filter(pk__in=people).delete()
        queries.append(sum('SET "given' not in q["sql"].replace("`", '"') for q in captured))
        assert likes.status(story.pk).count == site.Story.objects.get().upvotes == 1
    assert queries[1] == queries[2]  # The hook's own statements are left out.
    assert sum(step for _, _, step in site.committed) == 1


@on_every_database
def test_rows_outside_where_leave_the_cache_alone(site):
    likes = get_likes("votes")
    [ann] = site.people(1)
    story = site.Story.objects.create()
    assert likes.preload([story.pk]) == 1
    misses = likes.stats()["misses"]
    vote = site.Vote.objects.create(story=story, user_id=ann, value=-1)
    with transaction.atomic():
        vote.save()
        vote.delete()
    assert likes.status(story.pk, ann) == LikeStatus(False, 0)
    assert likes.stats()["misses"] == misses

    vote.save()
    for overwrite in (vote.save, vote.delete):  # The object is a downvote, but its row is a like.
        assert likes.like(story.pk, ann, durability="committed").count == 1
        with transaction.atomic():
            overwrite()
        assert likes.status(story.pk, ann) == LikeStatus(False, 0)
    site.Vote.objects.create(story=story, user_id=ann, value="1")
    assert likes.status(story.pk, ann) == LikeStatus(True, 1)


@on_sqlite
def test_colliding_caches_are_refused(site, configure):
    downs = {"MODEL": "legacy.Vote", "ITEM": "story", "WHERE": {"value": -1}}
    likes = {**settings.FENCEPOST["LIKES"], "downs": downs}
    configure(FENCEPOST={**settings.FENCEPOST, "LIKES": likes})
    checks.run_checks()
    with pytest.raises(Refused, match="'votes' and 'downs'"):
        get_likes("downs").check()


@on_every_database
def test_integer_field_holds_the_time_of_a_like(site, configure):
    timed = {
        "MODEL": "legacy.Emoji",
        "ITEM": "story",
        "LIKED_AT": "weight",
        "LIKED_AT_UNIT": "s",
        "VALUES": {"recipient": F("user")},
    }
    configure(FENCEPOST={**settings.FENCEPOST, "LIKES": {"timed": timed}})
    ann, bob = site.people(2)
    story = site.Story.objects.create()
    site.Emoji.objects.create(story=story, user_id=bob, recipient_id=bob, weight=10)
    likes = get_likes("timed")
    start = int(time.time())
    likes.like(story, ann)
    assert likes.drain(60) == 0
    assert start <= site.Emoji.objects.get(user=ann).weight <= time.time()
    first = likes.likers(story, 1)
    with transaction.atomic():  # SQLite answers this through the ORM.
        assert likes.likers(story, 1) == first
        assert first.items + likes.likers(story, 1, first.after).items == [ann, bob]


KUDOS = {
    "stories": {"MODEL": "legacy.Kudos", "ITEM": "story", "COUNT": "upvotes"},
    "recipes": {"MODEL": "legacy.Kudos", "ITEM": "recipe"},
    "images": {"MODEL": "legacy.Kudos", "ITEM": "picture", "ITEM_MODEL": "legacy.Image"},
}


def give_kudos(site, user):
    """Add a row for each kind of item, and two for stories that are then deleted."""
    [sharer] = site.people(1)
    add = partial(site.Kudos.objects.create, user_id=user)
    add(story=site.Story.objects.create(), sharer_id=sharer)
    add(recipe=site.Recipe.objects.create(like_count=1))
    add(picture=site.Image.objects.create().pk)
    add(story=None)
    add(story=None, sharer_id=sharer)


def kinds_left(site):
    rows = site.Kudos.objects.order_by("pk").values("story", "recipe", "picture")
    return [next(filter(row.get, row), "deleted") for row in rows]


@on_every_database
def test_forget_user_in_a_transaction_leaves_the_other_kinds_of_items(site, configure):
    entries = {name: {**entry, "ON_FLUSH": site.hook} for name, entry in KUDOS.items()}
    configure(FENCEPOST={**settings.FENCEPOST, "LIKES": entries})
    [ann] = site.people(1)
    give_kudos(site, ann)
    with transaction.atomic():
        site.Story.objects.update(author=ann)
        site.Recipe.objects.update(like_count=1)
        assert get_likes("stories").forget_user(ann) == 1
        assert kinds_left(site) == ["recipe", "picture"]
        assert get_likes("recipes").forget_user(ann) == 1
        assert kinds_left(site) == ["picture"]
        assert get_likes("images").forget_user(ann) == 1
    assert kinds_left(site) == []
    assert (site.Story.objects.get().upvotes, site.Recipe.objects.get().like_count) == (0, 0)
    assert [step for *_, step in site.committed] == [-1, -1, -1]


@pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
def test_control_second_forget_user_waits_for_the_locks_of_the_first(site, configure, monkeypatch):
    recipes = {**KUDOS["recipes"], "OPTIONS": {"commit_wait": 0.1}}
    configure(FENCEPOST={**settings.FENCEPOST, "LIKES": {**KUDOS, "recipes": recipes}})
    blocked = InTransaction.blocked_likes_of
    monkeypatch.setattr(
        InTransaction, "blocked_likes_of", lambda *args, locked: blocked(*args, locked=False)
    )
    [ann] = site.people(1)
    give_kudos(site, ann)
    with transaction.atomic():
        site.Story.objects.update(author=ann)
        assert get_likes("stories").forget_user(ann) == 1
        with pytest.raises(OutcomeUnknown):
            get_likes("recipes").forget_user(ann)


@on_sqlite
@pytest.mark.parametrize("name", ["stories", "recipes"])
@pytest.mark.parametrize("variant", ["likes", "reactions", "control"])
def test_forget_user_leaves_a_kind_of_item_that_has_no_cache(
    site, configure, monkeypatch, name, variant
):
    entry = (
        {**KUDOS[name], "KIND": "value", "KINDS": [1]} if variant == "reactions" else KUDOS[name]
    )
    configure(FENCEPOST={**settings.FENCEPOST, "LIKES": {name: entry}})
    create_tables("default")
    if variant == "control":
        monkeypatch.setattr(like_deletions, "rows_to_forget", lambda schema, _: schema.likes())
    [ann] = site.people(1)
    site.Kudos.objects.create(user_id=ann, story=site.Story.objects.create())
    site.Kudos.objects.create(user_id=ann, recipe=site.Recipe.objects.create())
    with transaction.atomic():
        cache_of(name).forget_user(ann)
    other = "recipe" if name == "stories" else "story"
    assert kinds_left(site) == ([] if variant == "control" else [other])


@pytest.fixture
def become_tenant(site):
    """Return a function after which a policy shows each connection only one item of a model."""
    connection = connections["default"]
    database = connection.settings_dict["NAME"]

    def run(statements):
        with connection.cursor() as cursor:
            cursor.execute(statements)
        connection.close()
        get_engine("default").dispose()

    def become(item):
        table, role = item._meta.db_table, f'"tenant_{database}"'
        run(f"""
            CREATE ROLE {role}; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role};
            ALTER TABLE {table} ENABLE ROW LEVEL SECURITY;
            CREATE POLICY own ON {table} USING (id = current_setting('app.item')::uuid);
            ALTER DATABASE "{database}" SET app.item = '{item.pk}';
            ALTER DATABASE "{database}" SET role = {role}
        """)

    yield become
    run(
        f'SET ROLE NONE; ALTER DATABASE "{database}" RESET ALL; ALTER DATABASE "{database}" RESET role'
    )


@pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
@pytest.mark.parametrize("block", [nullcontext, transaction.atomic])
def test_forget_user_leaves_the_likes_of_items_that_a_policy_hides(
    site, configure, become_tenant, caplog, block
):
    configure(FENCEPOST={**settings.FENCEPOST, "LIKES": {"images": KUDOS["images"]}})
    [ann] = site.people(1)
    ours, theirs = (site.Image.objects.create() for _ in range(2))
    for image in (ours, theirs):
        site.Kudos.objects.create(user_id=ann, picture=image.pk)
    become_tenant(ours)
    with block():
        site.Image.objects.update(id=F("id"))  # In a transaction, this locks the item.
        get_likes("images").forget_user(ann)
    assert [*site.Kudos.objects.values_list("picture", flat=True)] == [theirs.pk]
    assert "left 1 of the user's likes" in caplog.text
