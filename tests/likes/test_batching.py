"""Loads, audits and user removal cost a number of SQL statements that follows the batches."""

import asyncio
import math
import threading
import time
from datetime import timedelta

import pytest
from sqlalchemy import event

from fencepost._core.script import Call
from fencepost.errors import UnknownItem
from fencepost.likes import LikeOptions, LikeStatus, LikeStore, SqlLikes
from fencepost.likes.engine import source, waits
from support.until import until
from support.worlds.likes import TABLES, activities, add_item, drifted, likes_table, rows_of


class BasicStore:
    """A custom store that has the required methods and none of the optional ones."""

    def __init__(self, engine):
        store = SqlLikes(engine, **TABLES)
        for name in dir(LikeStore):
            if not name.startswith("_"):
                setattr(self, name, getattr(store, name))


def record_statements(engine):
    statements = []
    event.listen(engine, "before_cursor_execute", lambda *args: statements.append(args[2]))
    return statements


def add_items(engine, items):
    """Add items that ann and bob like."""
    with engine.begin() as connection:
        connection.execute(activities.insert(), [{"id": item, "like_count": 2} for item in items])
        rows = [{"activity_id": item, "user_id": user} for item in items for user in ("ann", "bob")]
        connection.execute(likes_table.insert(), rows)
    return items


@pytest.mark.parametrize("control", [False, True], ids=["", "negative control"])
@pytest.mark.parametrize("method", ["status", "like"])
async def test_concurrent_misses_share_a_statement(
    open_likes, engine, method, control, monkeypatch
):
    monkeypatch.setattr(source, "_SLOW_LOOKUP", math.inf)
    if control:
        monkeypatch.setattr(waits, "MAX_GROUP", 1)
    reads, resume = [], threading.Event()

    class Store(SqlLikes):
        def statuses(self, request):
            reads.append(request)
            resume.wait(60)
            return super().statuses(request)

    def queued():
        groups = [*likes.api._engine.source._lookup_groups, *likes.api._engine.source._load_groups]
        queues = [
            [g._queue] if hasattr(g, "_queue") else [s.queue for s in g._loops.values()]
            for g in groups
        ]
        return sum(len(queue) for of_group in queues for queue in of_group)

    items = add_items(engine, range(2, 22))
    likes = open_likes(Store(engine, **TABLES), max_loads=1, memory=0)
    await likes.check()
    calls = [asyncio.ensure_future(getattr(likes, method)(1, "cy"))]
    try:
        await until(lambda: reads)
        calls += [asyncio.ensure_future(getattr(likes, method)(item, "cy")) for item in items]
        await until(lambda: queued() == len(items))
    finally:
        resume.set()
    _, *results = await asyncio.gather(*calls)
    assert {result.count for result in results} == {3 if method == "like" else 2}
    assert len(reads) == (21 if control else 2)


@pytest.mark.parametrize("basic", [False, True], ids=["SqlLikes", "custom store"])
async def test_each_caller_of_a_large_item_gets_its_own_state(open_likes, engine, basic):
    add_item(engine, 2, *(f"u{n}" for n in range(0, 100, 2)))
    likes = open_likes(BasicStore(engine) if basic else None, full_max=10)
    statuses = await asyncio.gather(*(likes.status(2, f"u{n}") for n in range(100)))
    assert statuses == [LikeStatus(n % 2 == 0, 50) for n in range(100)]


async def test_concurrent_loads_are_bounded_and_fail_separately(open_likes, engine):
    running, concurrency = [], []

    class Store(SqlLikes):  # The inherited snapshot_many must not bypass this override.
        def snapshot(self, shard_id, item, *args):
            running.append(item)
            concurrency.append(len(running))
            time.sleep(0.002)
            running.remove(item)
            if item == 99:
                raise ZeroDivisionError
            return super().snapshot(shard_id, item, *args)

    items = add_items(engine, range(2, 40))
    likes = open_likes(Store(engine, **TABLES), max_loads=2, memory=0)
    calls = [likes.status(item, "ann") for item in (*items, 98, 99)]
    *statuses, missing, broken = await asyncio.gather(*calls, return_exceptions=True)
    assert statuses == [LikeStatus(True, 2)] * len(items)
    assert (type(missing), type(broken)) == (UnknownItem, ZeroDivisionError)
    assert max(concurrency) <= 2


@pytest.mark.parametrize("full_max", [0, 100])
async def test_cold_feed_takes_a_constant_number_of_statements(open_likes, engine, full_max):
    items = add_items(engine, range(2, 202))
    likes = open_likes(shards=16, full_max=full_max)
    await likes.check()
    statements = record_statements(engine)
    assert await likes.status_many([*items, 999], "ann") == dict.fromkeys(
        items, LikeStatus(True, 2)
    )
    assert len(statements) <= 6


async def test_no_request_exceeds_3999_arguments(open_likes, engine, monkeypatch):
    sizes, construct = [], Call.__init__

    def measure(call, *args, **kwargs):
        construct(call, *args, **kwargs)
        sizes.append(3 + len(call.keys) + len(call.args))

    monkeypatch.setattr(Call, "__init__", measure)
    users = [f'"\\é\0{n}' for n in range(5000)]
    add_item(engine, 2, *users)
    likes = open_likes(batch_changes=10_000)
    results = await asyncio.gather(*(likes.unlike(2, user) for user in users[:2100]))
    assert all(result.changed for result in results)
    assert await likes.drain(60) == 0
    assert rows_of(engine, 2) == set(users[2100:])
    assert len(sizes) > 10
    assert max(sizes) <= 3999


@pytest.mark.parametrize("basic", [False, True], ids=["SqlLikes", "custom store"])
async def test_forget_user_and_repair_work_in_batches(open_likes, engine, basic):
    items = add_items(engine, range(2, 152))
    likes = open_likes(BasicStore(engine) if basic else None)
    await likes.preload(items[::2])
    await likes.like(1, "ann")
    statements = record_statements(engine)

    assert await likes.forget_user("ann") == len(items) + 1
    assert await likes.status_many(items, "ann") == dict.fromkeys(items, LikeStatus(False, 1))
    assert drifted(engine) == []
    with engine.begin() as connection:
        connection.execute(activities.update().where(activities.c.id > 149).values(like_count=7))
    report = await likes.repair(erase=True)
    assert report.items == len(items) + 1
    assert [(found.item, found.kind) for found in report.differences] == [
        (150, "rows"),
        (151, "rows"),
    ]
    assert drifted(engine) == []
    assert (statements.count("COMMIT") < 30) is not basic


async def test_durations_accept_timedelta(open_likes):
    assert LikeOptions(ttl=timedelta(minutes=1), flush_delay=timedelta()) == LikeOptions(
        ttl=60, flush_delay=0
    )
    likes = open_likes(claim_time=timedelta(seconds=3))
    await likes.like(1, "ann")
    assert await likes.drain(timedelta(minutes=1)) == 0


@pytest.mark.parametrize(
    ("batch_items", "shared", "transactions"),
    [(256, True, 1), (20, True, 2), (256, False, 8)],
    ids=["one", "two", "negative control"],
)
async def test_drain_lets_shards_share_transactions(
    open_likes, engine, batch_items, shared, transactions
):
    likes, items = open_likes(shards=8, batch_items=batch_items), add_items(engine, range(2, 34))
    likes.api._engine.flushing.shares_commits = shared
    for item in items:
        await likes.like(item, "cay")
    statements = record_statements(engine)
    assert await likes.drain() == 0
    assert statements.count("BEGIN IMMEDIATE") == transactions
    with engine.connect() as connection:
        saved = connection.execute(likes_table.select().where(likes_table.c.user_id == "cay"))
        assert len(saved.all()) == len(items)
