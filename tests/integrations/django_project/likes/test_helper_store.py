"""The store of the test helpers answers as the real store does, in as few queries for any page."""

import contextlib
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from asgiref.sync import async_to_sync
from django.apps import apps
from django.conf import settings
from django.db import connection, models, transaction
from django.test.utils import CaptureQueriesContext

from fencepost import Refused
from fencepost._libraries.django.undocumented import delete_without_signals
from fencepost.integrations.django.likes import cache_of, get_async_likes, get_likes, store_of
from fencepost.integrations.django.orm.like_settings import LikeSettings
from fencepost.testing.django import Isolation
from integrations.django_project.forum.models import Post
from integrations.django_project.like_site import liked_post, members, on_every_database, on_sqlite
from integrations.django_project.orm.test_like_models import site
from likes.conftest import no_background_loads
from likes.contract.checker import all_pages

__all__ = ["no_background_loads", "site"]

pytestmark = pytest.mark.usefixtures("no_background_loads")

COUNTED = {"ITEM": "story", "COUNT": "upvotes"}
GENERIC = {"MODEL": "legacy.Favorite", "ITEM": "target", "LIKED_AT": "at"}
SCHEMAS = {
    "many to many": {**COUNTED, "MODEL": "legacy.Story_readers", "USER": "person"},
    "generic": {**GENERIC, "ITEM_MODEL": "legacy.Story", "COUNT": "upvotes"},
    "generic with UUIDs": {**GENERIC, "ITEM_MODEL": "legacy.Image"},
    "upvotes": {**COUNTED, "MODEL": "legacy.Vote", "WHERE": {"value": 1}},
    "duplicates and soft deletion": {
        **COUNTED,
        "MODEL": "legacy.Reaction",
        "WHERE": {"deleted": None},
        "VALUES": {"source": "127.0.0.1"},
        "ON_UNLIKE": {"deleted": datetime(2020, 1, 1, tzinfo=UTC)},
    },
    "deleted users and Unix time": {
        **COUNTED,
        "MODEL": "legacy.Applause",
        "LIKED_AT": "at",
        "LIKED_AT_UNIT": "s",
    },
    "reactions": {**COUNTED, "MODEL": "legacy.Vote", "KIND": "value", "KINDS": [1, -1]},
}
OPTIONS = [{"trust_count": True}, {"trust_count": False}]


def fill(site, schema, items, users):
    """Insert rows without signals, unless another cache has filled the table."""
    if schema.likes().exists():
        return
    pairs = [(item, user) for n, item in enumerate(items) for user in users[:n]]
    if not schema.is_unique:
        pairs += pairs[-2:]
    if schema.user.null:
        pairs += [(items[1], None)] * 2
    rows = []
    for n, (item, user) in enumerate(pairs):
        values = schema.conditions() | {field.attname: v for field, v in schema.values.items()}
        values |= {schema.item.attname: item, schema.user.attname: user}
        if schema.model is site.Vote:
            values["value"] = -1 if n == 2 else 1
        if schema.model is site.Reaction and n == 2:
            values["deleted"] = datetime.now(UTC) - timedelta(1)
        if schema.liked_at_unit:
            values["at"] = n % 3 or None
        rows.append(schema.model(**values))
    if schema.liked_at_unit:  # The duplicate of a timed row has no time.
        rows.append(schema.model(story_id=rows[1].story_id, user_id=rows[1].user_id))
    models.QuerySet(schema.model).bulk_create(rows)


def observe(cache, schema, items, users):
    """Return the result of each read, before and after a repair, without and with a preload."""
    results = {}

    def read(stage):
        for user in (users[0], None):
            results[stage, "statuses", user] = cache.status_many(items, user)

    if schema.count is not None:
        schema.items(items).update(upvotes=9)
    cache.invalidate_all()
    read("drifted")
    results["preloaded"] = cache.preload(items)
    rows = schema.likes(items[-1:], users[:1])
    removed = list(rows)
    delete_without_signals(rows, schema.using)
    read("cached, and then changed in SQL")
    results["audit"] = {*cache.audit().differences}
    models.QuerySet(schema.model).bulk_create(removed)
    results["repair"] = {*cache.repair(erase=True).differences}
    results["counts"] = sorted(schema.items(items).values_list(schema.count_or_zero(), flat=True))
    read("repaired")
    if schema.kinds is None:
        of_item, of_user = cache.likers, cache.liked_by
        results["previews"] = cache.likers_many(items, 2)
        results["totals"] = [*map(cache.count_liked_by, users)]
    else:
        of_item, of_user = partial(cache.reactors, kind=1), partial(cache.reacted_by, kind=1)
        results["previews"] = cache.reactors_many({item: [1, -1] for item in items}, 2)
        results["totals"] = [cache.count_reacted_by(user, kind=1) for user in users]
    for listed, ids in ((of_item, items), (of_user, users)):
        results["lists", ids[0], len(ids)] = [
            all_pages(lambda limit, after=None, of=each, f=listed: f(of, limit=limit, after=after))
            for each in ids
        ]
    return results


@contextlib.contextmanager
def in_a_test_case():
    with Isolation(), transaction.atomic():
        yield
        transaction.set_rollback(True)


@pytest.mark.rotate("full_max")
@on_every_database
@pytest.mark.parametrize("full_max", [2, 100])
def test_reads_lists_audits_and_repairs_equal_those_of_the_real_store(
    site, configure, monkeypatch, full_max
):
    monkeypatch.setattr("fencepost.likes.LikeOptions.full_max", full_max)
    # The entries take turns with one count field, which a repair would otherwise leave alone.
    monkeypatch.setattr(
        LikeSettings, "rivals", property(lambda self: dict.fromkeys(self.totals, ()))
    )
    configured = {
        f"cache{n}": config | {"OPTIONS": {"shards": 1, **OPTIONS[n % len(OPTIONS)]}}
        for n, config in enumerate(SCHEMAS.values())
    }
    configure(FENCEPOST=settings.FENCEPOST | {"LIKES": configured})
    store_of("cache6").create_tables()  # Reactions need a table of their own.
    users = site.people(3)
    ids = {kind: [kind.objects.create().pk for _ in range(4)] for kind in (site.Story, site.Image)}
    cases = {}
    for name, title in zip(configured, SCHEMAS, strict=True):
        schema = store_of(name).schema
        items = ids[schema.item_model]
        fill(site, schema, items, users)
        cases[title] = partial(observe, cache_of(name), schema, items, users)
    real = {title: case() for title, case in cases.items()}
    with in_a_test_case():
        for title, case in cases.items():
            for subject, result in case().items():
                assert result == real[title][subject], (title, subject)
    assert all(results["repair"] for title, results in real.items() if "UUID" not in title)


@on_sqlite
@pytest.mark.usefixtures("database")
def test_queries_do_not_grow_with_the_page():
    with in_a_test_case():
        likes = get_likes("posts")
        [ann] = members(1)
        reads = {
            "attach": (lambda posts: likes.attach(posts, ann), 2),
            "async": (lambda posts: async_to_sync(get_async_likes("posts").attach)(posts, ann), 2),
            "likers_many": (likes.likers_many, 1),
            "preload": (likes.preload, 4),
        }
        for size in (1, 20):
            posts = [liked_post(saved=[ann]) for _ in range(size)]
            for name, (read, expected) in reads.items():
                with CaptureQueriesContext(connection) as queries:
                    read(posts)
                assert len(queries) == expected, name


@on_sqlite
@pytest.mark.usefixtures("database")
def test_custom_id_field_does_not_hide_an_item(monkeypatch):
    [ann] = members(1)
    item = liked_post(saved=[ann]).pk
    monkeypatch.setitem(vars(Post._meta.pk), "from_db_value", lambda value, *_: f"post-{value}")
    with in_a_test_case():
        assert get_likes("posts").status(item, ann).liked


@on_sqlite
def test_forget_user_removes_the_likes_of_deleted_items(site):
    with in_a_test_case():
        [ann] = site.people(1)
        kind = apps.get_model("contenttypes.ContentType").objects.get_for_model(site.Story)
        site.Favorite.objects.create(user_id=ann, content_type=kind, object_id="404")
        assert get_likes("stories").forget_user(ann) == 0
        assert not site.Favorite.objects.exists()


@pytest.mark.parametrize(
    ("database_url", "time"),
    [("sqlite", "0000-00-00 00:00:00"), ("mariadb", "0000-00-00"), ("postgres", "infinity")],
    indirect=["database_url"],
)
def test_both_stores_name_an_unreadable_time(site, time):
    [ann] = site.people(1)
    story = site.Story.objects.create()
    story.favorites.create(user_id=ann)
    with connection.cursor() as cursor:
        cursor.execute("UPDATE legacy_favorite SET at = %s", [time])
    likes = get_likes("stories")
    calls = (
        partial(likes.likers, story),
        partial(likes.likers_many, [story]),
        partial(likes.liked_by, ann),
        partial(likes.forget_user, ann),
    )
    for store in (contextlib.nullcontext, in_a_test_case):
        with store():
            for call in calls:
                with pytest.raises(Refused, match=r"avorite\.at holds a value that is not a time"):
                    call()
