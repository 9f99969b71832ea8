"""``keep_warm`` and ``preload()``: sweeps of the whole table. Most tests run the steps themselves."""

import asyncio
import contextlib
import uuid

import pytest
import redis
import sqlalchemy as sa

from fencepost import AsyncClient, Client, Refused, Unavailable
from fencepost._core.port import run_sync
from fencepost.likes import LikeOptions, LikeStatus, SqlLikes
from fencepost.likes.base import engine_of
from fencepost.likes.loading import progress as record
from fencepost.likes.loading import sweeper, walk
from likes.test_batching import BasicStore, add_items, record_statements
from support.servers.valkey import ServerProcess
from support.until import until
from support.worlds.likes import TABLES, add_item

ITEMS = range(1, 61)
HALF = 12_500  # A budget for about half of the items.
HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch, engine):
    add_items(engine, ITEMS[1:])
    monkeypatch.setattr(walk, "PAGE", 20)
    monkeypatch.setattr(walk, "BATCH", 8)
    monkeypatch.setattr(sweeper, "REST", 0)
    monkeypatch.setattr(sweeper, "START_DELAY", 3600)
    monkeypatch.setattr(record, "LEASE_TIME", 600)


@pytest.fixture
def own_server():
    with ServerProcess("valkey") as server:
        yield server


async def step(likes):
    await engine_of(likes.api).sweeper.step()


async def cached(likes, items=ITEMS):
    parts = engine_of(likes.api)
    _, missed = await parts.cache.read(parts.waits.io, parts.cache.locate([*items]))
    return [item for n, item in enumerate(items) if n not in missed]


def head(likes, item):
    return engine_of(likes.api).shards.of(str(item)).keys.head(str(item))


def age(likes, client, items=ITEMS):
    """Make the next sweep due, with an hour left for the items."""
    for item in items:
        client.command("PEXPIRE", head(likes, item), HOUR_MS)
    turn = record.Turn(client.port, likes.api._shards[0].keys, 3600)
    progress = run_sync(turn.take())
    progress.due_at = 0
    run_sync(turn.save(progress))
    run_sync(turn.release())


async def test_flusher_keeps_the_table_cached_through_a_restart(
    open_likes, own_server, monkeypatch
):
    monkeypatch.setattr(sweeper, "START_DELAY", 0)
    monkeypatch.setattr(sweeper, "POLL_INTERVAL", 0.02)
    likes = open_likes(url=own_server.url, keep_warm=True)

    def is_complete():
        with Client.from_url(own_server.url, timeout=30) as client:
            usage = run_sync(record.read_usage(client.port, likes.api._shards[0].keys))
        return usage.sweep == "complete"

    async with contextlib.AsyncExitStack() as stack:
        if isinstance(likes.api._client, AsyncClient):
            await stack.enter_async_context(likes.api.flusher())
        else:
            stack.enter_context(likes.api.flusher())
        await until(is_complete)
        own_server.restart(empty=True)
        await until(is_complete)
    assert (await likes.status_many(ITEMS, "ann"))[2] == LikeStatus(True, 2)
    assert likes.api.stats()["page_hit_ratio"] == 1
    await until(lambda: not engine_of(likes.api).sweeper._background.running)


async def test_nothing_sweeps_without_the_option(open_likes):
    own = engine_of(open_likes().api).sweeper
    own.start()
    assert not own._background.running
    with pytest.raises(Refused, match="keep_warm"):
        LikeOptions(keep_warm="no")


async def test_no_sql_is_sent_between_sweeps(open_likes, engine):
    await step(open_likes(keep_warm=True))
    statements = record_statements(engine)
    other = open_likes(keep_warm=True)
    for _ in range(3):
        await step(other)
    assert [each for each in statements if "activities" in each or "_fence" in each] == []


async def test_next_sweep_renews_items_and_shows_direct_writes(open_likes, engine, client):
    add_item(engine, 61, *(f"u{n}" for n in range(30)))
    likes = open_likes(keep_warm=True, full_max=10, memory=10**6)
    await step(likes)
    add_item(engine, 62)
    with engine.begin() as connection:
        connection.exec_driver_sql("DELETE FROM activities_likes WHERE user_id IN ('ann', 'u0')")
        connection.exec_driver_sql("UPDATE activities SET like_count = max(0, like_count - 1)")
    for item in (2, 61):
        await likes.like(item, "cy")
        assert client.command("PTTL", head(likes, item)) > 23 * HOUR_MS
    await step(likes)
    assert (await likes.status(2, "ann")).liked

    age(likes, client, [2, 61])
    await step(likes)
    assert await likes.status_many([2, 61, 62], "cy") == {
        2: LikeStatus(True, 2),
        61: LikeStatus(True, 30),
        62: LikeStatus(False, 0),
    }
    assert likes.api.stats()["misses"] == 0
    for item in (2, 61):
        assert 23 * HOUR_MS < client.command("PTTL", head(likes, item)) <= 24 * HOUR_MS


@pytest.mark.parametrize("keep_warm", [True, False])
async def test_new_item_is_loaded_after_its_first_miss(open_likes, engine, keep_warm):
    likes = open_likes(keep_warm=keep_warm)
    await likes.preload()
    add_item(engine, 61)
    for _ in range(2):
        await likes.status_many([60, 61], "ann")
        await likes.run_loads()
    stats = likes.api.stats()
    assert (stats["pages"], stats["page_hits"]) == (2, int(keep_warm))


async def test_another_process_continues_an_interrupted_sweep(open_likes, engine):
    class Dies(SqlLikes):
        def items_before(self, limit, before, after=None):
            if before:
                raise Unavailable("gone")
            return super().items_before(limit, before, after)

    with pytest.raises(Unavailable):
        await step(open_likes(Dies(engine, **TABLES), keep_warm=True))
    likes = open_likes(keep_warm=True)
    assert await cached(likes) == [*ITEMS[40:]]
    assert "passed 20 of 60 items" in str(await likes.usage())
    await step(likes)
    assert await cached(likes) == [*ITEMS]
    assert likes.api.stats()["cold_loads"] == 40


async def test_one_process_sweeps_until_its_lease_ends(open_likes, client):
    likes = open_likes(keep_warm=True)
    keys = likes.api._shards[0].keys
    frozen = record.Turn(client.port, keys, 3600)
    progress = await frozen.take()
    await step(likes)
    assert await cached(likes) == []
    client.command("HSET", keys.sweep, "expires", 1)
    await step(likes)
    assert await cached(likes) == [*ITEMS]
    with pytest.raises(record.TurnLost):
        await frozen.save(progress)


@pytest.mark.parametrize("event", ["restart", "one shard lost", "invalidate_all"])
async def test_table_is_swept_again_after(open_likes, own_server, event):
    likes = open_likes(url=own_server.url, keep_warm=True)
    await step(likes)
    with redis.Redis.from_url(own_server.url) as admin:
        if event == "restart":
            admin.save()
            own_server.kill()
            own_server.start()
        elif event == "one shard lost":
            admin.delete(likes.api._shards[1].keys.epoch_record)
        else:
            await likes.invalidate_all()
    for _ in range(2):
        await step(likes)
    assert await cached(open_likes(url=own_server.url)) == [*ITEMS]


async def test_newest_items_are_kept_if_the_table_does_not_fit(open_likes, engine, client, caplog):
    likes = open_likes(keep_warm=True, memory=HALF)
    await step(likes)
    kept = await cached(likes)
    assert 20 < len(kept) < 40
    assert kept == [*ITEMS[-len(kept) :]]
    await step(likes)
    assert likes.api.stats()["cold_loads"] == len(kept)

    add_items(engine, range(61, 71))
    age(likes, client)
    await step(likes)
    assert await cached(likes, range(1, 71)) == [item + 10 for item in kept]
    usage = await likes.usage()
    assert usage.sweep == "partial"
    assert usage.memory <= usage.memory_limit == HALF
    assert caplog.text.count("raise memory=") == 1

    larger = open_likes(keep_warm=True, memory=10 * HALF)
    await step(larger)
    assert await cached(larger) == [*ITEMS]


@pytest.mark.parametrize("control", [False, True], ids=["", "negative control"])
async def test_items_that_are_read_displace_the_oldest_swept_ones(open_likes, client, control):
    likes = open_likes(keep_warm=True, memory=HALF)
    await step(likes)
    read = ITEMS[:6]
    for _ in range(6):
        for item in [*read, *read]:
            await likes.status(item, "ann")
        await likes.run_loads()
        if not control:
            await step(likes)
    age(likes, client)
    await step(likes)
    assert (await cached(likes, read) == [*read]) is not control
    assert await cached(likes, ITEMS[-10:]) == [*ITEMS[-10:]]
    assert (await likes.usage()).memory <= HALF


async def test_oversized_or_damaged_item_does_not_end_the_sweep(open_likes, engine, client):
    add_item(engine, 61, *(f"{n:060}" for n in range(500)))
    likes = open_likes(keep_warm=True, memory=3 * HALF)
    client.command("HSET", head(likes, 60), "wrong", "type")
    assert await likes.preload() == 59


async def test_default_budget_is_a_quarter_of_the_server_and_is_honest(
    open_likes, engine, own_server, monkeypatch
):
    monkeypatch.setattr(walk, "PAGE", 1000)
    monkeypatch.setattr(walk, "BATCH", 100)
    add_items(engine, range(61, 7000))
    with redis.Redis.from_url(own_server.url) as admin:
        admin.config_set("maxmemory", 8_000_000)
        likes = open_likes(url=own_server.url, keep_warm=True)
        await likes.preload()
        usage = await likes.usage()
        full = admin.info("memory")["used_memory"]
        admin.execute_command("FLUSHALL", "SYNC")
        real = full - admin.info("memory")["used_memory"]
    assert (usage.sweep, usage.memory_limit) == ("partial", 2_000_000)
    assert real < usage.memory < 2 * real


async def test_dropped_items_free_their_memory_at_once(open_likes):
    likes = open_likes()
    await likes.preload()
    await likes.invalidate(2)
    await likes.delete_item(3)
    assert (await likes.usage()).items == 58
    await likes.invalidate_all()
    assert (await likes.usage()).memory == 0


async def test_preload_reports_progress_and_takes_a_custom_store(open_likes, engine):
    reports = []
    assert await open_likes(BasicStore(engine)).preload() == 60
    assert await open_likes().preload(progress=lambda *pair: reports.append(pair)) == 60
    assert sorted({*reports}) == [(0, 60), (20, 60), (40, 60), (60, 60)]


async def test_sweeps_lose_no_concurrent_change(open_likes, monkeypatch):
    monkeypatch.setattr(walk, "_FRESH", 2)  # Every sweep loads every item.
    likes = open_likes(keep_warm=True)

    async def change():
        for item in ITEMS[1:]:
            await likes.like(item, "cy")
            await likes.unlike(item, "ann", durability="behind" if item % 9 else "committed")

    changes = asyncio.create_task(change())
    while not changes.done():
        await likes.preload()
    await changes
    for user, liked in (("cy", True), ("ann", False)):
        assert {*(await likes.status_many(ITEMS[1:], user)).values()} == {LikeStatus(liked, 2)}


@pytest.mark.parametrize("kind", ["uuid", "text"])
async def test_sweep_walks_other_ids_on_every_database_and_a_cluster(
    open_likes, database_url, cluster, kind
):
    ids = [uuid.uuid5(uuid.NAMESPACE_OID, str(n)) for n in ITEMS]
    if kind == "text":
        ids = [f"{'aBé{'[n % 4]} {n}" for n in ITEMS]
    id_type = sa.Uuid() if kind == "uuid" else sa.String(20)
    metadata = sa.MetaData()
    posts = sa.Table("posts", metadata, sa.Column("id", id_type, primary_key=True))
    rows = sa.Table(
        "rows_",
        metadata,
        sa.Column("post", sa.ForeignKey("posts.id"), primary_key=True),
        sa.Column("user_id", sa.Integer, primary_key=True),
    )
    engine = sa.create_engine(database_url)
    try:
        metadata.create_all(engine)
        with engine.begin() as connection:
            connection.execute(posts.insert(), [{"id": each} for each in ids])
        store = SqlLikes(engine, item=posts.c.id, count=None, likes=rows, liked_at=None)
        store.create_tables()
        likes = open_likes(store, url=cluster.url, keep_warm=True)
        for _ in range(2):
            await step(likes)
        assert await cached(likes, ids) == ids
        assert likes.api.stats()["cold_loads"] == len(ids)
    finally:
        engine.dispose()
