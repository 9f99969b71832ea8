"""A cancelled transaction on SQLite rolls back and releases the write lock."""

import asyncio
import contextlib
import sqlite3
import time

import pytest
from sqlalchemy.dialects.sqlite import aiosqlite
from sqlalchemy.ext.asyncio import create_async_engine

from fencepost.sql import transactions


async def cancel_during_a_query(path):
    """Cancel a write while one of its queries runs. Return the error, which holds the cursor."""
    engine, loop = create_async_engine(f"sqlite+aiosqlite:///{path}"), asyncio.get_running_loop()

    def cancel():
        loop.call_soon_threadsafe(task.cancel)
        time.sleep(0.05)

    def work(connection):
        connection.connection.create_function("cancel", 0, cancel)
        connection.exec_driver_sql("INSERT INTO t VALUES (1), (2), (3)")
        connection.exec_driver_sql("SELECT CASE n WHEN 1 THEN cancel() END FROM t").all()

    task = asyncio.create_task(transactions.transact_async(engine, work, write=True))
    with pytest.raises(asyncio.CancelledError) as error:
        await task
    await engine.dispose()
    return error


@pytest.fixture
def other(tmp_path):
    with contextlib.closing(sqlite3.connect(tmp_path / "db", timeout=0)) as connection:
        connection.execute("CREATE TABLE t (n)")
        yield connection


async def test_cancelled_write_releases_the_lock(tmp_path, other, monkeypatch):
    monkeypatch.setattr(transactions, "_CANCEL_GRACE", 30)
    _error = await cancel_during_a_query(tmp_path / "db")
    other.execute("BEGIN IMMEDIATE")
    assert other.execute("SELECT n FROM t").fetchall() == []


@pytest.mark.skipif(
    hasattr(aiosqlite, "_close_interrupted_cursor"), reason="needs SQLAlchemy before 2.1.10"
)
async def test_control_interrupting_the_statement_keeps_the_lock(tmp_path, other, monkeypatch):
    def interruptible(connection, run, work):
        return connection.run_sync(run, work)

    monkeypatch.setattr(transactions, "_run_on_sqlite", interruptible)
    _error = await cancel_during_a_query(tmp_path / "db")
    with pytest.raises(sqlite3.OperationalError, match="locked"):
        other.execute("BEGIN IMMEDIATE")
