"""No statement of the like store scans a table or sorts a list, and batches equal single calls.

Set PLAN_LIKES=1000000 to check the plans on a larger table.
"""

from __future__ import annotations

import os
import re

import pytest
from sqlalchemy import create_engine, event, select

from fencepost.likes import SqlLikes
from fencepost.likes.sql.batches import sqlite
from fencepost.likes.store import (
    Change,
    CommitRequest,
    ItemBatch,
    ShardId,
    SnapshotRequest,
    StatusRequest,
)
from support.worlds.likes import TABLES, activities, add_item, likes_table, metadata, rows_of

LIKES = int(os.environ.get("PLAN_LIKES", "60000"))
SHARD = ShardId("likes:plans", 0, 1)
SCAN = re.compile(
    r"(SCAN|Seq Scan on) activities|SCAN fencepost|AUTOMATIC|B-TREE FOR ORDER BY"
    r"|SIMPLE activities\w* (ALL|index) |filesort"
)


@pytest.fixture(params=["sqlite", "sqlite without JSON", "postgres", "mariadb"])
def store(request, tmp_path):
    if request.param in ("postgres", "mariadb"):
        engine = create_engine(request.getfixturevalue(f"{request.param}_url"))
    else:
        engine = create_engine(f"sqlite:///{tmp_path / 'plans.db'}")
    metadata.create_all(engine)
    store = SqlLikes(engine, **TABLES)
    if request.param == "sqlite without JSON":
        store._reads.sqlite = None
    store.create_tables()
    assert store.raise_epoch(SHARD, store.epoch(SHARD), 1)
    yield store
    engine.dispose()


def populate(engine):
    """Give item 1 a tenth of the likes, and every other item two."""
    numbers = f"WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < {LIKES})"
    with engine.begin() as connection:
        run = connection.exec_driver_sql
        if engine.name == "mysql":
            run(f"SET max_recursive_iterations = {LIKES}, sql_mode = 'PIPES_AS_CONCAT'")
        run(
            f"INSERT INTO activities_likes {numbers} SELECT "
            f"CASE WHEN n < {LIKES // 10} THEN 1 ELSE n / 2 END, 'u' || n, CURRENT_TIMESTAMP FROM s"
        )
        run("INSERT INTO activities SELECT activity_id, count(*) FROM activities_likes GROUP BY 1")
        run("CREATE INDEX by_item ON activities_likes (activity_id, liked_at, user_id)")
        run("CREATE INDEX by_user ON activities_likes (user_id, liked_at, activity_id)")
        if engine.name == "postgresql":
            run("ANALYZE")
        elif engine.name == "mysql":
            run("ANALYZE TABLE activities, activities_likes")


def record_plans(engine):
    plans = []
    prefix = "EXPLAIN QUERY PLAN " if engine.name == "sqlite" else "EXPLAIN "

    @event.listens_for(engine, "before_cursor_execute")
    def explain(connection, cursor, statement, parameters, context, many):
        if statement.startswith(("SELECT", "INSERT", "UPDATE", "DELETE", "WITH")):
            cursor.execute(prefix + statement, parameters[0] if many else parameters)
            plans.append(
                (statement, "\n".join(" ".join(map(str, row)) for row in cursor.fetchall()))
            )

    return plans


def test_every_statement_uses_an_index(store):
    populate(store.engine)
    plans = record_plans(store.engine)
    small = LIKES // 4
    for fence in (1, 2):
        changes = (Change(f"new{fence}", True, (1, fence)), Change(f"u{fence}", False, (1, fence)))
        batches = [ItemBatch(item, True, changes) for item in (1, small)]
        assert store.commit(SHARD, 1, fence, batches).changed == 3
    for seq, liked in ((3, True), (4, False)):
        alone = ItemBatch(1, True, (Change("alone", liked, (1, seq)),))
        assert store.commit(SHARD, 1, 2, [alone]).changed == 1
    for item in (1, small):
        store.snapshot(SHARD, item, "u5", 100)
    store.snapshot_many([SnapshotRequest(SHARD, item, "u5", 100) for item in (1, small, small + 1)])
    store.likers(1, 20, store.likers(1, 20, None, ["u5"]).rows[-1])
    store.liked_by("u5", 20, store.liked_by("u5", 20, None, [1]).rows[-1])
    store.scan_likers(1, 20, store.scan_likers(1, 20, None)[-1])
    store.existing([1, small])
    store.items(20, small)
    store.inspect_many(SHARD, 1, 3, {small: ["u5"], small + 1: ["u6"]}, True)
    store.committed_fence(SHARD)
    store.forget_poison(SHARD, small, None)
    store.remove_item(SHARD, small)

    assert len(plans) > 30
    assert [(statement, plan) for statement, plan in plans if SCAN.search(plan)] == []


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
@pytest.mark.parametrize("id_type", ["text", "varchar(6)", "char(6)"])
def test_lookups_do_not_scan_the_likes_that_postgres_has_not_analyzed_yet(store, id_type):
    """The statistics show two likes per item when item 0 goes viral."""
    with store.engine.begin() as connection:
        for statement in (
            "ALTER TABLE activities_likes SET (autovacuum_enabled = off)",
            f"ALTER TABLE activities_likes ALTER user_id TYPE {id_type}",
            "CREATE INDEX by_item ON activities_likes (activity_id, liked_at, user_id)",
            "INSERT INTO activities SELECT n, 10000 FROM generate_series(0, 10000) n",
            "INSERT INTO activities_likes SELECT n / 2, 'u' || n, now() FROM generate_series(2, 20000) n",
            "ANALYZE",
            "INSERT INTO activities_likes SELECT 0, 'v' || n, now() FROM generate_series(1, 10000) n",
        ):
            connection.exec_driver_sql(statement)
    plans, users = record_plans(store.engine), [f"v{n}" for n in range(30)]

    def scans():
        """Return the plans that do not use the user id to descend the primary key."""
        lookups = [plan for sql, plan in plans if "activities_likes" in sql and "DESC" not in sql]
        assert lookups
        return [plan for plan in lookups if not re.search(r"likes_pkey.*\n.*Cond:.*user_id", plan)]

    for count in (3, 30):
        snapshots = store.snapshot_many([SnapshotRequest(SHARD, 0, u, 0) for u in users[:count]])
        assert [snapshot.liked for snapshot in snapshots] == [False] + [True] * (count - 1)
    assert store.snapshot(SHARD, 0, "v1", 0).liked
    store.likers(0, 20, None, users)
    unlikes = tuple(Change(user, False, (1, n)) for n, user in enumerate(users, 1))
    assert store.commit(SHARD, 1, 1, [ItemBatch(0, True, unlikes)]).changed == 29
    assert scans() == []

    with store.engine.connect() as connection:  # The negative control is a plain IN list.
        columns = likes_table.c
        connection.execute(
            select(likes_table).where(columns.activity_id == 0, columns.user_id.in_(users))
        )
    assert len(scans()) == 1


def growth_of_a_flush(store, statistics):
    """Return how many times more steps SQLite takes for a flush of ten times as many items."""
    with store.engine.begin() as connection:
        connection.execute(activities.insert(), [{"id": n} for n in range(3)])
        if statistics == "outdated":
            connection.exec_driver_sql("ANALYZE")
        connection.execute(activities.insert(), [{"id": n} for n in range(3, 5000)])
        if statistics == "current":
            connection.exec_driver_sql("ANALYZE")
    steps = []

    @event.listens_for(store.engine, "checkout")
    def count_steps(connection, *_):
        connection.set_progress_handler(lambda: steps.append(1), 10)

    def steps_for(items, fence):
        steps.clear()
        for number, liked in enumerate((True, False), fence):
            batches = [ItemBatch(n, True, (Change("a", liked, (1, number)),)) for n in range(items)]
            (done,) = store.commit_many([CommitRequest(SHARD, 1, number, batches)])
            assert done.changed == items
        return len(steps)

    small = steps_for(25, 1)
    assert small < 5000  # A scan of the table would take more.
    return steps_for(250, 3) / small


@pytest.mark.parametrize("store", ["sqlite"], indirect=True)
@pytest.mark.parametrize("statistics", ["none", "current", "outdated"])
def test_work_of_a_sqlite_flush_is_proportional_to_its_items(store, statistics):
    assert growth_of_a_flush(store, statistics) < 12


@pytest.mark.parametrize("store", ["sqlite"], indirect=True)
def test_control_a_direct_join_with_the_json_takes_quadratic_work(store, monkeypatch):
    ids = sqlite._fields(1).correlate(None)
    direct = activities.update().where(
        activities.c.id == sqlite._field(0), activities.c.id.in_(ids)
    )
    statement = direct.values(like_count=activities.c.like_count + sqlite._field(1))
    monkeypatch.setattr(sqlite, "_count_update", lambda _: statement)
    assert growth_of_a_flush(store, "none") > 24


def test_control_an_unindexed_query_is_reported_as_a_scan(store):
    plans = record_plans(store.engine)
    with store.engine.connect() as connection:
        connection.execute(select(likes_table).where(likes_table.c.liked_at.is_(None)))
    assert SCAN.search(plans[0][1])


@pytest.mark.parametrize("count_is_wrong", [False, True])
def test_batched_snapshots_equal_single_snapshots(store, count_is_wrong):
    for item, likers in enumerate((0, 1, 3, 50), 1):
        add_item(store.engine, item, *(f"u{n}" for n in range(likers)))
    if count_is_wrong:
        with store.engine.begin() as connection:
            connection.execute(activities.update().values(like_count=0))
    requests = [
        SnapshotRequest(SHARD, item, user, full_max)
        for item in range(1, 6)
        for user in (None, "u0", "other")
        for full_max in (3, 0)
    ]
    batched = store.snapshot_many(requests)
    assert batched == [store.snapshot(*request) for request in requests]
    store._reads.postgres_snapshots = (
        None  # PostgreSQL's statement must agree with the portable ones.
    )
    assert batched == [store.snapshot(*request) for request in requests]


@pytest.mark.parametrize("user", ['a"\\b', "007", "[1]", "null", "\U0001fae9", "a\nb", "a\0b"])
def test_sqlite_stores_user_ids_exactly(engine, user):
    store = SqlLikes(engine, **TABLES)
    store.raise_epoch(SHARD, store.epoch(SHARD), 1)
    for fence, liked in enumerate((True, True, False), 1):
        store.commit(SHARD, 1, fence, [ItemBatch(1, True, (Change(user, liked, (1, fence)),))])
        assert rows_of(engine, 1) == ({user} if liked else set())


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
def test_postgres_keeps_one_plan_for_short_arrays(store):
    populate(store.engine)
    for item in range(LIKES // 4, LIKES // 4 + 20):
        store.snapshot(SHARD, item, "u5", 100)
        store.statuses(StatusRequest([SHARD], [item], [(item, "u5")], None))
    query = "SELECT generic_plans FROM pg_prepared_statements WHERE statement ~ 'unnest'"
    with store.engine.connect() as connection:
        reuses = connection.exec_driver_sql(query).scalars().all()
    assert len(reuses) == 2
    assert all(reuses)
