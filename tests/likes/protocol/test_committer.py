"""Processes take turns to commit the concurrent likes of all of them."""

import asyncio
import contextlib
import threading
from unittest import mock

import pytest
import redis
from sqlalchemy import text

from fencepost import OutcomeUnknown, Refused
from fencepost.likes import SqlLikes, scripts
from fencepost.likes.engine import writer
from fencepost.likes.protocol import committer, flush
from support.servers.valkey import ServerProcess
from support.until import until
from support.worlds.likes import TABLES, add_item, drifted, rows_of

ITEMS = range(1, 9)


class Store(SqlLikes):
    """Records the users of each shared transaction, and can hold it back."""

    def __init__(self, engine):
        super().__init__(engine, **TABLES)
        self.shared, self.failure, self.unblocked = [], None, threading.Event()
        self.unblocked.set()

    def commit_many(self, requests):
        self.shared.append({c.user for r in requests for b in r.batches for c in b.changes})
        assert self.unblocked.wait(60)
        results = super().commit_many(requests)
        if self.failure:
            raise self.failure
        return results


@pytest.fixture
def store(engine, monkeypatch):
    """A store whose callers always share, and whose turns outlast the test."""
    monkeypatch.setattr(writer, "_MIN_SHARING_CALLERS", 1)
    monkeypatch.setattr(committer, "TURN_MS", 60_000)
    monkeypatch.setattr(committer, "POLL", 20.0)  # Waiters depend on notifications.
    for item in ITEMS[1:]:
        add_item(engine, item)
    store = Store(engine)
    yield store
    store.unblocked.set()


@pytest.fixture
def raw(server_url):
    with redis.Redis.from_url(server_url) as raw:
        yield raw


async def committed(likes, engine, item, user):
    result = await likes.like(item, user, durability="committed")
    assert user in rows_of(engine, item)
    return result


async def hold_a_turn(likes, store):
    """Start a like whose transaction waits until the store is unblocked."""
    store.unblocked.clear()
    first = asyncio.ensure_future(committed(likes, store.engine, 1, "first"))
    await until(lambda: store.shared)
    return first


async def test_one_process_commits_for_those_that_wait(open_likes, store, engine, raw):
    processes = [open_likes(store, shards=8) for _ in ITEMS]
    for likes in processes:
        await likes.preload(ITEMS)
    first = await hold_a_turn(processes[0], store)
    others = [
        asyncio.ensure_future(committed(likes, engine, item, f"u{item}"))
        for item, likes in zip(ITEMS[1:], processes[1:], strict=True)
    ]
    turn, queue, receipts = processes[0].api._engine.writer._commits._committer.keys
    await until(lambda: raw.hlen(queue) == len(others))
    assert not any(call.done() for call in others)
    store.unblocked.set()
    assert all(result.changed for result in await asyncio.gather(first, *others))
    assert store.shared == [{"first"}, {f"u{item}" for item in ITEMS[1:]}]
    await until(lambda: not raw.exists(turn, queue, receipts))
    assert (await processes[0].backlog()).items == 0
    assert sum(likes.api.stats()["flush_refused"] for likes in processes) == 0
    assert drifted(engine) == []


@pytest.mark.parametrize("acknowledges", [True, False], ids=["in order", "control"])
async def test_next_turn_does_not_claim_the_changes_again(
    open_likes, store, engine, raw, monkeypatch, acknowledges
):
    """The control is also what happens on Cluster if a turn ends before a node has acknowledged."""
    trips = []

    async def acknowledge(io, flushes, *then):
        trips.append([call.verb for call in then])
        await flush.acknowledge(io, flushes if acknowledges else [], *then)

    monkeypatch.setattr(committer, "acknowledge", acknowledge)
    processes = [open_likes(store) for _ in range(3)]
    await processes[0].preload([1])
    first = await hold_a_turn(processes[0], store)
    like = asyncio.ensure_future(committed(processes[1], engine, 1, "ann"))
    other = asyncio.ensure_future(committed(processes[2], engine, 1, "bob"))
    turn, queue, receipts = processes[0].api._engine.writer._commits._committer.keys
    await until(lambda: raw.hlen(queue) == 2)
    store.unblocked.set()
    assert all(result.changed for result in await asyncio.gather(first, like, other))
    await until(lambda: not raw.exists(turn, queue, receipts))
    assert trips == [["end_turn"]] * 2
    assert store.shared[1] == ({"ann", "bob"} if acknowledges else {"first", "ann", "bob"})
    assert await processes[0].drain(60) == 0
    assert (await processes[0].status(1)).count == 3
    assert drifted(engine) == []


async def test_turn_goes_through_a_commit_that_was_wrapped_later(open_likes, store, engine):
    likes = open_likes(store, shards=1)
    await likes.preload([1])
    await committed(likes, engine, 1, "ann")
    with mock.patch.object(store, "commit", wraps=store.commit) as commit:
        await committed(likes, engine, 1, "bob")
    assert commit.called
    assert store.shared == [{"ann"}]
    assert drifted(engine) == []


async def test_turn_ends_although_its_acknowledgement_fails(open_likes, store, engine, raw):
    likes = open_likes(store, shards=1)
    await likes.preload([1])
    first = await hold_a_turn(likes, store)
    shared_commits = likes.api._engine.writer._commits._committer
    since = shared_commits.shards.home.keys.since
    raw.set(since, "not a sorted set")
    store.unblocked.set()
    assert (await first).changed
    await until(lambda: not raw.exists(shared_commits.keys[0]))
    assert raw.hlen(shared_commits.shards.home.keys.journal("1")) == 1
    raw.delete(since)


async def test_few_callers_commit_without_a_turn(open_likes, store, engine, monkeypatch):
    monkeypatch.setattr(writer, "_MIN_SHARING_CALLERS", 3)
    likes = open_likes(store)
    await asyncio.gather(*(committed(likes, engine, item, "ann") for item in (1, 2)))
    assert store.shared == []


async def test_turn_of_a_crashed_process_expires(open_likes, store, engine, raw, monkeypatch):
    monkeypatch.setattr(committer, "POLL", 0.01)
    likes = open_likes(store)
    turn, queue, _ = likes.api._engine.writer._commits._committer.keys
    raw.set(turn, "crashed")
    waiting = asyncio.ensure_future(committed(likes, engine, 1, "ann"))
    await until(lambda: raw.hlen(queue))
    raw.pexpire(turn, 1)
    assert (await waiting).changed
    assert store.shared == [{"ann"}]


async def test_caller_commits_itself_if_no_turn_comes(open_likes, store, raw, monkeypatch):
    monkeypatch.setattr(committer, "TURN_MS", 10)
    monkeypatch.setattr(committer, "POLL", 0.01)
    likes = open_likes(store)
    raw.set(
        likes.api._engine.writer._commits._committer.keys[0], "another process always wins", ex=600
    )
    assert (await committed(likes, store.engine, 1, "ann")).changed
    assert store.shared == []


async def test_unreadable_request_is_left_to_its_sender(open_likes, store, engine, raw):
    likes = open_likes(store)
    raw.hset(likes.api._engine.writer._commits._committer.keys[1], "newer", '{"format": 2}')
    assert (await committed(likes, engine, 1, "ann")).changed
    assert store.shared == [{"ann"}]


async def test_lost_reply_to_a_shared_commit_is_confirmed_separately(open_likes, store, engine):
    store.failure = ConnectionError("the reply to COMMIT was lost")
    likes = open_likes(store, shards=8)
    await asyncio.gather(*(committed(likes, engine, item, "ann") for item in ITEMS))
    assert store.shared
    assert drifted(engine) == []


async def test_rejected_like_fails_only_its_caller(open_likes, store, engine):
    with engine.begin() as db:
        ban = "WHEN NEW.user_id = 'bob' BEGIN SELECT RAISE(ABORT, 'suspended'); END"
        db.execute(text(f"CREATE TRIGGER ban BEFORE INSERT ON activities_likes {ban}"))
    likes = open_likes(store, dead_letter_after=0)
    await committed(likes, engine, 3, "cy")
    calls = [committed(likes, engine, 1, user) for user in ("ann", "bob", "cy")]
    ann, bob, cy = await asyncio.gather(*calls, return_exceptions=True)
    assert (ann.changed, type(bob), cy.changed) == (True, Refused, True)
    assert (await likes.status(1)).count == 2


async def test_repeated_like_restores_a_row_that_was_deleted_in_sql(open_likes, store, engine):
    likes = open_likes(store)
    await committed(likes, engine, 1, "ann")
    assert await likes.drain() == 0
    assert not (await committed(likes, engine, 1, "ann")).changed
    with engine.begin() as db:
        db.execute(text("DELETE FROM activities_likes"))
        db.execute(text("UPDATE activities SET like_count = 0"))
    assert (await committed(likes, engine, 1, "ann")).changed


async def test_timeout_behind_a_hung_commit_is_an_unknown_outcome(open_likes, store, engine):
    likes = open_likes(store, commit_wait=0.05)
    await likes.preload([1])
    first = await hold_a_turn(likes, store)
    with pytest.raises(OutcomeUnknown, match=r"^applied in the cache"):
        await likes.like(1, "late", durability="committed")
    store.unblocked.set()
    await asyncio.gather(first, return_exceptions=True)
    assert await likes.drain(60) == 0
    assert rows_of(engine, 1) == {"first", "late"}


async def test_processes_take_turns_on_a_cluster(open_likes, store, engine, cluster, monkeypatch):
    monkeypatch.setattr(committer, "POLL", 0.1)
    processes = [open_likes(store, url=cluster.url, shards=8) for _ in range(3)]
    await asyncio.gather(
        *(
            committed(likes, engine, item, f"u{number}")
            for number, likes in enumerate(processes)
            for item in ITEMS
        )
    )
    assert store.shared
    assert drifted(engine) == []


@pytest.mark.parametrize("call", ["pcall", pytest.param("call", id="control")])
def test_turn_ends_on_a_server_that_has_no_room_for_receipts(call):
    script = scripts.END_TURN.plain.replace("pcall('HSET'", f"{call}('HSET'")
    with ServerProcess() as server, redis.Redis.from_url(server.url) as raw:
        raw.set("turn", "mine")
        raw.config_set("maxmemory", 1)
        with contextlib.suppress(redis.OutOfMemoryError):
            raw.eval(script, 3, "turn", "queue", "receipts", "mine", 1000, "other", "saved")
        assert raw.keys() == ([] if call == "pcall" else [b"turn"])
