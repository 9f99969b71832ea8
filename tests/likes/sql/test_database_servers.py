"""Likes on PostgreSQL and MariaDB under concurrency and failures."""

from __future__ import annotations

import contextlib
import itertools
import random
import secrets
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy import (
    Column,
    Connection,
    DateTime,
    Engine,
    ForeignKey,
    Integer,
    MetaData,
    SmallInteger,
    String,
    Table,
    UniqueConstraint,
    create_engine,
    delete,
    event,
    func,
    insert,
    select,
    text,
    update,
)
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from fencepost import AsyncClient, Client
from fencepost._core import sql_limits
from fencepost.errors import OutcomeUnknown, Refused, Unavailable
from fencepost.likes import AsyncSqlLikes, LikeOptions, SqlLikes
from fencepost.likes.protocol.flush import flush_items
from fencepost.likes.sql.writing.removals import remove_item
from fencepost.likes.store import Change, CommitRequest, Committed, ItemBatch, ShardId, Snapshot
from fencepost.sql import dialects, transactions
from fencepost.sql.transactions import transact
from support.forks import in_child
from support.programs.likes_worker import KINDS, NAME, OPTIONS, flushing
from support.require import require
from support.servers.databases import async_url, wait_for_lock
from support.servers.mariadb import MariaDbProcess, has_mariadb
from support.servers.postgres import CommitCutter, PostgresProcess, has_postgres
from support.until import until_sync
from support.worlds.likes import (
    TABLES,
    Lab,
    LabMaker,
    activities,
    add_item,
    count_of,
    drifted,
    likes_table,
    metadata,
    rows_of,
)

if TYPE_CHECKING:
    from fencepost.likes import Likes

SHARD = ShardId("likes:x", 0, 1)
on_both = pytest.mark.parametrize("database_url", ["postgres", "mariadb"], indirect=True)


@pytest.fixture
def database_url(request):
    """PostgreSQL, unless the test is marked ``on_both``."""
    return request.getfixturevalue(f"{getattr(request, 'param', 'postgres')}_url")


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    """The application's tables and fencepost's, in a database of this test."""
    engine = prepared(database_url)
    yield engine
    engine.dispose()


def prepared(url: str, **options: Any) -> Engine:
    engine = create_engine(url, **options)
    metadata.create_all(engine)
    SqlLikes(engine, **TABLES).create_tables()
    return engine


@pytest.fixture
def lab(make_lab: LabMaker, engine: Engine) -> Lab:
    """One open shard on the database."""
    return make_lab(engine=engine)


def batch(item: int, *changes: tuple[str, bool, int], whole: bool = True) -> ItemBatch:
    return ItemBatch(
        item, whole, tuple(Change(user, liked, (1, seq)) for user, liked, seq in changes)
    )


def opened(engine: Engine) -> SqlLikes:
    """Return a store whose only shard is at epoch 1."""
    store = SqlLikes(engine, **TABLES)
    store.epoch(SHARD)
    assert store.raise_epoch(SHARD, 0, 1)
    return store


# -- the statements


@on_both
def test_flush_writes_rows_and_count(lab: Lab) -> None:
    item = lab.item("u1", "u2")
    lab.like(item, "u3")
    lab.unlike(item, "u1")
    lab.like(item, "u4")
    lab.unlike(item, "u4")
    report = lab.flush_now(item)
    assert (report.entries, report.changed) == (3, 2)
    lab.assert_likers(item, {"u2", "u3"}, {"u1", "u4"})


def test_many_items_go_in_one_transaction_each_with_its_own_delta(lab: Lab) -> None:
    items = [lab.item("a", "b"), lab.item(), lab.item("c")]
    for item in items:
        lab.like(item, "z")
    lab.unlike(items[0], "a")
    lab.unlike(items[2], "c")
    commits: list[Connection] = []
    event.listen(lab.engine, "commit", commits.append)
    lab.do(lab.flush(*items))
    assert len(commits) == 1
    for item, likers in zip(items, ({"b", "z"}, {"z"}, {"z"}), strict=True):
        lab.assert_likers(item, likers)


@on_both
def test_batch_changes_limits_a_transaction(make_lab: LabMaker, engine: Engine) -> None:
    lab = make_lab(engine=engine, batch_changes=4)
    items = [lab.item(), lab.item(), lab.item()]
    for item in items:
        for number in range(3):
            lab.like(item, f"u{number}")
    reports = [lab.do(lab.flush(*items)).entries for _ in range(4)]
    assert reports == [4, 4, 1, 0]
    for item in items:
        lab.assert_likers(item, {"u0", "u1", "u2"})


def test_repeating_a_committed_batch_changes_nothing(engine: Engine) -> None:
    store = opened(engine)
    add_item(engine, 1, "old")
    batches = [batch(1, ("new", True, 5), ("old", False, 6))]
    assert store.commit(SHARD, 1, 10, batches) == Committed("", 2)
    assert store.commit(SHARD, 1, 10, batches) == Committed("", 0, 2)  # the reply had been lost
    assert store.commit(SHARD, 1, 9, batches).refused == "fence"
    assert store.commit(SHARD, 2, 11, batches).refused == "epoch"
    assert (rows_of(engine, 1), count_of(engine, 1)) == ({"new"}, 1)


def test_missing_item_is_reported_and_the_rest_is_committed(engine: Engine) -> None:
    store = opened(engine)
    add_item(engine, 1)
    done = store.commit(SHARD, 1, 1, [batch(99, ("u", True, 1)), batch(1, ("u", True, 2))])
    assert (done.orphans, done.changed) == ((99,), 1)


# -- writers outside fencepost


def outside(engine: Engine, item: int, user: str, during: Callable[[], Any]) -> Any:
    """Run ``during`` while another transaction inserts a like, which commits once ``during`` waits."""
    with ThreadPoolExecutor(1) as pool:
        with engine.begin() as connection:
            connection.execute(insert(likes_table).values(activity_id=item, user_id=user))
            running = pool.submit(during)
            wait_for_lock(engine, running)
        return running.result()


@on_both
def test_concurrently_inserted_row_does_not_change_the_count(engine: Engine) -> None:
    store = opened(engine)
    add_item(engine, 1)
    changes = [batch(1, ("both", True, 1), ("ours", True, 2))]
    done = outside(engine, 1, "both", lambda: store.commit(SHARD, 1, 1, changes))
    assert done.changed == 1
    assert rows_of(engine, 1) == {"both", "ours"}
    assert count_of(engine, 1) == 1, "the other writer must count its own row"


def test_control_read_then_write_hits_a_duplicate_key(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = opened(engine)
    add_item(engine, 1)
    monkeypatch.setattr(store._flush, "single_statement", None)
    monkeypatch.setattr(store._flush, "_postgres", None)
    changes = [batch(1, ("both", True, 1), ("ours", True, 2))]
    seen: list[BaseException] = []
    event.listen(engine, "handle_error", lambda context: seen.append(context.sqlalchemy_exception))
    outside(engine, 1, "both", lambda: store.commit(SHARD, 1, 1, changes))
    assert any(isinstance(error, IntegrityError) for error in seen)


defaults_metadata = MetaData()
defaults_items = Table(
    "things",
    defaults_metadata,
    Column("id", Integer, primary_key=True),
    Column("like_count", Integer, nullable=False, default=0),
    Column("updated_at", String(40), onupdate=lambda: "just now"),
)
defaults_likes = Table(
    "thing_likes",
    defaults_metadata,
    Column("id", String(32), primary_key=True, default=lambda: secrets.token_hex(16)),
    Column("activity_id", ForeignKey(defaults_items.c.id), nullable=False),
    Column("user_id", String(64), nullable=False),
    Column("liked_at", DateTime),
    Column("source", String(10), nullable=False, default="web"),
    UniqueConstraint("activity_id", "user_id"),
)


@pytest.fixture
def defaults_store(postgres_url: str) -> Iterator[SqlLikes]:
    """A store at epoch 1 on tables with Python-side defaults and one item."""
    engine = create_engine(postgres_url, connect_args={"options": "-c timezone=Asia/Tokyo"})
    defaults_metadata.create_all(engine)
    store = SqlLikes(
        engine,
        item=defaults_items.c.id,
        count=defaults_items.c.like_count,
        likes=defaults_likes,
        preserve_onupdate=False,
    )
    store.create_tables()
    store.epoch(SHARD)
    store.raise_epoch(SHARD, 0, 1)
    with engine.begin() as connection:
        connection.execute(insert(defaults_items).values(id=1))
    yield store
    engine.dispose()


def test_python_side_defaults_are_applied(defaults_store: SqlLikes) -> None:
    done = defaults_store.commit(SHARD, 1, 1, [batch(1, ("a", True, 1), ("b", True, 2))])
    assert (done.changed, done.poison) == (2, ())
    assert defaults_store.commit(SHARD, 1, 2, [batch(1, ("a", False, 3))]).changed == 1
    with defaults_store.engine.connect() as connection:
        assert connection.execute(select(defaults_items)).all() == [(1, 1, "just now")]
        ((_, _, user, at, source),) = connection.execute(select(defaults_likes)).all()
    assert (user, source) == ("b", "web")
    assert abs(datetime.now(UTC).replace(tzinfo=None) - at) < timedelta(hours=1)


@pytest.mark.parametrize("liked", [True, False])
def test_concurrent_writer_is_not_counted_twice_with_python_side_defaults(
    defaults_store: SqlLikes, liked: bool
) -> None:
    """Another transaction makes the same change as the flush."""
    before = defaults_store.commit(SHARD, 1, 1, [batch(1, ("both", not liked, 1))]).changed
    changes = [batch(1, ("both", liked, 2), ("ours", True, 3))]
    with ThreadPoolExecutor(1) as pool:
        with defaults_store.engine.begin() as other:
            if liked:
                other.execute(insert(defaults_likes).values(activity_id=1, user_id="both"))
            else:
                other.execute(delete(defaults_likes))
            running = pool.submit(defaults_store.commit, SHARD, 1, 2, changes)
            wait_for_lock(defaults_store.engine, running)
        assert running.result().changed == 1
    with defaults_store.engine.connect() as connection:
        assert set(connection.execute(select(defaults_likes.c.user_id)).scalars()) == (
            {"both", "ours"} if liked else {"ours"}
        )
        assert connection.execute(select(defaults_items.c.like_count)).scalar() == before + 1


class Base(DeclarativeBase):
    pass


class Song(Base):
    __tablename__ = "songs"
    number: Mapped[int] = mapped_column("id", primary_key=True)
    hearts: Mapped[int] = mapped_column("like_count", default=0)


class SongLike(Base):
    __tablename__ = "song_likes"
    song: Mapped[int] = mapped_column("activity_id", primary_key=True)
    user: Mapped[str] = mapped_column("user_id", primary_key=True)
    message: Mapped[str | None]


def test_orm_classes_are_accepted_as_tables(postgres_url: str) -> None:
    engine = create_engine(postgres_url)
    Base.metadata.create_all(engine)
    store = SqlLikes(engine, item=Song.number, count=Song.hearts, likes=SongLike, liked_at=None)
    store.create_tables()
    store.epoch(SHARD)
    store.raise_epoch(SHARD, 0, 1)
    with engine.begin() as connection:
        connection.execute(insert(Song).values(number=1))
    assert store.commit(SHARD, 1, 1, [batch(1, ("a", True, 1))]).changed == 1
    assert store.snapshot(SHARD, 1, "a", 10) == Snapshot(1, 1, ("a",), True)
    engine.dispose()


def test_flush_follows_schema_translate_map(postgres_url: str, engine: Engine) -> None:
    with engine.begin() as connection:
        connection.execute(text("CREATE SCHEMA tenant"))
    tenant = prepared(postgres_url, execution_options={"schema_translate_map": {None: "tenant"}})
    for database in (engine, tenant):
        add_item(database, 1)
    stores = [opened(database) for database in (engine, tenant)]
    assert stores[1].commit(SHARD, 1, 1, [batch(1, ("u", True, 1))]).changed == 1
    assert (rows_of(tenant, 1), rows_of(engine, 1)) == ({"u"}, set())
    tenant.dispose()


# -- flushes that wait for a lock


def behind_another_flush(engine: Engine, store: SqlLikes) -> Committed:
    """Flush an unlike while the like is still uncommitted.

    The first flush also removes a like, so the count and the item's row stay unchanged.
    """
    add_item(engine, 1, "a", "z")
    with ThreadPoolExecutor(1) as pool:
        with engine.begin() as first:
            changes = [batch(1, ("u", True, 1), ("z", False, 2))]
            assert store._flush.commit(first, CommitRequest(SHARD, 1, 1, changes)).changed == 2
            second = [batch(1, ("u", False, 3), ("a", True, 4))]
            running = pool.submit(store.commit, SHARD, 1, 2, second)
            wait_for_lock(engine, running)
        return running.result()


@on_both
def test_flush_sees_the_rows_of_the_flush_that_blocked_it(engine: Engine) -> None:
    done = behind_another_flush(engine, opened(engine))
    assert (done.changed, done.skipped) == (1, 0)
    assert rows_of(engine, 1) == {"a"}
    assert not drifted(engine)


def behind_a_writer(engine: Engine, store: SqlLikes) -> Committed:
    """Flush while an outside writer has an uncommitted like and count update."""
    add_item(engine, 1)
    with ThreadPoolExecutor(1) as pool:
        with engine.begin() as other:
            other.execute(update(activities).values(like_count=1))
            other.execute(insert(likes_table).values(activity_id=1, user_id="x"))
            running = pool.submit(
                store.commit, SHARD, 1, 1, [batch(1, ("x", False, 1), ("u", True, 2))]
            )
            wait_for_lock(engine, running)
        return running.result()


@on_both
def test_flush_sees_the_rows_of_the_writer_that_blocked_it(engine: Engine) -> None:
    assert behind_a_writer(engine, opened(engine)).changed == 2
    assert rows_of(engine, 1) == {"u"}
    assert not drifted(engine)


@on_both
def test_a_flush_that_waited_for_a_deletion_writes_nothing(engine: Engine) -> None:
    store = opened(engine)
    add_item(engine, 1, "a")
    add_item(engine, 2)
    with ThreadPoolExecutor(1) as pool:
        with engine.begin() as other:
            assert remove_item(other, store._tables, 1) == 1
            changes = [batch(1, ("u", True, 1)), batch(2, ("u", True, 2))]
            running = pool.submit(store.commit, SHARD, 1, 1, changes)
            wait_for_lock(engine, running)
        done = running.result()
    assert (done.orphans, done.changed) == ((1,), 1)
    assert rows_of(engine, 1) == set()
    assert rows_of(engine, 2) == {"u"}


def during_the_snapshot(engine: Engine, store: SqlLikes) -> tuple[int, int]:
    """Return a snapshot's count and number of likers when a like commits between its queries."""

    def between(*seen: Any) -> None:
        if "like_count" in seen[2] and not done:
            done.append(True)

    def after(*seen: Any) -> None:
        if done == [True]:
            done.append(False)
            with engine.begin() as connection:
                connection.execute(insert(likes_table).values(activity_id=1, user_id="late"))
                connection.execute(update(activities).values(like_count=2))

    done: list[bool] = []
    event.listen(engine, "before_cursor_execute", between)
    event.listen(engine, "after_cursor_execute", after)
    snapshot = store.snapshot(SHARD, 1, "u", 10)
    assert snapshot.count is not None
    assert snapshot.likers is not None
    return snapshot.count, len(snapshot.likers)


@on_both
@pytest.mark.parametrize("portable", [False, True])
def test_snapshot_is_consistent(engine: Engine, portable: bool) -> None:
    add_item(engine, 1, "u")
    store = opened(engine)
    if portable:
        store._reads.postgres_snapshots = None
    assert during_the_snapshot(engine, store) == (1, 1)


@on_both
def test_control_separate_reads_disagree(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    add_item(engine, 1, "u")
    store = opened(engine)
    store._reads.postgres_snapshots = None
    begin = dialects.begin
    monkeypatch.setattr(dialects, "begin", lambda connection, write: begin(connection, write=True))
    assert during_the_snapshot(engine, store) == (1, 2)


# -- database errors


@pytest.fixture
def impatient(
    postgres_url: str, engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Engine]:
    """An engine whose sessions check for deadlocks first and so become the victims."""
    monkeypatch.setattr(dialects, "LOCK_WAIT", "60s")
    impatient = create_engine(postgres_url, connect_args={"options": "-c deadlock_timeout=10ms"})
    yield impatient
    impatient.dispose()


def provoke_a_deadlock(engine: Engine, victim: SqlLikes) -> Committed:
    """Lock items 3 and 1 while a flush locks them in the opposite order.

    PostgreSQL checks once per wait, so the flush must be the last to block. A third session
    stops it at item 2 until the other session waits for item 1.
    """

    def lock(connection: Any, item: int) -> None:
        connection.execute(select(activities.c.id).where(activities.c.id == item).with_for_update())

    def lock_item_1() -> None:
        try:
            lock(other, 1)
        finally:
            other.rollback()

    changes = [batch(3, ("u", True, 1)), batch(2, ("u", True, 2)), batch(1, ("u", True, 3))]
    with engine.connect() as other, ThreadPoolExecutor(2) as pool:
        other.execute(text("SET deadlock_timeout = '60s'"))
        blockers = select(func.pg_blocking_pids(other.scalar(select(func.pg_backend_pid()))))
        lock(other, 3)
        with engine.begin() as third:
            lock(third, 2)
            flush = pool.submit(victim.commit, SHARD, 1, 1, changes)
            wait_for_lock(engine, flush)
            locking = pool.submit(lock_item_1)
            until_sync(lambda: third.scalar(blockers), "the other session waits", interval=0.01)
        locking.result()
        return flush.result()


def test_the_victim_of_a_deadlock_tries_again(engine: Engine, impatient: Engine) -> None:
    opened(engine)
    for item in (1, 2, 3):
        add_item(engine, item)
    assert provoke_a_deadlock(engine, SqlLikes(impatient, **TABLES)).changed == 3
    assert not drifted(engine)


def test_control_without_retries_a_deadlock_is_unavailable(
    engine: Engine, impatient: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transactions, "_TRIES", 1)
    monkeypatch.setattr(
        "fencepost.likes.sql.writing.commits._may_concern_a_change", lambda _: False
    )
    opened(engine)
    for item in (1, 2, 3):
        add_item(engine, item)
    with pytest.raises(Unavailable, match="deadlock"):
        provoke_a_deadlock(engine, SqlLikes(impatient, **TABLES))
    assert rows_of(engine, 1) == rows_of(engine, 2) == rows_of(engine, 3) == set()


def test_serialization_failure_is_retried(engine: Engine) -> None:
    add_item(engine, 1)
    tries: list[int] = []

    def work(connection: Connection) -> None:
        count = connection.execute(select(activities.c.like_count)).scalar_one()
        if not tries:
            with engine.begin() as other:
                other.execute(update(activities).values(like_count=10))
        tries.append(count)
        connection.execute(update(activities).values(like_count=count + 1))

    transact(engine, work, write=False)  # Use REPEATABLE READ to provoke the failure.
    assert tries == [0, 10]
    assert count_of(engine, 1) == 11


def test_statement_timeout_applies_nothing(
    postgres_url: str, engine: Engine, make_lab: LabMaker
) -> None:
    limited = create_engine(postgres_url, connect_args={"options": "-c statement_timeout=100ms"})
    lab = make_lab(engine=engine)
    # Only the blocked flush gets the timeout, because any statement can exceed it on a busy machine.
    shard = replace(lab.own(), store=SqlLikes(limited, **TABLES))
    item = lab.item()
    lab.like(item, "u")
    with engine.begin() as other:
        other.execute(select(activities.c.id).with_for_update())
        with pytest.raises(Unavailable, match="statement timeout"):
            lab.do(lambda io: flush_items(io, shard, [str(item)]))
    assert set(lab.journal(item)) == {"uu"}
    lab.assert_likers(item, {"u"})
    limited.dispose()


@pytest.mark.parametrize(
    ("options", "message"),
    [("-c default_transaction_read_only=on", "read-only"), ("-c role=pg_monitor", "permission")],
)
def test_read_only_database_is_unavailable(
    postgres_url: str, engine: Engine, options: str, message: str
) -> None:
    """A replica's URL, or a user without rights."""
    opened(engine)
    add_item(engine, 1)
    reader = create_engine(postgres_url, connect_args={"options": options})
    store = SqlLikes(reader, **TABLES)
    with pytest.raises(Unavailable, match=message):
        store.commit(SHARD, 1, 1, [batch(1, ("u", True, 1))])
    with pytest.raises(Unavailable, match=message):
        store.raise_epoch(SHARD, 1, 2)
    reader.dispose()


def test_a_connection_that_died_idle_is_replaced(engine: Engine, postgres: PostgresProcess) -> None:
    store = opened(engine)
    add_item(engine, 1)
    killed = kill_sessions(postgres, engine)
    assert killed > 0
    assert store.commit(SHARD, 1, 1, [batch(1, ("u", True, 1))]).changed == 1


def kill_sessions(postgres: PostgresProcess, engine: Engine) -> int:
    name = engine.url.database
    return len(
        postgres.execute(
            f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{name}'"
        )
    )


def test_a_session_killed_before_its_commit_is_tried_again(engine: Engine) -> None:
    add_item(engine, 1)
    tries: list[int] = []

    def work(connection: Connection) -> None:
        connection.execute(update(activities).values(like_count=activities.c.like_count + 1))
        tries.append(1)
        if len(tries) == 1:
            connection.execute(text("SELECT pg_terminate_backend(pg_backend_pid())"))

    transact(engine, work, write=True)
    assert (len(tries), count_of(engine, 1)) == (2, 1)


@pytest.mark.parametrize(("when", "applied"), [("before", 0), ("after", 1)])
def test_lost_commit_reply_is_an_unknown_outcome(
    when: Any, applied: int, postgres: PostgresProcess, postgres_url: str, engine: Engine
) -> None:
    add_item(engine, 1)

    def work(connection: Connection) -> None:
        connection.execute(update(activities).values(like_count=activities.c.like_count + 1))

    with CommitCutter(postgres) as cutter:
        cut_off = create_engine(cutter.database(postgres_url))
        cutter.cut(when)
        with pytest.raises(OutcomeUnknown):
            transact(cut_off, work, write=True)
        cut_off.dispose()
    assert count_of(engine, 1) == applied


@pytest.mark.parametrize("when", ["before", "after"])
def test_a_flush_whose_connection_breaks_is_sent_again_and_not_doubled(
    when: Any, postgres: PostgresProcess, postgres_url: str, engine: Engine, make_lab: LabMaker
) -> None:
    with CommitCutter(postgres) as cutter:
        cut_off = create_engine(cutter.database(postgres_url))
        lab = make_lab(engine=cut_off)
        item = lab.item("a")
        lab.like(item, "u")
        lab.unlike(item, "a")
        before = cutter.commits
        cutter.cut(when)
        with sql_limits.AwaitedCommit(60):  # The proxy takes the statement for a commit.
            assert lab.flush_now(item).changed == (2 if when == "before" else 0)
        # A transaction finds out why the resent statement has changed nothing.
        assert cutter.commits == before + (2 if when == "before" else 3)
        lab.assert_likers(item, {"u"}, {"a"})
        cut_off.dispose()


@pytest.mark.parametrize("when", ["before", "after"])
def test_flush_without_any_reply_is_unknown_and_applied_once(
    when: Any, postgres: PostgresProcess, postgres_url: str, engine: Engine, make_lab: LabMaker
) -> None:
    with CommitCutter(postgres) as cutter:
        cut_off = create_engine(cutter.database(postgres_url))
        lab = make_lab(engine=cut_off)
        item = lab.item("a")
        lab.like(item, "u")
        lab.unlike(item, "a")
        for _ in range(transactions._TRIES + 1):  # The last one is the isolating transaction.
            cutter.cut(when)
        with pytest.raises(OutcomeUnknown) as raised:
            lab.flush_now(item)
        assert "nothing was applied" not in str(raised.value)
        assert set(lab.journal(item)) == {"uu", "ua"}, "nothing left the journal"
        lab.assert_likers(item, {"u"}, {"a"})
        cut_off.dispose()


def test_deferred_constraint_failure_is_not_an_unknown_outcome(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.execute(
            text("CREATE TABLE strict (id int REFERENCES activities DEFERRABLE INITIALLY DEFERRED)")
        )

    def work(connection: Connection) -> None:
        connection.execute(text("INSERT INTO strict VALUES (404)"))

    with pytest.raises(IntegrityError):
        transact(engine, work, write=True)


# -- many processes


class Traffic:
    """Threads that like and unlike at random, and the last acknowledged state of each pair."""

    def __init__(self, likes: Likes, items: int, users: int, seed: int) -> None:
        self.likes = likes
        self.items = range(1, items + 1)
        self.users = [f"u{number}" for number in range(users)]
        self.acknowledged: dict[tuple[int, str], bool] = {}
        self._seed = seed

    def run(self, changes: int, threads: int = 4) -> None:
        """Give each thread its own users, so that the final state of each pair is known."""
        with ThreadPoolExecutor(threads) as pool:
            for done in [pool.submit(self._work, n, threads, changes) for n in range(threads)]:
                done.result()

    def _work(self, number: int, threads: int, changes: int) -> None:
        rng = random.Random(f"{self._seed} {number}")
        own_users = self.users[number::threads]
        for _ in range(changes // threads):
            item, user, liked = rng.choice(self.items), rng.choice(own_users), rng.random() < 0.6
            self.likes.set(item, user, liked=liked)
            self.acknowledged[item, user] = liked

    def assert_consistent(self, engine: Engine) -> None:
        """Drain the journal and check rows, counts and cache against the acknowledged states."""
        for _ in range(5):
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                if self.likes.drain(30.0) == 0:
                    break
        assert self.likes.backlog().items == 0
        assert not drifted(engine)
        for item in self.items:
            likers = {
                user
                for (liked_item, user), liked in self.acknowledged.items()
                if liked_item == item and liked
            }
            assert rows_of(engine, item) == likers
            assert self.likes.status(item).count == len(likers)
            for user in likers:
                assert self.likes.status(item, user).liked


@pytest.fixture
def traffic(server_url: str, namespace: str, engine: Engine) -> Iterator[Traffic]:
    with Client.from_url(server_url, namespace=namespace) as client:
        likes = client.likes(NAME, store=SqlLikes(engine, **TABLES), options=OPTIONS)
        for item in range(1, 9):
            add_item(engine, item)
        yield Traffic(likes, 8, 24, seed=1)


@on_both
@pytest.mark.parametrize("kind", KINDS)
def test_flushers_in_several_processes_keep_counts_exact(
    kind, traffic: Traffic, server_url: str, namespace: str, database_url: str, engine: Engine
) -> None:
    with flushing(server_url, namespace, database_url, processes=2, kind=kind):
        traffic.run(800)
    traffic.assert_consistent(engine)


@pytest.mark.parametrize("kind", KINDS)
def test_killed_sessions_neither_lose_nor_duplicate_likes(
    kind,
    traffic: Traffic,
    server_url: str,
    namespace: str,
    postgres: PostgresProcess,
    postgres_url: str,
    engine: Engine,
) -> None:
    stop = threading.Event()
    killed: list[Any] = []

    def kill() -> None:
        rng = random.Random(2)
        while not stop.is_set():
            sessions = postgres.execute(
                f"SELECT pid FROM pg_stat_activity WHERE datname = '{engine.url.database}' "
                "AND xact_start IS NOT NULL"  # in the middle of a transaction
            )
            if sessions:
                (victim,) = rng.choice(sessions)
                killed.extend(postgres.execute(f"SELECT pg_terminate_backend({victim})"))

    with flushing(server_url, namespace, postgres_url, processes=2, kind=kind):
        # Load the items first, so that only flushes are interrupted.
        for item in traffic.items:
            traffic.likes.preload([item])
        with ThreadPoolExecutor(1) as pool:
            killing = pool.submit(kill)
            try:
                while len(killed) < 10 and not killing.done():
                    traffic.run(200)
            finally:
                stop.set()
            killing.result()
    traffic.assert_consistent(engine)


def test_committed_likes_survive_killed_sessions(
    server_url: str, namespace: str, postgres: PostgresProcess, engine: Engine
) -> None:
    stop = threading.Event()
    killed: list[Any] = []

    def kill() -> None:
        while not stop.is_set() and len(killed) < 6:  # Stop eventually, so that some succeed.
            killed.extend(
                postgres.execute(
                    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
                    f"WHERE datname = '{engine.url.database}' AND xact_start IS NOT NULL "
                    "ORDER BY random() LIMIT 1"
                )
            )

    with Client.from_url(server_url, namespace=namespace) as client:
        add_item(engine, 1)
        options = LikeOptions(shards=1, flush_delay=3600)
        likes = client.likes("x", store=SqlLikes(engine, **TABLES), options=options)
        likes.preload([1])
        acknowledged: list[str] = []
        unknown: list[str] = []

        def caller(number: int) -> None:
            for index in itertools.count():
                if index >= 12 and (killed or killing.done()):
                    return
                user = f"u{number}-{index}"
                try:
                    likes.like(1, user, durability="committed")
                except OutcomeUnknown:
                    unknown.append(user)
                else:
                    acknowledged.append(user)

        with ThreadPoolExecutor(9) as pool:
            killing = pool.submit(kill)
            try:
                list(pool.map(caller, range(8)))
            finally:
                stop.set()
            killing.result()
        assert killed
        assert acknowledged
        assert set(acknowledged) <= rows_of(engine, 1), "an acknowledged like is not in SQL"
        for _ in range(5):
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                if likes.drain(30.0) == 0:
                    break
        assert rows_of(engine, 1) == {*acknowledged, *unknown}
        assert not drifted(engine)


@pytest.mark.parametrize(
    ("name", "installed", "process"),
    [("postgres", has_postgres, PostgresProcess), ("mariadb", has_mariadb, MariaDbProcess)],
)
@pytest.mark.parametrize("kind", KINDS)
def test_flushing_resumes_after_a_database_crash(
    kind, server_url, namespace, name, installed, process
):
    require(name, installed())
    with process() as database, Client.from_url(server_url, namespace=namespace) as client:
        url = database.create_database()
        engine = prepared(url)
        likes = client.likes(NAME, store=SqlLikes(engine, **TABLES), options=OPTIONS)
        for item in range(1, 9):
            add_item(engine, item)
        traffic = Traffic(likes, 8, 24, seed=3)
        for item in traffic.items:
            likes.preload([item])
        with flushing(server_url, namespace, url, processes=2, kind=kind):
            for _ in range(2):
                traffic.run(200)
                database.kill()
                traffic.run(200)  # Likes succeed while the database is down.
                database.start()
            traffic.assert_consistent(engine)
        engine.dispose()


# -- column limits


strict = MetaData()
strict_items = Table(
    "things",
    strict,
    Column("id", SmallInteger, primary_key=True),
    Column("like_count", Integer, nullable=False, server_default="0"),
)
strict_likes = Table(
    "things_likes",
    strict,
    Column("activity_id", ForeignKey(strict_items.c.id), primary_key=True),
    Column("user_id", String(8), primary_key=True),
    Column("liked_at", DateTime),  # without a zone
)


def test_ids_that_do_not_fit_the_column_are_rejected(postgres_url: str) -> None:
    engine = create_engine(postgres_url)
    store = SqlLikes(
        engine, item=strict_items.c.id, count=strict_items.c.like_count, likes=strict_likes
    )
    for item in (2**15, -(2**15) - 1, "1", True, 1.0):
        with pytest.raises(Refused):
            store.item_key(item)
    for user in ("", "123456789", "a\0b", 1):
        with pytest.raises(Refused):
            store.user_key(user)
    assert store.item_id(store.item_key(-(2**15))) == -(2**15)
    assert store.user_id(store.user_key("ä:{#%} ~")) == "ä:{#%} ~"
    engine.dispose()


def test_naive_timestamps_are_utc_in_any_session_zone(postgres_url: str) -> None:
    engine = create_engine(postgres_url, connect_args={"options": "-c timezone=Asia/Tokyo"})
    strict.create_all(engine)
    store = SqlLikes(
        engine, item=strict_items.c.id, count=strict_items.c.like_count, likes=strict_likes
    )
    store.create_tables()
    store.epoch(SHARD)
    store.raise_epoch(SHARD, 0, 1)
    with engine.begin() as connection:
        connection.execute(insert(strict_items).values(id=1))
    store.commit(SHARD, 1, 1, [batch(1, ("u", True, 1))])
    age = func.timezone("UTC", func.now()) - strict_likes.c.liked_at
    with engine.connect() as connection:
        seconds = connection.execute(select(func.extract("epoch", age))).scalar_one()
    assert abs(seconds) < 3600
    engine.dispose()


# -- async


@pytest.mark.anyio
@on_both
async def test_async_client_and_engine(
    server_url: str, namespace: str, database_url: str, engine: Engine
) -> None:
    asynchronous = create_async_engine(async_url(database_url))
    add_item(engine, 1, "a")
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        store = AsyncSqlLikes(asynchronous, **TABLES)
        likes = client.likes("n", store=store, options=LikeOptions(shards=2))
        assert (await likes.like(1, "b")).count == 2
        await likes.unlike(1, "a")
        assert await likes.drain() == 0
        assert (await likes.status(1, "a")).count == 1
    await asynchronous.dispose()
    assert (rows_of(engine, 1), count_of(engine, 1)) == ({"b"}, 1)


def test_a_forked_child_has_connections_of_its_own(engine: Engine) -> None:
    """A server that loads the application and then forks, as gunicorn does with --preload."""
    backend = select(func.pg_backend_pid())

    def pid() -> bytes:
        with engine.connect() as connection:
            return str(connection.execute(backend).scalar()).encode()

    transact(engine, lambda connection: connection.execute(backend), write=False)
    parent_pid = pid()
    child_pid = in_child(pid)
    assert child_pid.isdigit(), child_pid
    assert child_pid != parent_pid
    assert pid() == parent_pid
