"""Timeouts and flusher shutdown when the database hangs or the server is unreachable."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy import Connection, create_engine, select, text
from sqlalchemy.ext.asyncio import create_async_engine

from fencepost import AsyncClient, Client
from fencepost._core.backoff import Backoff
from fencepost._core.keys import shard_number
from fencepost.errors import Unavailable
from fencepost.journal.flushing import flusher
from fencepost.likes import AsyncSqlLikes, LikeOptions, SqlLikes
from fencepost.sql.transactions import transact_async
from support.servers.valkey import ServerProcess
from support.until import TIMEOUT, until_sync
from support.worlds.likes import NEVER, TABLES, add_item, metadata, rows_of

if TYPE_CHECKING:
    from pathlib import Path

    from sqlalchemy import Engine

OPTIONS = LikeOptions(shards=1, flush_delay=NEVER)


class Hanging(SqlLikes):
    """A store whose commits block until an event is set."""

    def __init__(self, engine: Engine) -> None:
        super().__init__(engine, **TABLES)
        self.unblocked = threading.Event()

    def commit(self, *batch: Any) -> Any:
        assert self.unblocked.wait(TIMEOUT)
        return super().commit(*batch)


class Unreachable(SqlLikes):
    """A store whose commits always fail."""

    def commit(self, *batch: Any) -> Any:
        raise Unavailable("the database is down for maintenance")


async def test_hung_database_does_not_block_shutdown(
    server_url: str, namespace: str, engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    store = Hanging(engine)
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        likes = client.likes("likes", store=store, options=OPTIONS)
        await likes.like(1, "ann")
        try:
            async with asyncio.timeout(TIMEOUT / 2):
                assert await likes.drain(0.05) == 1
                # A drain's own time limit must not fail the health checks of other processes.
                assert (await likes.backlog()).failure == ""
                async with likes.flusher(drain=0.05):
                    pass
        finally:
            store.unblocked.set()
        assert "1 items are still in the journal" in caplog.text
        assert await likes.drain(TIMEOUT) == 0
        assert rows_of(engine, 1) == {"ann"}


async def test_hung_database_does_not_block_callers(
    server_url: str, namespace: str, postgres_url: str
) -> None:
    """The tables are locked, as during a migration, and the item is not cached."""
    engine = create_engine(postgres_url)
    metadata.create_all(engine)
    add_item(engine, 1)
    asynchronous = create_async_engine(postgres_url)
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        store = AsyncSqlLikes(asynchronous, **TABLES)
        await store.create_tables()
        await client.likes("likes", store=store, options=LikeOptions(shards=1)).check()
        likes = client.likes("likes", store=store, options=LikeOptions(shards=1, load_timeout=0.05))
        with engine.begin() as other:
            other.execute(text("LOCK TABLE activities, activities_likes"))
            async with asyncio.timeout(TIMEOUT):
                for call in (
                    lambda: likes.status(1, "ann"),
                    lambda: likes.status_many([1], "ann"),
                    lambda: likes.like(1, "ann"),
                    lambda: likes.like(1, "ann", durability="committed"),
                    lambda: likes.likers(1),
                    lambda: likes.liked_by("ann"),
                ):
                    with pytest.raises(Unavailable, match="load_timeout"):
                        await call()
    await asynchronous.dispose()
    assert rows_of(engine, 1) == set()
    engine.dispose()


async def test_drain_logs_its_failures(
    server_url: str, namespace: str, engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    class FailsOnce(SqlLikes):
        failed = False

        def commit(self, *batch: Any) -> Any:
            if not self.failed:
                self.failed = True
                raise Unavailable("the database is down for maintenance")
            return super().commit(*batch)

    store = FailsOnce(engine, **TABLES)
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        likes = client.likes("likes", store=store, options=OPTIONS)
        await likes.like(1, "ann")
        assert await likes.drain(TIMEOUT) == 0
        assert "down for maintenance" in caplog.text
    caplog.clear()
    store.failed = False
    with Client.from_url(server_url, namespace=namespace) as sync_client:
        sync_likes = sync_client.likes("likes", store=store, options=OPTIONS)
        sync_likes.like(1, "bob")
        assert sync_likes.drain(TIMEOUT) == 0
        assert "down for maintenance" in caplog.text
        assert "down for maintenance" in sync_likes.stats()["last_failure"]


def test_busy_shard_does_not_starve_the_drain_of_others(
    server_url: str, namespace: str, engine: Engine
) -> None:
    """Each commit adds a like to the first shard until the second shard has been flushed."""
    busy, calm = add_item(engine, 4), 1
    assert [shard_number(str(item), 2) for item in (busy, calm)] == [0, 1]

    class Busy(SqlLikes):
        def commit(self, *batch: Any) -> Any:
            done = super().commit(*batch)
            if not rows_of(engine, calm):
                likes.like(busy, f"u{likes.stats()['sets']}")
            return done

    options = LikeOptions(shards=2, flush_delay=NEVER)
    with Client.from_url(server_url, namespace=namespace) as client:
        likes = client.likes("likes", store=Busy(engine, **TABLES), options=options)
        likes.like(busy, "ann")
        likes.like(calm, "ann")
        assert likes.drain(TIMEOUT / 5) == 0


def test_stopping_a_flusher_thread_interrupts_its_backoff(
    server_url: str, namespace: str, engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flusher, "_BACKOFF", Backoff(NEVER, NEVER))
    options = LikeOptions(shards=1, flush_delay=0.0)
    with Client.from_url(server_url, namespace=namespace) as client:
        likes = client.likes("likes", store=Unreachable(engine, **TABLES), options=options)
        likes.like(1, "ann")
        with likes.flusher(drain=0.0) as stats:
            until_sync(lambda: stats.failures > 0)


def test_flusher_does_not_back_off_after_the_server_returns(engine, monkeypatch):
    monkeypatch.setattr(flusher, "_BACKOFF", Backoff(NEVER, NEVER))
    options = LikeOptions(shards=1, flush_delay=0.0)
    with (
        ServerProcess("valkey") as server,
        Client.from_url(server.url, timeout=30, reconnect_timeout=0.1) as client,
    ):
        likes = client.likes("likes", store=SqlLikes(engine, **TABLES), options=options)
        server.kill()
        with likes.flusher(drain=0.0) as stats:
            until_sync(lambda: stats.failures > 0)
            server.start()
            likes.like(1, "ann")
            until_sync(lambda: stats.done.changed == 1)


async def test_cancellation_in_a_transaction_is_not_hidden_by_the_rollback(tmp_path: Path) -> None:
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path / 'endings.db'}")

    def work(connection: Connection) -> None:
        task.cancel()
        connection.execute(select(1))

    task = asyncio.ensure_future(transact_async(engine, work, write=True))
    with pytest.raises(asyncio.CancelledError):
        await task
    await engine.dispose()


@pytest.mark.parametrize("kind", ["async", "threads"])
async def test_failed_final_drain_does_not_hide_the_blocks_exception(
    kind: str, server_url: str, namespace: str, engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    store = SqlLikes(engine, **TABLES)
    with caplog.at_level(logging.WARNING, "fencepost.likes"), contextlib.ExitStack() as stack:
        stack.enter_context(pytest.raises(ZeroDivisionError))
        if kind == "async":
            client = AsyncClient.from_url(server_url, namespace=namespace)
            async with client.likes("likes", store=store, options=OPTIONS).flusher():
                await client.aclose()
                raise ZeroDivisionError
        sync_client = Client.from_url(server_url, namespace=namespace)
        with sync_client.likes("likes", store=store, options=OPTIONS).flusher():
            sync_client.close()
            raise ZeroDivisionError
    assert "is not known" in caplog.text
