"""Flushes beside rows that another transaction has locked."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import sqlalchemy as sa

from fencepost import Overloaded
from fencepost.likes import LikeStatus, SqlLikes
from fencepost.likes.engine import reader
from fencepost.likes.protocol import flush
from fencepost.likes.sql.writing import row_locks
from fencepost.likes.store import Change, CommitRequest, Committed, ItemBatch, ShardId
from fencepost.sql import dialects
from fencepost.sql.types import exact_string
from support.servers.databases import wait_for_lock
from support.until import until, until_sync
from support.worlds.likes import (
    TABLES,
    activities,
    add_item,
    drifted,
    likes_table,
    metadata,
    rows_of,
)

on_servers = pytest.mark.parametrize("store", ["postgres", "mariadb", "mysql"], indirect=True)
users = sa.Table("users", sa.MetaData(), sa.Column("id", exact_string(64), primary_key=True))
LOCKS = {
    "item": activities.select().where(activities.c.id == 1),
    "user": users.select().where(users.c.id == "cy"),
    "like": likes_table.select().where(
        likes_table.c.activity_id == 1, likes_table.c.user_id == "dan"
    ),
}


@pytest.fixture
def store(request):
    """A store with the items 1 to 3, whose likes refer to users. Dan likes item 1."""
    engine = sa.create_engine(
        request.getfixturevalue(f"{getattr(request, 'param', 'postgres')}_url")
    )
    metadata.create_all(engine)
    users.create(engine)
    store = SqlLikes(engine, **TABLES)
    store.create_tables()
    for item in (1, 2, 3):
        add_item(engine, item)
    with engine.begin() as db:
        db.execute(users.insert(), [{"id": user} for user in ("ann", "bob", "cy", "dan")])
        db.exec_driver_sql(
            "ALTER TABLE activities_likes ADD FOREIGN KEY (user_id) REFERENCES users (id)"
        )
        db.execute(likes_table.insert().values(activity_id=1, user_id="dan"))
        db.execute(activities.update().where(activities.c.id == 1).values(like_count=1))
    yield store
    engine.dispose()


async def change_items_1_and_2(likes):
    """Leave changes of item 1 that each of the locks blocks, and one of item 2 that none does."""
    await likes.like(1, "cy")
    await likes.unlike(1, "dan")
    await likes.like(2, "ann")


@on_servers
@pytest.mark.parametrize("row", LOCKS)
def test_only_the_item_that_needs_a_locked_row_is_left_out(store, row):
    shard = ShardId("likes:test", 0, 1)
    store.raise_epoch(shard, store.epoch(shard), 1)
    batches = [
        ItemBatch(1, True, (Change("cy", True, (1, 1)), Change("dan", False, (1, 2)))),
        ItemBatch(2, True, (Change("ann", True, (1, 3)),)),
    ]
    with store.engine.begin() as connection:
        connection.execute(LOCKS[row].with_for_update())
        assert store.commit_unlocked(shard, 1, 1, batches) == Committed(changed=1, locked=(1,))
        assert store.commit_many([CommitRequest(shard, 1, 2, batches)]) == [None]
    assert store.commit_unlocked(shard, 1, 3, batches) == Committed(changed=2, skipped=1)
    assert drifted(store.engine) == []


@pytest.mark.rotate("open_likes")
@pytest.mark.parametrize("row", ["item", "user"])
async def test_locked_row_does_not_stall_other_items(store, open_likes, caplog, row):
    likes = open_likes(store, shards=1)
    await change_items_1_and_2(likes)
    with store.engine.begin() as connection:
        connection.execute(LOCKS[row].with_for_update())
        waiting = asyncio.ensure_future(likes.like(1, "bob", durability="committed"))
        draining = asyncio.ensure_future(likes.drain(60))
        await until(lambda: rows_of(store.engine, 2) == {"ann"})
        await likes.like(3, "bob", durability="committed")
        assert rows_of(store.engine, 3) == {"bob"}
        assert not waiting.done()
    assert (await waiting).changed
    assert rows_of(store.engine, 1) == {"bob", "cy"}
    assert await draining == 0
    assert drifted(store.engine) == []
    assert "has locked the row of item 1" in caplog.text


@pytest.mark.rotate("open_likes")
@on_servers
@pytest.mark.parametrize("row", LOCKS)
async def test_reader_does_not_wait_for_its_own_lock(store, open_likes, row):
    likes = open_likes(store, shards=1)
    await change_items_1_and_2(likes)
    await likes.invalidate_all()  # A restart of the server has the same effect.
    with store.engine.begin() as connection:
        connection.execute(LOCKS[row].with_for_update())
        assert await likes.status(1, "cy") == LikeStatus(True, 1)
        assert await likes.status_many([1, 2], "dan") == dict.fromkeys([1, 2], LikeStatus(False, 1))
        assert "holds a lock" in (await likes.backlog()).failure  # No flush has timed out.
        assert "NOWAIT or SKIP LOCKED" in (await likes.backlog()).failure
        waiting = asyncio.ensure_future(likes.like(1, "bob"))
        await likes.like(3, "bob")
        assert not waiting.done()
    assert (await waiting).count == 2


async def test_reader_waits_for_the_lock_if_too_many_changes_are_pending(
    store, open_likes, monkeypatch
):
    monkeypatch.setattr(reader, "_MAX_PENDING", 1)
    monkeypatch.setattr(reader, "_LOCK_WAIT", 600)
    likes = open_likes(store, shards=1, memory=0)  # A background load would flush item 1 too early.
    await change_items_1_and_2(likes)
    await likes.invalidate_all()
    with store.engine.begin() as connection:
        connection.execute(LOCKS["item"].with_for_update())
        reading = asyncio.ensure_future(likes.status(1, "cy"))
        await until(lambda: likes.api.stats()["dirty_drains"] > 1)
    assert await reading == LikeStatus(True, 1)


def with_karma(store):
    """Return a function that flushes a like of each item. Its hook needs Cy's row for item 1."""

    def hook(connection, added, removed):
        try:
            if any(item == 1 for item, _ in added):
                connection.execute(LOCKS["user"].with_for_update())
        except sa.exc.DBAPIError as error:
            raise RuntimeError("no karma") from error

    hooked = SqlLikes(store.engine, **TABLES, on_flush=hook)
    shard = ShardId("likes:test", 0, 1)
    hooked.raise_epoch(shard, hooked.epoch(shard), 1)
    batches = [ItemBatch(item, True, (Change("ann", True, (1, item)),)) for item in (1, 2, 3)]
    return lambda: hooked.commit_unlocked(shard, 1, 1, batches)


@on_servers
def test_lock_that_a_hook_needs_delays_one_item_and_makes_no_dead_letter(store):
    flush_all = with_karma(store)
    with store.engine.begin() as connection:
        connection.execute(LOCKS["user"].with_for_update())
        assert flush_all() == Committed(changed=2, locked=(1,))
    assert flush_all() == Committed(changed=1, skipped=2)


@on_servers
def test_blocked_item_queues_for_its_lock_and_holds_no_other_item(store, monkeypatch):
    monkeypatch.setattr(row_locks, "TURN_WAITS", (60,))
    flush_all = with_karma(store)
    with ThreadPoolExecutor() as threads:
        with store.engine.begin() as connection:
            connection.execute(LOCKS["user"].with_for_update())
            flushing = threads.submit(flush_all)
            until_sync(lambda: rows_of(store.engine, 3))
            wait_for_lock(store.engine, flushing)
            connection.execute(activities.select().where(activities.c.id == 2).with_for_update())
        assert flushing.result() == Committed(changed=3)


async def test_stuck_items_neither_starve_a_busy_one_nor_use_up_the_time(monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(row_locks, "time", clock)
    needed_wait = dict.fromkeys(range(5), 3600) | {5: 0.4}

    async def commit(batches, wait):
        if any(needed_wait[batch.item] > wait for batch in batches):
            clock.now += wait
            raise sa.exc.OperationalError("", (), Exception(1205))
        return Committed()

    items = row_locks.LockedItems("posts")
    batches = [ItemBatch(item, True, ()) for item in needed_wait]
    rests = 0
    while 5 in (await items.commit(batches, commit)).locked:
        clock.now += 2
        rests += 2
        assert rests < 60
    assert rests > 0.75 * clock.now


async def test_control_waiting_for_a_locked_row_stalls_its_batch(store, open_likes, monkeypatch):
    monkeypatch.setattr(dialects, "LOCK_WAIT", "10ms")
    monkeypatch.delattr(SqlLikes, "commit_unlocked")
    likes = open_likes(SqlLikes(store.engine, **TABLES), shards=1)
    await change_items_1_and_2(likes)
    with store.engine.begin() as connection:
        connection.execute(LOCKS["user"].with_for_update())
        draining = asyncio.ensure_future(likes.drain(60))
        await until(lambda: likes.api.stats()["failures"])
        assert rows_of(store.engine, 2) == set()
    assert await draining == 0


@pytest.mark.parametrize("reported", [True, False], ids=["reported", "negative_control"])
async def test_long_lock_does_not_get_other_likes_rejected(
    store, open_likes, monkeypatch, reported
):
    if not reported:
        monkeypatch.setattr(flush, "record_stall", skip)
    likes = open_likes(store, shards=1)
    await change_items_1_and_2(likes)
    with store.engine.begin() as connection:
        connection.execute(LOCKS["item"].with_for_update())
        draining = asyncio.ensure_future(likes.drain(60))
        await until(lambda: likes.api.stats()["stuck"])
        # This process takes every pending change for too old. Its first like reads the backlog.
        strict = open_likes(store, shards=1, max_age_dirty=0.001)
        await strict.unlike(3, "ann")
        if reported:
            assert "a lock that item 1 needs" in (await strict.backlog()).failure
            assert (await strict.like(3, "bob")).changed
        else:
            with pytest.raises(Overloaded):
                await strict.like(3, "bob")
    assert await draining == 0


async def skip(*_, **__):
    pass
