"""Guards and the write-behind gate where databases differ: collation, isolation and row counts."""

import contextlib
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session, mapped_column

from fencepost import FenceRefused, Refused, Superseded
from fencepost.journal.protocol import ShardId
from fencepost.sql import dialects, guards
from fencepost.sql.gate import AsyncSqlGate, SqlGate
from support.servers.databases import async_url

NOW = 1_800_000_000_000_000
SIMILAR = ["ann", "Ann", "ann ", "änn", "\U0001f600", "\U0001f601"]
only_mariadb = pytest.mark.parametrize("database_url", ["mariadb"], indirect=True)


def lease(number, token="holder"):
    return SimpleNamespace(fence=NOW + number, token=token)


def batch(fence, keys, version=1, shard=0):
    entries = [SimpleNamespace(key=key, version=version) for key in keys]
    return SimpleNamespace(scope=f"cache/{shard}", epoch=1, fence=fence, entries=entries)


@pytest.fixture
def gate(engine):
    guards.create_tables(engine)
    gate = SqlGate(engine)
    gate.create_tables()
    for shard in range(4):
        gate.raise_epoch(ShardId("cache", shard, 4), 0, 1)
    return gate


def test_similar_keys_stay_distinct(engine, gate):
    with engine.begin() as connection:
        for index, key in enumerate(SIMILAR):
            assert guards.once(connection, key)
            guards.pass_gate(connection, key, lease(-index))
            assert len(gate.admit(connection, batch(1, [key]))) == 1
        assert gate.admit(connection, batch(1, SIMILAR)) == []


def check_repeats(connection, gate):
    for _ in range(2):
        guards.pass_gate(connection, "report", lease(5))
        gate.admit(connection, batch(5, ["key"]))
    for stale in (lease(4), lease(5, "HOLDER")):
        with pytest.raises(FenceRefused):
            guards.pass_gate(connection, "report", stale)
    with pytest.raises(Superseded):
        gate.admit(connection, batch(4, ["key"]))
    guards.pass_gate(connection, "report", lease(6, "next"))
    assert [guards.once(connection, "paid").first for _ in range(2)] == [True, False]


async def test_only_the_same_holder_passes_again(database_url, gate):
    engine = create_async_engine(async_url(database_url))
    async with engine.begin() as connection:
        await connection.run_sync(check_repeats, AsyncSqlGate(engine))
    await engine.dispose()


@only_mariadb
def test_guards_work_when_the_driver_counts_only_changed_rows(database_url, gate):
    engine = sa.create_engine(database_url, connect_args={"client_flag": 0})
    with engine.begin() as connection:
        check_repeats(connection, gate)
    engine.dispose()


@only_mariadb
@pytest.mark.parametrize("locking", [True, False], ids=["locking_reads", "negative_control"])
def test_old_snapshot_does_not_hide_newer_commits(engine, gate, monkeypatch, locking):
    if not locking:
        monkeypatch.setattr(
            dialects, "read_latest", lambda connection, query: connection.execute(query)
        )
    with engine.begin() as connection:
        guards.pass_gate(connection, "report", lease(1))
    with engine.begin() as old:
        old.execute(sa.select(guards.done))  # REPEATABLE READ takes its snapshot here.
        with engine.begin() as new:
            guards.pass_gate(new, "report", lease(2))
            guards.once(new, "paid")
            guards.keep_result(new, "paid", "receipt")
            gate.admit(new, batch(1, ["key"], version=9))
        assert (guards.once(old, "paid").result == "receipt") == locking
        assert (gate.admit(old, batch(2, ["key"], version=8)) == []) == locking
        with pytest.raises(FenceRefused) if locking else contextlib.nullcontext():
            guards.pass_gate(old, "report", lease(1))


@only_mariadb
def test_flushers_of_different_shards_do_not_deadlock(engine, gate):
    def flush(shard):
        saved = 0
        for fence in range(1, 41):
            keys = [f"{prefix}{number}" for prefix in "az" for number in (fence, 99 - fence)]
            with engine.begin() as connection:
                saved += len(gate.admit(connection, batch(fence, keys, shard=shard)))
        return saved

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(flush, range(4))) == [160] * 4


def test_large_results_and_expiry_of_idempotency_keys(engine, gate):
    with engine.begin() as connection:
        guards.once(connection, "paid")
        guards.keep_result(connection, "paid", "é" * 70_000)
        assert guards.once(connection, "paid").result == "é" * 70_000
        assert guards.forget_done(connection, datetime.now(UTC) - timedelta(minutes=10)) == 0
        assert guards.forget_done(connection, datetime.now(UTC) + timedelta(minutes=10)) == 1


def test_narrow_fence_columns_are_reported(engine, caplog):
    class Base(DeclarativeBase):
        pass

    class Invoice(Base):
        __tablename__ = "invoices"
        id = mapped_column(sa.Integer, primary_key=True)
        big = mapped_column(sa.BigInteger)
        variant = mapped_column(sa.BigInteger().with_variant(sa.Integer, "sqlite"))
        wide_decimal = mapped_column(sa.Numeric(20))
        integer = mapped_column(sa.Integer)
        small = mapped_column(sa.SmallInteger)
        short_decimal = mapped_column(sa.Numeric(10))
        single = mapped_column(sa.Float(24))

    def write(column, holder):
        statement = sa.update(Invoice).where(guards.fence_guard(column, holder))
        statement = statement.execution_options(synchronize_session="evaluate")
        return session.execute(statement.values(guards.fence_values(column, holder))).rowcount

    Base.metadata.create_all(engine)
    with Session(engine) as session:
        session.add(Invoice(id=1))
        for column in (Invoice.big, Invoice.variant, Invoice.wide_decimal):
            assert [write(column, lease(number)) for number in (2, 2, 1)] == [1, 1, 0]
        assert not caplog.records
        for column in (Invoice.integer, Invoice.small, Invoice.short_decimal, Invoice.single):
            if (
                engine.name == "sqlite"
            ):  # Its columns are wide enough whatever their type is called.
                assert [write(column, lease(number)) for number in (2, 1)] == [1, 0]
                assert f"invoices.{column.key}" in caplog.text
            else:
                with pytest.raises(Refused, match=rf"invoices\.{column.key}.*BIGINT"):
                    write(column, lease(1))


def guarded_write(connection, declared):
    table = sa.Table("ledger", sa.MetaData(), sa.Column("fence", declared))
    statement = table.update().where(guards.fence_guard(table.c.fence, lease(1)))
    return connection.execute(statement.values(fence=lease(1).fence)).rowcount


def create_ledger(engine, stored):
    with engine.begin() as connection:
        connection.exec_driver_sql("DROP TABLE IF EXISTS ledger")
        connection.exec_driver_sql(f"CREATE TABLE ledger (fence {stored})")
        connection.exec_driver_sql("INSERT INTO ledger VALUES (NULL)")


@only_mariadb
def test_bigint_column_may_be_declared_as_integer(engine):
    create_ledger(engine, "BIGINT")
    with engine.begin() as connection:
        assert guarded_write(connection, sa.Integer) == 1


async def test_narrow_column_declared_as_bigint_is_rejected_until_altered(engine, database_url):
    async_engine = create_async_engine(async_url(database_url))
    for stored in ("INTEGER", "BIGINT"):
        create_ledger(engine, stored)
        narrow = stored == "INTEGER" and engine.name != "sqlite"
        with pytest.raises(Refused, match="BIGINT") if narrow else contextlib.nullcontext():
            async with async_engine.begin() as connection:
                assert await connection.run_sync(guarded_write, sa.BigInteger) == 1
    await async_engine.dispose()
