"""Transactions that several shards share."""

import pytest
import sqlalchemy

from fencepost.likes import SqlLikes
from fencepost.likes.sql import flush as sql_flush
from fencepost.likes.store import Change, CommitRequest, Committed, ItemBatch, ShardId
from support.worlds.likes import TABLES, add_item, drifted, metadata, must_fail, rows_of

SHARDS = [ShardId("likes:test", number, 5) for number in range(5)]
SLOW = [pytest.param(kind, marks=pytest.mark.extended) for kind in ("mariadb", "mysql")]


@pytest.fixture(params=["sqlite", "postgres", *SLOW])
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
    assert results == [Committed(changed=1), Committed("fence"), Committed("epoch"), None]
    orphan = change(5, liked=True, seq=1, fence=1)
    assert store.commit_many([orphan]) == [None]
    assert store.commit(*orphan).orphans == (5,)
    assert drifted(store.engine) == []


def test_shared_transaction_checks_each_shard(store):
    each_shard_is_checked(store)


@pytest.mark.parametrize("store", ["sqlite"], indirect=True)
@pytest.mark.parametrize(("check", "passes"), [("outdated", ""), ("is_new", True)])
def test_control_unchecked_shard_undoes_a_newer_like(store, monkeypatch, check, passes):
    monkeypatch.setattr(sql_flush, check, lambda *_: passes)
    with must_fail():
        each_shard_is_checked(store)
