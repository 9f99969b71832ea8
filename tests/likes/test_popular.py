"""Items with more than ``full_max`` likers: packing, its memory budget, and lookups beyond it."""

import asyncio
import dataclasses
import subprocess
import sys
import threading

import pytest
import sqlalchemy

from fencepost import Client
from fencepost.errors import Refused, Unavailable
from fencepost.likes import LikeOptions, LikeStatus, SqlLikes, budget, loader
from fencepost.likes.protocol import packing
from likes.test_batching import BasicStore, record_statements
from support.releases import release_env
from support.until import until
from support.worlds.likes import TABLES, add_item, likes_table, metadata, rows_of, without

LIKERS = [f"u{n}" for n in range(296)] + ["a b", "#0", "é%", ".*"]
OTHERS = ["u", "u2960", "a", "b", "0", "U1"]
SMALL = {"full_max": 10, "pairs_max": 110, "popular_memory": 10**6}


@pytest.fixture(autouse=True)
def _small_steps_without_delays(monkeypatch):
    monkeypatch.setattr(packing.Sizes, "page", 100)
    monkeypatch.setattr(packing.Sizes, "piece", 600)
    monkeypatch.setattr(budget, "SWEEP_INTERVAL", 0)
    for name in ("BATCH_DELAY", "FAILURE_DELAY", "_REST", "_LOAD", "_LIKER"):
        monkeypatch.setattr(loader, name, 0)


@pytest.fixture
def header(server_url):
    """A function that returns an item's header as a dict."""

    def read(likes, item):
        key, number = likes.api._find(item)
        return client.command("HGETALL", likes.api._shards[number].keys.header(key))

    with Client.from_url(server_url, timeout=30) as client:
        yield read


async def view(likes, item, user=None):
    """Miss an item often enough for a load, wait for that, and return the loads so far."""
    await until(lambda: not likes.api.stats()["popular_pending"])
    await likes.status(item, user or "viewer")
    if not likes.api.stats()["popular_pending"]:
        await likes.status(item, user or "viewer")
    await until(lambda: not likes.api.stats()["popular_pending"])
    return likes.api.stats()["popular_loads"]


async def assert_likers(likes, item, likers, others=OTHERS):
    for user in (*likers, *others):
        expected = LikeStatus(user in likers, len(likers))
        assert await likes.status_many([item], user) == {item: expected}, user
    assert (await likes.status(item, likers[0])).liked
    assert not (await likes.status(item, others[0])).liked


async def packed_item_needs_no_sql(open_likes, engine, **options):
    add_item(engine, 2, *LIKERS)
    likes = open_likes(SqlLikes(engine, **TABLES), **SMALL, **options)
    assert await view(likes, 2) == 1
    statements = record_statements(engine)
    await assert_likers(likes, 2, LIKERS)
    assert not (await likes.like(2, "u7")).changed
    assert (await likes.unlike(2, "u7")).count == 299
    assert (await likes.like(2, "new")).count == 300
    assert statements == []


async def test_packed_item_needs_no_sql(open_likes, engine):
    await packed_item_needs_no_sql(open_likes, engine)


@pytest.mark.extended
async def test_items_are_packed_from_every_database_on_a_cluster(open_likes, database_url, cluster):
    engine = sqlalchemy.create_engine(database_url)
    try:
        metadata.create_all(engine)
        SqlLikes(engine, **TABLES).create_tables()
        await packed_item_needs_no_sql(open_likes, engine, url=cluster.url)
    finally:
        engine.dispose()


def test_explicit_limits_turn_the_default_budget_off():
    assert dataclasses.replace(LikeOptions(), ttl=5).packing_budget == 256_000_000
    assert LikeOptions(full_max=5000).packing_budget == 0
    assert dataclasses.replace(LikeOptions(), pairs_max=20_000).packing_budget == 0
    assert LikeOptions(full_max=10, popular_memory=7).packing_budget == 7
    assert LikeOptions(full_max=10, memory=7).packing_budget == 7
    assert LikeOptions(popular_memory=7).memory_budget == 7
    assert LikeOptions(popular_memory=0).memory_budget == 256_000_000
    with pytest.raises(Refused, match="popular_memory"):
        LikeOptions(popular_memory=-1)


def test_load_limit_is_an_alias_of_load_timeout():
    options = LikeOptions(load_limit=3)
    assert options == LikeOptions(load_timeout=3)
    assert dataclasses.replace(options, load_limit=4).load_timeout == 4
    assert dataclasses.replace(options, load_timeout=5).load_limit == 5


async def test_callers_do_not_wait_for_the_background_load(open_likes, engine):
    scanned, resume = threading.Event(), threading.Event()

    class Store(SqlLikes):
        def scan_likers(self, *args):
            page = super().scan_likers(*args)
            scanned.set()
            resume.wait(60)
            return page

    add_item(engine, 2, *LIKERS)
    likes = open_likes(Store(engine, **TABLES), **SMALL)
    try:
        for _ in range(2):
            await likes.status(2)
        await until(scanned.is_set)
        await likes.unlike(2, "u0")  # Both users belong on the page that has been read.
        await likes.like(2, "new")
        assert await likes.drain(60) == 0
    finally:
        resume.set()
    assert await view(likes, 2) == 1
    await assert_likers(likes, 2, ["new", *LIKERS[1:]], ["u0"])


async def test_failed_load_is_logged_and_lookups_go_on(open_likes, engine, caplog):
    class Store(SqlLikes):
        def scan_likers(self, *args):
            raise Unavailable("no scans today")

    add_item(engine, 2, *LIKERS[:20])
    likes = open_likes(Store(engine, **TABLES), **SMALL)
    assert await view(likes, 2) == 0
    await until(lambda: "no scans today" in caplog.text)
    await assert_likers(likes, 2, LIKERS[:20])


async def test_store_that_cannot_scan_uses_lookups(open_likes, engine):
    add_item(engine, 2, *LIKERS[:20])
    likes = open_likes(BasicStore(engine), **SMALL)
    assert await view(likes, 2) == 0
    await assert_likers(likes, 2, LIKERS[:20])


async def test_changes_move_into_the_buckets_until_they_outgrow_them(open_likes, engine, header):
    add_item(engine, 2, *LIKERS)
    likes, new = open_likes(**SMALL), [f"n{n}" for n in range(700)]
    await view(likes, 2)
    await asyncio.gather(*(likes.unlike(2, user) for user in LIKERS[200:]))
    await asyncio.gather(*(likes.like(2, user) for user in new[:100]))
    await likes.drain(60)
    assert len(header(likes, 2)) < 140
    statements = record_statements(engine)
    await assert_likers(likes, 2, LIKERS[:200] + new[:100], LIKERS[200:])
    assert statements == []

    await asyncio.gather(*(likes.like(2, user) for user in new[100:]))
    await likes.drain(60)
    assert await view(likes, 2, "viewer") == 2
    assert header(likes, 2)[b"#buckets"] == b"29"
    assert (await likes.audit()).differences == ()


async def test_budget_is_shared_and_is_freed_by_a_dropped_item(open_likes, engine):
    for item in (2, 3):
        add_item(engine, item, *LIKERS)
    first, second = (open_likes(**SMALL | {"popular_memory": 4000}) for _ in range(2))
    assert await view(first, 2) == 1
    assert await view(second, 3) == 0
    assert second.api.stats()["popular_over_budget"] >= 1
    assert await second.status(3, "u7") == LikeStatus(True, 300)
    await first.invalidate(2)
    assert await view(second, 3, "viewer") == 1


async def test_audit_finds_wrong_likers_in_the_buckets(open_likes, engine):
    add_item(engine, 2, *LIKERS)
    likes = open_likes(**SMALL)
    await view(likes, 2)
    await likes.unlike(2, "u1")
    assert (await likes.audit()).differences == ()
    with engine.begin() as connection:  # The count stays right.
        connection.execute(
            likes_table.update().where(likes_table.c.user_id == "u7").values(user_id="x")
        )
    differences = (await likes.repair()).differences
    assert [found.expected for found in differences] == ["u7: False", "x: True"]
    assert (await likes.status(2, "x")).liked


async def test_forget_user_removes_the_id_from_its_bucket(open_likes, engine, header):
    add_item(engine, 2, "zelda", *LIKERS)
    likes = open_likes(**SMALL)
    await view(likes, 2)
    assert "zelda" in str(header(likes, 2))
    assert await likes.forget_user("zelda") == 1
    assert "zelda" not in str(header(likes, 2))
    assert header(likes, 2)[b"#full"].startswith(b"packed")


def fields_after_viewers(lab):
    item = lab.item("ann")
    for n in range(200):
        lab.read(item, f"viewer{n}")
    return len(lab.header(item)) + len(lab.tokens(item))


@pytest.mark.extended
def test_viewers_do_not_grow_memory_past_pairs_max(make_lab):
    assert fields_after_viewers(make_lab(full_max=0, pairs_max=100)) < 110


@pytest.mark.extended
def test_control_kept_tokens_grow_with_the_viewers(make_lab):
    scripts = without("fill", "redis.call('HDEL', tokens, unpack(fields))")
    assert fields_after_viewers(make_lab(full_max=0, pairs_max=100, scripts=scripts)) > 290


def test_tokens_of_failed_loads_are_bounded(lab):
    item = lab.item("ann")
    abandoned = [value for n in range(10_001) for value in (f"u{n}", "token")]
    lab.command("HSET", lab.keys.tokens(str(item)), *abandoned)
    assert lab.read(item, "ann").liked
    assert lab.tokens(item).keys() == {"#"}


OLD_PROCESS = """
import sys, sqlalchemy as sa
from fencepost import Client
from fencepost.likes import LikeOptions, SqlLikes
url, namespace, database = sys.argv[1:]
engine, metadata = sa.create_engine(database), sa.MetaData()
metadata.reflect(engine)
items, rows = metadata.tables["activities"], metadata.tables["activities_likes"]
store = SqlLikes(engine, item=items.c.id, count=items.c.like_count, likes=rows)
with Client.from_url(url, namespace=namespace, budget=30) as client:
    options = LikeOptions(shards=2, full_max=10, pairs_max=110)
    likes = client.likes("posts", store=store, options=options)
    assert not likes.status(2, "u0").liked and likes.status(2, "u200").liked
    assert likes.unlike(2, "u200").count == 99
    assert likes.drain(60) == 0  # This evicts states of item 3 without updating its buckets.
"""


@pytest.mark.extended
async def test_earlier_release_shares_packed_items(open_likes, engine, server_url, namespace):
    likes = open_likes(**SMALL)
    for item in (2, 3):
        add_item(engine, item, *LIKERS)
        assert await view(likes, item) == item - 1
        await asyncio.gather(*(likes.unlike(item, user) for user in LIKERS[:200]))
    command = [sys.executable, "-c", OLD_PROCESS, server_url, namespace, str(engine.url)]
    await asyncio.to_thread(subprocess.run, command, env=release_env("dcda952"), check=True)
    for item, removed in ((2, 201), (3, 200)):
        await assert_likers(likes, item, LIKERS[removed:], LIKERS[:removed])
        assert rows_of(engine, item) == set(LIKERS[removed:])
