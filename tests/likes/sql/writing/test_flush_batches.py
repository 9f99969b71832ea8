"""What reaches SQL, and in how many transactions."""

import asyncio
import contextlib

import pytest

from fencepost._core.aio import clock
from fencepost.journal.flushing import backpressure, flusher
from fencepost.likes import LikeStatus, SqlLikes
from fencepost.likes.protocol import state
from likes.test_batching import add_items, record_statements
from support.until import until
from support.worlds.likes import (
    TABLES,
    activities,
    add_item,
    count_of,
    drifted,
    likes_table,
    rows_of,
    without,
)


def due_times(lab):
    """Like 20 items at different times, and return the due times and the times of the likes."""
    items = [lab.item() for _ in range(20)]
    for item in items:
        lab.like(item, "ann")
    return [
        [float(lab.command("ZSCORE", key, item)) for item in items]
        for key in (lab.keys.due, lab.keys.since)
    ]


@pytest.mark.parametrize("delay", [0.25, 60])
def test_due_times_are_shared_and_never_later_than_the_delay(make_lab, delay):
    step = min(delay, 5) * 1000
    for due, liked_at in zip(*due_times(make_lab(flush_delay=delay)), strict=True):
        assert due % step == 0
        assert 0 <= liked_at + delay * 1000 - due < step


def test_control_exact_due_times_are_not_shared(make_lab):
    scripts = without("set", "due_time(at, delay_ms), item", "at + delay_ms, item")
    due, _ = due_times(make_lab(flush_delay=0.25, scripts=scripts))
    assert any(time % 250 for time in due)


class SeparateCommits(SqlLikes):
    def commit(self, *args):
        return super().commit(*args)


@contextlib.asynccontextmanager
async def flushing(likes):
    async with contextlib.AsyncExitStack() as stack, asyncio.timeout(60):
        if hasattr(running := likes.api.flusher(), "__aenter__"):
            await stack.enter_async_context(running)
        else:
            stack.enter_context(running)
        yield


async def flush_all(likes):
    async with flushing(likes):
        while (await likes.backlog()).items:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


@pytest.mark.parametrize(("store", "transactions"), [(SqlLikes, 1), (SeparateCommits, 8)])
async def test_flusher_saves_quiet_shards_in_one_transaction(
    open_likes, engine, store, transactions
):
    items = add_items(engine, range(2, 42))
    likes = open_likes(store(engine, **TABLES), shards=8, flush_delay=0)
    for item in items:
        await likes.like(item, "cy")
    statements = record_statements(engine)
    await flush_all(likes)
    assert sum(f"INSERT INTO {likes_table.name}" in text for text in statements) == transactions
    assert all(rows_of(engine, item) == {"ann", "bob", "cy"} for item in items)


@pytest.mark.parametrize("control", [False, True], ids=["", "negative control"])
async def test_shards_that_exceed_their_share_of_a_transaction_share_another(
    open_likes, engine, monkeypatch, control
):
    async def share_once(group, limit, together):
        return [n for n, done in (await together(group)).items() if done.entries < limit // 4]

    if control:
        monkeypatch.setattr(flusher, "_flush_group", share_once)
    likes = open_likes(shards=4, flush_delay=0, batch_changes=20)
    by_shard = {
        likes.api._engine.shards.find(item)[1]: item for item in add_items(engine, range(2, 42))
    }
    for number, item in by_shard.items():
        for user in range(7 if number < 2 else 1):
            await likes.like(item, f"u{user}")
    statements = record_statements(engine)
    await flush_all(likes)
    assert sum(f"INSERT INTO {likes_table.name}" in text for text in statements) == 2 + control
    assert [count_of(engine, by_shard[number]) for number in range(4)] == [9, 9, 3, 3]


class SlowCommits(SqlLikes):
    """A store that calls ``during`` in its first shared transaction."""

    during = None

    def commit_many(self, requests):
        during, self.during = self.during, None
        if during is not None:
            during()
        return super().commit_many(requests)


@pytest.mark.parametrize("control", [False, True], ids=["", "negative control"])
async def test_changes_that_become_due_during_a_slow_transaction_share_the_next(
    open_likes, engine, client, monkeypatch, control
):
    flush_short_lists = flusher._flush_short_lists

    async def visit_every_shard_afterwards(*args):
        await flush_short_lists(*args)
        return []

    if control:
        monkeypatch.setattr(flusher, "_flush_short_lists", visit_every_shard_afterwards)
    items, store = add_items(engine, range(2, 42)), SlowCommits(engine, **TABLES)
    likes = open_likes(store, shards=4, flush_delay=0, claim_time=3600)
    for item in items:
        await likes.like(item, "cy")

    def make_half_due_at(ms):
        for item in items[20:]:
            client.command("ZADD", likes.api._engine.shards.of(str(item)).keys.due, ms, item)

    def take_ten_minutes():
        make_half_due_at(0)
        monkeypatch.setattr(likes.api._io, "now", lambda: clock() + 601)

    make_half_due_at((int(client.command("TIME")[0]) + 600) * 1000)
    store.during, statements = take_ten_minutes, record_statements(engine)
    await flush_all(likes)
    transactions = sum(f"INSERT INTO {likes_table.name}" in text for text in statements)
    assert transactions == (5 if control else 2)
    assert all(rows_of(engine, item) == {"ann", "bob", "cy"} for item in items)


@pytest.mark.parametrize("control", [False, True], ids=["", "negative control"])
async def test_shards_flush_alone_after_a_shared_transaction_that_was_slow_to_fail(
    open_likes, engine, monkeypatch, control
):
    flush_pass = flusher.Flusher._flush_pass
    passes = []

    async def count_pass(*args, **options):
        passes.append(await flush_pass(*args, **options))
        return passes[-1]

    def fail_after_a_while():
        monkeypatch.setattr(likes.api._io, "now", lambda: clock() + 1)
        raise TimeoutError("one row is locked")

    monkeypatch.setattr(flusher.Flusher, "_flush_pass", count_pass)
    if control:
        monkeypatch.setattr(flusher, "_noting_failures", lambda together, *_: together)
    items = add_items(engine, range(2, 22))
    store = SlowCommits(engine, **TABLES)
    likes = open_likes(store, shards=4, flush_delay=0, claim_time=3600)
    for item in items:
        await likes.like(item, "cy")
    store.during = fail_after_a_while
    async with flushing(likes):
        await until(lambda: passes)
        assert (await likes.backlog()).items == (len(items) if control else 0)


async def test_shared_transaction_leaves_long_journals_and_deleted_items_to_their_shard(
    open_likes, engine
):
    items = add_items(engine, range(2, 12))
    likes = open_likes(shards=4, flush_delay=0, batch_changes=20)
    await asyncio.gather(*(likes.like(2, f"u{n}") for n in range(50)))
    for item in items:
        await likes.like(item, "cy")
    with engine.begin() as connection:
        connection.execute(activities.delete().where(activities.c.id == 11))
    await flush_all(likes)
    assert [count_of(engine, item) for item in items[:-1]] == [53] + [3] * 8
    assert likes.api.stats()["orphans"] == 1


@pytest.mark.parametrize("control", [False, True], ids=["", "negative control"])
async def test_call_that_changes_nothing_in_the_cache_reaches_sql(
    open_likes, engine, monkeypatch, control
):
    if control:
        monkeypatch.setattr(state, "wanted_state", lambda liked, **_: f"{liked:d}?")
    add_item(engine, 2, "ann", "bob")
    likes = open_likes()
    await likes.preload([2])
    with engine.begin() as connection:  # Old code removes two likes and adds two.
        connection.execute(likes_table.update().values(user_id="new-" + likes_table.c.user_id))
    calls = [
        likes.set(2, f"{new}{name}", liked=not new)
        for new in ("", "new-")
        for name in ("ann", "bob")
    ]
    assert not any(result.changed for result in await asyncio.gather(*calls))
    assert await likes.drain() == 0
    assert rows_of(engine, 2) == ({"new-ann", "new-bob"} if control else {"ann", "bob"})
    assert await likes.status(2, "ann") == LikeStatus(True, 2)
    assert drifted(engine) == []


async def test_repeated_call_that_sql_agrees_with_changes_no_row(open_likes, engine):
    likes = open_likes()
    await likes.like(1, "ann")
    await likes.drain()
    with engine.connect() as connection:
        before = connection.execute(likes_table.select()).all()
    await asyncio.gather(likes.like(1, "ann"), likes.unlike(1, "bob"))
    assert await likes.drain() == 0
    with engine.connect() as connection:
        assert connection.execute(likes_table.select()).all() == before
    assert (likes.api.stats()["changed"], count_of(engine, 1)) == (1, 1)


def like_again_between_commit_and_ack(lab):
    item = lab.item()
    lab.like(item, "ann")
    play = lab.run("f.claim f.commit", f=lab.flush(item))
    with lab.engine.begin() as connection:  # Old code handles Ann's unlike.
        connection.execute(likes_table.delete())
    lab.like(item, "ann")
    play.run("f.ack")
    assert lab.drain() == 0
    return lab.rows(item)


def test_repeated_call_is_not_covered_by_an_entry_that_is_committed(lab):
    assert like_again_between_commit_and_ack(lab) == {"ann"}


def test_control_claim_that_leaves_no_mark_drops_the_call(make_lab):
    scripts = without("claim", "redis.call('HSET', epoch_record, 'k', last)")
    assert like_again_between_commit_and_ack(make_lab(scripts=scripts)) == set()


async def test_repeated_like_keeps_its_place_in_the_list(open_likes):
    likes = open_likes()
    for user in ("ann", "bob", "ann"):
        await likes.like(1, user)
    await likes.drain()
    assert (await likes.likers(1)).items == ["bob", "ann"]


async def test_flush_asks_only_busy_shards_for_their_backlog(open_likes, monkeypatch):
    skipped = []

    async def read_level(io, shards, pressure, empty):
        await backpressure.read_level(io, shards, pressure, empty)
        skipped.append((len(empty), pressure.dirty))

    monkeypatch.setattr(flusher, "read_level", read_level)
    likes = open_likes(shards=4)
    await likes.like(1, "ann")
    async with flushing(likes):
        await until(lambda: skipped)
    assert skipped[0] == (3, 1)
