"""Every SQL driver recovers from dropped packets without any setting. The drivers run side by side."""

import asyncio
import contextlib
import time

import pytest
import sqlalchemy as sa

from fencepost.sql.connections import watchdog
from fencepost.sql.transactions import transact, transact_async
from support.loops import on_both_loops
from support.network import servers
from support.worlds.sql_site import DRIVERS, SqlSite, start_database, with_driver

pytestmark = pytest.mark.robustness
RECOVERY = 35


@pytest.fixture
def databases(network):
    return {kind: start_database(network.host(kind), kind) for kind in ("postgres", "mysql")}


@pytest.fixture
async def sites(network, databases):
    """A site per driver, with and without the pool's pre-ping."""
    redis = servers.valkey(network.host("cache"))
    found = {}
    async with contextlib.AsyncExitStack() as stack:
        for driver in DRIVERS:
            database = databases["mysql" if "mysql" in driver else "postgres"]
            urls = redis.url, with_driver(database.url, driver), database.direct_url
            for pre_ping in True, False:
                site = SqlSite(*urls, pre_ping=pre_ping, timeout=20)
                found[driver, pre_ping] = await stack.enter_async_context(site)
        yield found


def run(site, work):
    return site.call(transact_async if site.is_async else transact, site.engine, work, write=False)


async def unsaved_after_recovery_time(sites, table, rows):
    end = time.monotonic() + RECOVERY
    waiting = list(sites)
    while waiting and time.monotonic() < end:
        await asyncio.sleep(1)
        waiting = [name for name in waiting if sites[name].saved(table) < rows]
    print(f"Waited for {time.monotonic() - end + RECOVERY:.0f} s")
    return waiting


@pytest.mark.parametrize("protected", [True, False], ids=["watchdog", "control"])
async def test_likes_are_saved_after_a_failover(network, databases, sites, monkeypatch, protected):
    caches = {site: await site.likes() for site in sites.values()}
    for site, likes in caches.items():
        await site.call(likes.like, 1, 7)
        await site.fill_pool()
    with monkeypatch.context() as patch:
        if not protected:
            patch.setattr(watchdog.Wait, "examine", lambda wait: None)
        for database in databases.values():
            network.move(database.host)
        for site, likes in caches.items():
            await site.enter(likes.flusher())
        unsaved = await unsaved_after_recovery_time(sites, "posts", 1)
    assert unsaved == ([] if protected else list(sites))
    assert await unsaved_after_recovery_time(sites, "posts", 1) == []
    for site in sites.values():
        await run(site, replace_pooled_connections)


def replace_pooled_connections(connection):
    """asyncpg would wait for a dead connection when the site disposes of its engine."""
    for _ in range(connection.engine.pool.checkedin()):
        connection.engine.connect().close()


async def test_writes_are_reported_and_then_saved_after_a_long_cut(network, databases, sites):
    writers = {site: await site.writer(gated=pre_ping) for (_, pre_ping), site in sites.items()}
    for database in databases.values():
        network.drop(database.host, network.app)
    for site, writer in writers.items():
        await site.enter(writer.flusher())
    await asyncio.sleep(2 * watchdog.REPORT_AFTER + 4)
    for site, writer in writers.items():
        assert (await site.call(writer.backlog)).failure
    await asyncio.sleep(RECOVERY)
    network.repair()
    assert await unsaved_after_recovery_time(sites, "values", 1) == []


@on_both_loops
async def test_lost_reply_to_an_acknowledged_statement_is_noticed(network, databases, sites):
    started = set()

    def work(connection):
        if connection.engine in started:
            return "repeated"
        started.add(connection.engine)
        function = "pg_sleep" if connection.dialect.name == "postgresql" else "sleep"
        return connection.exec_driver_sql(f"SELECT {function}(600)").all()

    calls = [asyncio.create_task(run(site, work)) for site in sites.values()]
    done, _ = await asyncio.wait(calls, timeout=watchdog.DEAD_AFTER + 10)
    assert not done, "a long statement on a live database must continue"
    for database in databases.values():
        network.forget(database.host, database.port)
    assert set(await asyncio.wait_for(asyncio.gather(*calls), 30)) == {"repeated"}


@pytest.mark.parametrize("user_timeout", [0, 2000], ids=["watchdog", "control"])
async def test_large_batch_may_wait_for_a_lock(network, monkeypatch, user_timeout):
    monkeypatch.setattr(watchdog, "DEAD_AFTER", 2)
    database = start_database(network.host("db"), "psycopg")
    engine = sa.create_engine(
        f"{database.url}?tcp_user_timeout={user_timeout}", poolclass=sa.NullPool
    )
    attempts = []

    def work(connection):
        attempts.append(connection)
        rows = [("x" * 20_000,)] * 1000  # They exceed the buffers, so the server's window closes.
        connection.exec_driver_sql(
            "INSERT INTO notes VALUES (%s)", rows if len(attempts) == 1 else rows[:1]
        )

    with sa.create_engine(database.direct_url, poolclass=sa.NullPool).connect() as holder:
        holder.exec_driver_sql("CREATE TABLE notes (body text)")
        holder.commit()
        holder.exec_driver_sql("LOCK notes")
        call = asyncio.create_task(asyncio.to_thread(transact, engine, work, write=False))
        await asyncio.sleep(20)
    await call
    assert len(attempts) == (2 if user_timeout else 1)


async def test_user_timeout_of_the_application_wins(network, monkeypatch):
    monkeypatch.setattr(watchdog, "DEAD_AFTER", 2)
    database = start_database(network.host("db"), "psycopg")
    engine = sa.create_engine(f"{database.url}?tcp_user_timeout=600000")

    def backend():
        return transact(
            engine, lambda db: db.scalar(sa.func.pg_backend_pid().select()), write=False
        )

    before = backend()
    network.cut(network.app, database.host)
    call = asyncio.create_task(asyncio.to_thread(backend))
    await asyncio.sleep(6)
    network.repair()
    assert await call == before
    engine.dispose()
