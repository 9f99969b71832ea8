"""The explorer's in-memory store returns the same results as ``SqlLikes``."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from sqlalchemy import Column, Engine, Integer, MetaData, Table, create_engine, insert, select
from sqlalchemy.pool import StaticPool

from fencepost.likes import SqlLikes
from fencepost.likes.store import Change, Committed, DeadLetter, Inspected, ItemBatch, ShardId
from likes.explored.world import RejectsUser3
from support.model_likes import ModelLikes

metadata = MetaData()
items_table = Table(
    "things",
    metadata,
    Column("id", Integer, primary_key=True),
    Column("n", Integer, nullable=False),
)
likes_table = Table(
    "things_likes",
    metadata,
    Column("thing", Integer, primary_key=True),
    Column("person", Integer, primary_key=True),
)
SHARDS = [ShardId("likes:l", number, 2) for number in (0, 1)]
FIRST = {1: (1, 2), 2: ()}
REJECT_USER_3 = {
    "sqlite": "WHEN NEW.person = 3 BEGIN SELECT RAISE(ABORT, 'no such user'); END",
    "mysql": "IF NEW.person = 3 THEN SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'no such user'; END IF",
}


@pytest.fixture(params=["sqlite", "mariadb"])
def engine(request) -> Iterator[Engine]:
    if request.param == "mariadb":
        engine = create_engine(request.getfixturevalue("mariadb_url"))
    else:
        engine = create_engine("sqlite://", poolclass=StaticPool)
    metadata.create_all(engine)
    sql_store(engine).create_tables()
    yield engine
    engine.dispose()


def sql_store(engine: Engine) -> SqlLikes:
    return SqlLikes(
        engine,
        item=items_table.c.id,
        count=items_table.c.n,
        likes=likes_table,
        like_item="thing",
        like_user="person",
        liked_at=None,
    )


def reset(engine: Engine) -> None:
    """Reset the application's tables to their initial rows, and empty fencepost's tables."""
    with engine.begin() as connection:
        for table in (*metadata.sorted_tables, *_own_tables()):
            connection.execute(table.delete())
        for item, users in FIRST.items():
            connection.execute(insert(items_table).values(id=item, n=len(users)))
            for user in users:
                connection.execute(insert(likes_table).values(thing=item, person=user))


def miscount(engine: Engine, model: ModelLikes, item: int, count: int) -> None:
    """Overwrite an item's count in both stores."""
    with engine.begin() as connection:
        connection.execute(items_table.update().where(items_table.c.id == item).values(n=count))
    row = model.state.item(item)
    assert row is not None
    model.put_item(item, replace(row, count=count))


def _own_tables() -> list[Table]:
    from fencepost.sql import fence

    return fence.metadata.sorted_tables


VERSIONS = st.tuples(st.integers(1, 2), st.integers(1, 4))
# Versions are unique in practice, so the same version always has the same state.
CHANGES = st.builds(
    lambda user, version: Change(user, sum(version) % 2 == 1, version), st.integers(1, 3), VERSIONS
)
BATCHES = st.builds(
    ItemBatch,
    st.integers(1, 3),  # the third does not exist
    st.booleans(),
    st.lists(CHANGES, min_size=1, max_size=3, unique_by=lambda change: change.user).map(tuple),
)
CALLS = st.one_of(
    st.tuples(st.just("epoch")),
    st.tuples(st.just("raise_epoch"), st.integers(0, 2), st.integers(1, 3)),
    st.tuples(
        st.just("snapshot"),
        st.integers(1, 3),
        st.one_of(st.none(), st.integers(1, 3)),
        st.sampled_from([0, 1, 2, 100]),
    ),
    st.tuples(
        st.just("commit"),
        st.integers(1, 2),
        st.integers(1, 3),
        st.lists(BATCHES, min_size=1, max_size=2, unique_by=lambda batch: batch.item),
    ),
    st.tuples(
        st.just("inspect"),
        st.integers(1, 2),
        st.one_of(st.none(), st.integers(1, 3)),
        st.integers(1, 3),
        st.lists(st.integers(1, 3), unique=True, max_size=3),
        st.booleans(),
    ),
    st.tuples(st.just("outside"), st.integers(1, 2), st.integers(0, 3)),
)


@settings(
    max_examples=100,
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(calls=st.lists(st.tuples(st.sampled_from(SHARDS), CALLS), max_size=12))
@pytest.mark.parametrize("store", [ModelLikes, RejectsUser3])
def test_model_store_matches_sql_store(
    store: type[ModelLikes], calls: list[tuple[ShardId, Any]], engine: Engine
) -> None:
    real, model = sql_store(engine), store(FIRST)
    reset(engine)
    if store is RejectsUser3:
        with engine.begin() as connection:
            connection.exec_driver_sql(
                "CREATE TRIGGER IF NOT EXISTS reject BEFORE INSERT ON things_likes FOR EACH ROW "
                + REJECT_USER_3[engine.name]
            )
    for shard, (name, *arguments) in calls:
        if name == "outside":
            miscount(engine, model, *arguments)
            continue
        if name == "commit":
            arguments[2] = [batch for batch in arguments[2] if _in_shard(shard, batch.item)]
            if not arguments[2]:
                continue
        item_index = {"snapshot": 0, "inspect": 2}.get(name)
        if item_index is not None and not _in_shard(shard, arguments[item_index]):
            continue
        if name == "snapshot":
            # A shard's row exists from its first use; both sides say epoch 0 before that.
            assert real.epoch(shard) == model.epoch(shard)
        expected = getattr(model, name)(shard, *arguments)
        actual = getattr(real, name)(shard, *arguments)
        assert _normalize(expected) == _normalize(actual), (name, arguments)
    with engine.connect() as connection:
        rows = {tuple(row) for row in connection.execute(select(likes_table))}
        counts = dict(map(tuple, connection.execute(select(items_table))))
    assert rows == {(item, user) for item, row in model.state.items for user in row.likers}
    assert counts == {item: row.count for item, row in model.state.items}
    dead_letters = {
        (letter.item, letter.user): _normalize(letter) for letter in real.poison(SHARDS[0], 100)
    }
    assert dead_letters == dict(model.state.aside)


def _in_shard(shard: ShardId, item: int) -> bool:
    """Return whether the item belongs to the shard."""
    return item % shard.shards == shard.shard


def _normalize(result: Any) -> Any:
    """Remove timestamps and ordering, which the store interface does not specify."""
    if isinstance(result, DeadLetter):
        assert "no such user" in result.reason
        return replace(result, at=0.0, reason="no such user")
    if isinstance(result, Committed):
        poison = sorted(
            map(_normalize, result.poison), key=lambda letter: (letter.item, letter.user)
        )
        return replace(result, poison=tuple(poison))
    if isinstance(result, Inspected):
        return replace(result, liked=tuple(sorted(result.liked)))
    likers = getattr(result, "likers", None)
    return replace(result, likers=tuple(sorted(likers))) if likers is not None else result
