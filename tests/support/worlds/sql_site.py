"""A site with likes, write-behind and an outbox on one engine, for any driver, sync or async."""

import asyncio
import contextlib
import inspect
import secrets
import threading
from concurrent.futures import Future
from types import SimpleNamespace

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from fencepost import AsyncClient, Client
from fencepost.jobs import outbox
from fencepost.journal.pairing import presence
from fencepost.likes import AsyncSqlLikes, LikeOptions, SqlLikes
from fencepost.sql.gate import AsyncSqlGate, SqlGate
from support.network import servers

DRIVERS = ("psycopg", "psycopg2", "pg8000", "pymysql", "psycopg_async", "asyncpg", "aiomysql")
POSTS = 5


def start_database(host, driver):
    """Start the driver's kind of server on a host of a private network."""
    return servers.mariadb(host) if "mysql" in driver else servers.postgres(host, "--fsync=off")


def with_driver(url, driver):
    url = sa.make_url(url)
    return url.set(drivername=f"{url.get_backend_name()}+{driver}")


async def in_thread(function, *args, **kwargs):
    """Call a function in a thread of its own, which cannot hold up the end of a failed test."""
    result = Future()

    def run():
        result.set_running_or_notify_cancel()
        try:
            result.set_result(function(*args, **kwargs))
        except BaseException as error:
            result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return await asyncio.wrap_future(result)


def wait_for_releases():
    """Wait until the renewal thread has released the leases of all closed clients.

    After an outage, ``aclose()`` does not wait for that. A release that started while the test's event
    loop was ending would fail the test.
    """
    reached = threading.Event()
    presence._to_release.append(SimpleNamespace(release=reached.set))
    presence._renewer.start(needed=True)
    assert reached.wait(60)


class SqlSite:
    """Use it with ``async with``. ``direct_url`` reaches the database despite any fault."""

    def __init__(self, server_url, database_url, direct_url, *, pre_ping=True, **client_options):
        self.name = f"t{secrets.token_hex(4)}"
        self.is_async = sa.make_url(database_url).get_dialect().is_async
        self.direct = sa.create_engine(direct_url, poolclass=sa.NullPool)
        create_engine = create_async_engine if self.is_async else sa.create_engine
        self.engine = create_engine(database_url, pool_pre_ping=pre_ping)
        self.client = (AsyncClient if self.is_async else Client).from_url(
            server_url, namespace=self.name, **client_options
        )
        self._blocks = contextlib.AsyncExitStack()

    async def __aenter__(self):
        return self

    async def __aexit__(self, *exc_info):
        await self.leave()
        await self.close_client()
        if self.is_async:
            await in_thread(wait_for_releases)
        await self.call(self.engine.dispose)

    async def call(self, function, *args, **kwargs):
        """Call a method of either API."""
        if not self.is_async:
            return await in_thread(function, *args, **kwargs)
        result = function(*args, **kwargs)
        return await result if inspect.isawaitable(result) else result

    async def enter(self, block):
        """Enter a context manager of either API, until ``leave``."""
        if self.is_async:
            await self._blocks.enter_async_context(block)
        else:
            await in_thread(block.__enter__)
            self._blocks.push_async_callback(in_thread, block.__exit__, None, None, None)

    async def leave(self):
        await self._blocks.aclose()

    async def close_client(self):
        await self.call(self.client.aclose if self.is_async else self.client.close)

    async def fill_pool(self):
        """Leave several open connections in the pool, as a busy moment does."""
        for connection in [await self.call(self.engine.connect) for _ in range(3)]:
            await self.call(connection.close)

    def in_transaction(self, work):
        """Return a function of the site's API that calls ``work(connection, *args)`` and commits."""

        def run(*args):
            with self.engine.begin() as connection:
                return work(connection, *args)

        async def run_async(*args):
            async with self.engine.begin() as connection:
                return await connection.run_sync(work, *args)

        return run_async if self.is_async else run

    async def likes(self, name="posts", **options):
        """Return a like cache in which post 1 is cached, and the other posts are not."""
        metadata = sa.MetaData()
        posts = sa.Table(
            f"{self.name}_{name}_items",
            metadata,
            sa.Column("id", sa.Integer, primary_key=True),
            sa.Column("n", sa.Integer, nullable=False),
        )
        rows = sa.Table(
            f"{self.name}_{name}",
            metadata,
            sa.Column("post_id", sa.ForeignKey(posts.c.id), primary_key=True),
            sa.Column("user_id", sa.Integer, primary_key=True),
        )
        with self.direct.begin() as connection:
            metadata.create_all(connection)
            connection.execute(posts.insert(), [{"id": n + 1, "n": 0} for n in range(POSTS)])
        store = (AsyncSqlLikes if self.is_async else SqlLikes)(
            self.engine, item=posts.c.id, count=posts.c.n, likes=rows, liked_at=None
        )
        await self.call(store.create_tables)
        usual = {"shards": 2, "auto_flush": False, "pause_when_idle": False}
        options = LikeOptions(**(usual | options))
        likes = self.client.likes(name, store=store, options=options)
        await self.call(likes.preload, [1])
        return likes

    async def writer(self, *, gated=True, during_save=lambda connection: None, **options):
        """Return a write-behind writer of integers, with one unsaved value."""
        table = sa.Table(f"{self.name}_values", sa.MetaData(), sa.Column("n", sa.Integer))
        table.create(self.direct)
        gate = (AsyncSqlGate if self.is_async else SqlGate)(self.engine) if gated else None
        if gate:
            await self.call(gate.create_tables)

        def save_many(connection, batch):
            for entry in gate.admit(connection, batch) if gate else batch.entries:
                during_save(connection)
                connection.execute(table.insert(), {"n": entry.value})

        cache = self.client.cache("values", ttl=600, shards=1, on_down="raise")
        options = {"auto_flush": False, "pause_when_idle": False, **options}
        writer = cache.behind(self.in_transaction(save_many), gate=gate, **options)
        await self.call(writer.set, "first", 1)
        return writer

    def relay(self):
        outbox.create_tables(self.direct)
        return (outbox.AsyncRelay if self.is_async else outbox.Relay)(self.client, self.engine)

    def saved(self, table):
        """Return the number of rows of the like cache ``"posts"`` or of the writer ``"values"``."""
        count = sa.select(sa.func.count()).select_from(sa.table(f"{self.name}_{table}"))
        with self.direct.connect() as connection:
            return connection.scalar(count)
