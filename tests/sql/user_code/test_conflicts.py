"""A flush does not commit without the write of a hook that has caught a lock timeout."""

import contextlib

import pytest
import sqlalchemy as sa

from fencepost import Unavailable
from fencepost.likes import SqlLikes
from fencepost.likes.sql.writing import row_locks
from fencepost.likes.store import Change, ItemBatch, ShardId
from fencepost.sql.user_code import conflicts
from support.worlds.likes import TABLES, activities, add_item, count_of, metadata, rows_of

SHARD = ShardId("likes:test", 0, 1)
CLAIM = SHARD, 1, 1, [ItemBatch(1, True, (Change("ann", True, (1, 1)),))]
AUTHOR = activities.c.id == 2
LOCK_AUTHOR = activities.select().where(AUTHOR).with_for_update()


@pytest.fixture(params=["postgres", "mariadb", "mysql"])
def engine(request, monkeypatch):
    monkeypatch.setattr(row_locks, "_SEARCH_TIME", 0.0)  # A blocked item gets no turn.
    engine = sa.create_engine(request.getfixturevalue(f"{request.param}_url"))
    metadata.create_all(engine)
    add_item(engine, 1)
    add_item(engine, 2)
    store = SqlLikes(engine, **TABLES)
    store.create_tables()
    store.raise_epoch(SHARD, store.epoch(SHARD), 1)
    yield engine
    engine.dispose()


def add_karma(connection, *_):
    with contextlib.suppress(sa.exc.DBAPIError), connection.begin_nested():
        connection.execute(activities.update().where(AUTHOR).values(like_count=7))


def flush_while_the_author_is_locked(engine, hook):
    with engine.begin() as other:
        other.execute(LOCK_AUTHOR)
        return SqlLikes(engine, **TABLES, on_flush=hook).commit_unlocked(*CLAIM)


def test_batch_is_blocked_although_its_hook_caught_the_timeout(engine):
    done = flush_while_the_author_is_locked(engine, add_karma)
    assert (done.locked, done.poison, rows_of(engine, 1)) == ((1,), (), set())
    assert SqlLikes(engine, **TABLES, on_flush=add_karma).commit_unlocked(*CLAIM).changed == 1
    assert count_of(engine, 2) == 7


@pytest.mark.parametrize("engine", ["postgres"], indirect=True)
def test_listener_that_replaces_errors_does_not_hide_the_timeout(engine):
    def replace_error(context):
        if context.statement.startswith(f"UPDATE {activities.name} SET like_count=%("):
            raise LookupError

    def hook(connection, *_):
        with contextlib.suppress(LookupError):
            add_karma(connection)

    sa.event.listen(engine, "handle_error", replace_error)
    assert flush_while_the_author_is_locked(engine, hook).locked == (1,)


def test_errors_are_seen_before_every_other_listener():
    listeners = list(sa.create_engine("sqlite://").dialect.dispatch.handle_error)
    assert listeners[0] is conflicts._on_error


@pytest.mark.parametrize("engine", ["postgres"], indirect=True)
def test_control_hook_loses_its_write_if_its_errors_go_unseen(engine, monkeypatch):
    monkeypatch.setattr(conflicts, "record", lambda *_: None)
    assert flush_while_the_author_is_locked(engine, add_karma).changed == 1
    assert count_of(engine, 2) == 0


def test_hook_may_skip_a_locked_row_with_nowait(engine):
    def try_lock(connection, *_):
        with contextlib.suppress(sa.exc.DBAPIError), connection.begin_nested():
            connection.execute(LOCK_AUTHOR.with_for_update(nowait=True))

    assert flush_while_the_author_is_locked(engine, try_lock).changed == 1


@pytest.mark.parametrize("engine", ["postgres"], indirect=True)
def test_transaction_is_repeated_although_its_hook_caught_a_lost_connection(engine):
    statements = ["SELECT 1", "SELECT pg_terminate_backend(pg_backend_pid())"]

    def hook(connection, *_):
        with contextlib.suppress(sa.exc.DBAPIError):
            connection.exec_driver_sql(statements.pop())

    SqlLikes(engine, **TABLES).commit(*CLAIM)
    assert SqlLikes(engine, **TABLES, on_flush=hook).remove_item(SHARD, 1) == 1
    assert statements == []


def test_hook_may_skip_a_locked_row_with_skip_locked(engine, monkeypatch):
    def hook(connection, *_):
        if connection.scalar(LOCK_AUTHOR.with_for_update(skip_locked=True)):
            add_karma(connection)

    if getattr(engine.dialect, "is_mariadb", False):  # It can skip only in the item's own turn.
        monkeypatch.setattr(row_locks, "_SEARCH_TIME", 60.0)
    done = flush_while_the_author_is_locked(engine, hook)
    assert (done.changed, done.poison, count_of(engine, 2)) == (1, (), 0)


@pytest.mark.parametrize("engine", ["postgres"], indirect=True)
def test_hook_that_catches_its_own_timeout_is_told_the_cure(engine, caplog):
    def hook(connection, *_):
        connection.exec_driver_sql("SET LOCAL lock_timeout = 1")
        add_karma(connection)

    assert flush_while_the_author_is_locked(engine, hook).locked == (1,)
    assert "NOWAIT or SKIP LOCKED" in caplog.text
    with engine.begin() as other:
        other.execute(LOCK_AUTHOR)
        with pytest.raises(Unavailable, match="NOWAIT or SKIP LOCKED"):
            SqlLikes(engine, **TABLES, on_flush=hook).commit(*CLAIM)


@pytest.mark.parametrize("engine", ["mariadb"], indirect=True)
def test_like_survives_a_caught_skip_locked_in_a_procedure(engine, monkeypatch):
    def hook(connection, *_):
        with contextlib.suppress(sa.exc.DBAPIError):
            connection.exec_driver_sql("CALL lock_author()")

    query = LOCK_AUTHOR.with_for_update(skip_locked=True)
    body = query.compile(engine, compile_kwargs={"literal_binds": True})
    with engine.begin() as connection:
        connection.exec_driver_sql(f"CREATE PROCEDURE lock_author() {body}")
    monkeypatch.setattr(row_locks, "_SEARCH_TIME", 60.0)
    done = flush_while_the_author_is_locked(engine, hook)
    assert (done.changed, count_of(engine, 1)) == (1, 1)
