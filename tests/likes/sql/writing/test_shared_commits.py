"""Transactions that several shards share."""

import pytest
import sqlalchemy

from fencepost.journal.protocol import NewEpoch
from fencepost.likes import SqlLikes
from fencepost.likes.sql.schema import dead_letters
from fencepost.likes.sql.writing import flush as sql_flush
from fencepost.likes.store import Change, CommitRequest, Committed, DeadLetter, ItemBatch, ShardId
from support.worlds.likes import TABLES, add_item, drifted, metadata, must_fail, rows_of

SHARDS = [ShardId("likes:test", number, 5) for number in range(5)]


@pytest.fixture(params=["sqlite", "postgres", "mariadb", "mysql"])
def store(request):
    """A store with the items 1 to 4."""
    engine = sqlalchemy.create_engine(request.getfixturevalue(f"{request.param}_url"))
    metadata.create_all(engine)
    store = SqlLikes(engine, **TABLES)
    store.create_tables()
    for item in range(1, 5):
        add_item(engine, item)
    yield store
    engine.dispose()


def change(item, *, liked, seq, fence, epoch=1):
    """Return ann's change to an item. Each item has its own shard."""
    batch = ItemBatch(item, True, (Change("ann", liked, (epoch, seq)),))
    return CommitRequest(SHARDS[item - 1], epoch, fence, [batch])


def each_shard_is_checked(store):
    for shard in SHARDS:
        store.raise_epoch(shard, store.epoch(shard), 1)
    first = store.commit_many([change(item, liked=True, seq=5, fence=5) for item in range(1, 5)])
    assert first == [Committed(changed=1)] * 4
    results = store.commit_many(
        [
            change(1, liked=False, seq=6, fence=6),
            change(2, liked=False, seq=6, fence=4),
            change(3, liked=False, seq=6, fence=6, epoch=2),
            change(4, liked=False, seq=4, fence=6),
        ]
    )
    assert [rows_of(store.engine, item) for item in range(1, 5)] == [set(), *[{"ann"}] * 3]
    refused = [Committed("fence"), Committed("epoch")]
    assert results == [Committed(changed=1), *refused, Committed(skipped=1)]
    orphan = change(5, liked=True, seq=1, fence=1)
    assert store.commit_many([orphan]) == [None]
    assert store.commit(*orphan).orphans == (5,)
    assert drifted(store.engine) == []


def test_shared_transaction_checks_each_shard(store):
    each_shard_is_checked(store)


@pytest.mark.parametrize("store", ["sqlite"], indirect=True)
@pytest.mark.parametrize(
    ("check", "unchecked"),
    [
        ("outdated", lambda *_: ""),
        ("unsaved", lambda batches, _: ({b.item: [*b.changes] for b in batches}, 0)),
    ],
)
def test_control_unchecked_shard_undoes_a_newer_like(store, monkeypatch, check, unchecked):
    monkeypatch.setattr(sql_flush, check, unchecked)
    with must_fail():
        each_shard_is_checked(store)


def test_repeated_batch_reports_the_dead_letters_of_its_first_commit(store):
    for shard in SHARDS:
        store.raise_epoch(shard, store.epoch(shard), 1)
    requests = [change(item, liked=True, seq=5, fence=5) for item in (1, 2)]
    store.commit_many(requests)
    letter = DeadLetter(2, "ann", True, (1, 5), "rejected")
    with store.engine.begin() as connection:
        dead_letters.DeadLetterRows(connection, store, SHARDS[0].scope).record([letter])
    results = store.commit_many([*requests, change(3, liked=True, seq=1, fence=1)])
    assert [(done.changed, done.skipped) for done in results] == [(0, 1), (0, 1), (1, 0)]
    assert [[dead.item for dead in done.poison] for done in results] == [[], [2], []]
    assert drifted(store.engine) == []


@pytest.mark.anyio
@pytest.mark.parametrize("store", ["postgres"], indirect=True)
@pytest.mark.parametrize("hook", [None, lambda *_: None], ids=["", "not with a hook"])
async def test_processes_take_turns_only_on_an_item_where_they_have_met(
    store, open_likes, monkeypatch, hook
):
    monkeypatch.setattr("fencepost.likes.engine.writer._CONTENDED_FOR", 3600)
    shared = []

    class Store(SqlLikes):
        def commit_many(self, requests):
            shared.extend(change.user for change in requests[0].batches[0].changes)
            return super().commit_many(requests)

    likes = open_likes(
        Store(store.engine, **TABLES, on_flush=hook), shards=1, durability="committed"
    )
    await likes.like(1, "alone")
    other_process = open_likes(store, shards=1)
    for user in ("ann", "bob", "cy"):
        await other_process.like(1, user)
    await likes.like(1, "meets")
    await likes.like(2, "other item")
    await likes.like(1, "takes a turn")
    assert shared == ([] if hook else ["takes a turn"])


def test_epochs_are_raised_together_only_from_the_value_that_was_seen(store):
    for shard in SHARDS[:3]:
        store.raise_epoch(shard, store.epoch(shard), 1)
    store.commit(*change(1, liked=True, seq=1, fence=5))
    requests = [*map(NewEpoch, SHARDS, [1, 1, 7, 1], [2, 2**40, 8, 2])]
    assert store.raise_epochs(requests) == SHARDS[:2]
    assert store.shard_states(SHARDS[:4]) == [(2, 0), (2**40, 0), (1, 0), None]
