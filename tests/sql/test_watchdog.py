"""The watchdog reports a stuck database, and leaves a live one and the application alone."""

import asyncio
import contextlib
import math
import os
import socket
import time

import pytest
import sqlalchemy as sa

from fencepost._core import limits, undocumented
from fencepost.errors import Unavailable
from fencepost.likes.sweep import sweeper
from fencepost.sql import connecting, watchdog
from fencepost.sql.transactions import transact, transact_async
from support.servers.freezable import FreezableDatabase
from support.until import TIMEOUT, until
from support.worlds.sql_site import DRIVERS, SqlSite, with_driver

STUCK = "Unavailable: the database has not responded for"
every_driver = pytest.mark.parametrize(
    "driver", [DRIVERS[0], *(pytest.param(d, marks=pytest.mark.extended) for d in DRIVERS[1:])]
)
on_linux = pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="needs TCP_KEEPIDLE")


@pytest.fixture(params=["sync", "async"])
def driver(request):
    return {"sync": "psycopg", "async": "psycopg_async"}[request.param]


@pytest.fixture
def database(request, driver):
    url = request.getfixturevalue("mariadb_url" if "mysql" in driver else "postgres_url")
    with FreezableDatabase(url) as proxy:
        yield proxy


@pytest.fixture
async def site(server_url, database, driver):
    async with SqlSite(server_url, with_driver(database.url, driver), database.direct_url) as site:
        yield site
        database.frozen = False


def run(site, work):
    return site.call(transact_async if site.is_async else transact, site.engine, work, write=False)


def keepalives(descriptor):
    with socket.socket(fileno=os.dup(descriptor)) as sock:
        timing = socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT
        values = [sock.getsockopt(socket.IPPROTO_TCP, option) for option in timing]
        return sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE), *values


def descriptor_of(connection):
    return undocumented.socket_descriptor(connection.connection.driver_connection)


@contextlib.asynccontextmanager
async def examined_call(site, database):
    """Keep a transaction waiting during the block, after the watchdog has borrowed its socket."""

    def is_borrowed():
        sockets = [wait.socket for wait in watchdog._watchdog.waits.copy() if wait.socket]
        return any(sock.peer[1] == ("127.0.0.1", database.port) for sock in sockets)

    database.frozen = True
    call = asyncio.create_task(run(site, descriptor_of))
    await until(is_borrowed)
    yield
    database.frozen = False
    await call


@on_linux
@every_driver
async def test_connection_returns_to_the_pool_as_it_came(site, database):
    descriptor = await site.call(site.in_transaction(descriptor_of))
    before = keepalives(descriptor), os.get_blocking(descriptor)
    async with examined_call(site, database):
        assert keepalives(descriptor)[:3] == (1, 1, 1)
    assert (keepalives(descriptor), os.get_blocking(descriptor)) == before


@on_linux
@pytest.mark.extended
@pytest.mark.parametrize("driver", ["psycopg"])
@pytest.mark.parametrize("setting", [{"keepalives": 0}, {"keepalives_idle": 600}])
async def test_keepalive_settings_of_the_application_win(site, database, setting):
    site.engine = sa.create_engine(site.engine.url, connect_args=setting)
    descriptor = await run(site, descriptor_of)
    before = keepalives(descriptor)
    async with examined_call(site, database):
        assert keepalives(descriptor) == before


def test_only_fenceposts_connections_get_a_connect_timeout(postgres_url):
    def timeout_of(connection):
        return connection.connection.driver_connection.info.get_parameters().get("connect_timeout")

    engine = sa.create_engine(postgres_url, poolclass=sa.NullPool)
    assert transact(engine, timeout_of, write=False) == str(connecting.TIMEOUT)
    with engine.connect() as connection:
        assert timeout_of(connection) is None
    engine = sa.create_engine(f"{postgres_url}&connect_timeout=77", poolclass=sa.NullPool)
    assert transact(engine, timeout_of, write=False) == "77"


@every_driver
async def test_connection_attempt_ends_without_any_setting(site, database, monkeypatch):
    database.frozen = True
    with monkeypatch.context() as patch:
        patch.setattr(connecting, "TIMEOUT", 1)
        with pytest.raises(Unavailable):
            await asyncio.wait_for(run(site, descriptor_of), TIMEOUT)
    database.frozen = False
    assert await run(site, lambda connection: connection.scalar(sa.select(1))) == 1


@pytest.mark.parametrize("driver", ["psycopg"])
async def test_limit_does_not_end_a_statement_on_a_live_database(site, monkeypatch):
    def work(connection):
        with limits.within(0):
            return connection.execute(lock).all()

    def server_has_answered():
        probes = watchdog._watchdog._probes.copy().values()
        return any(probe._socket.fileno() < 0 for probe in probes)

    monkeypatch.setattr(watchdog, "GRACE", 0.5)
    monkeypatch.setattr(watchdog, "CONNECT_GRACE", math.inf)  # The test awaits the answer instead.
    lock = sa.text("SELECT pg_advisory_lock(1)")
    with site.direct.connect() as holder:
        holder.execute(lock)
        call = asyncio.create_task(run(site, work))
        await until(server_has_answered)
        assert not call.done()
    assert len(await call) == 1


@pytest.mark.extended
@pytest.mark.parametrize("driver", ["pymysql"])
async def test_mysql_gets_no_probe_but_a_limit_ends_its_ping(site, database, monkeypatch):
    def sleep(connection):
        with limits.within(0):
            return connection.scalar(sa.text("SELECT sleep(2)"))

    def ping():
        with limits.within(0):
            transact(site.engine, descriptor_of, write=False)

    probed = []
    monkeypatch.setattr(watchdog._watchdog, "is_frozen", probed.append)
    assert await run(site, sleep) == 0
    assert (socket.AF_INET, ("127.0.0.1", database.port)) not in probed
    database.frozen = True
    with pytest.raises(Unavailable):
        await asyncio.wait_for(site.call(ping), TIMEOUT)


async def test_stuck_flush_is_logged_and_sets_the_failure(site, database, monkeypatch, caplog):
    likes = await site.likes()
    writer = await site.writer()
    await site.call(likes.like, 1, 7)
    monkeypatch.setattr(watchdog, "REPORT_AFTER", 0.1)
    database.frozen = True
    for journal in likes, writer:
        await site.enter(journal.flusher())
    async with asyncio.timeout(TIMEOUT):
        for journal in likes, writer:
            while STUCK not in (await site.call(journal.backlog)).failure:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
    await until(lambda: f"'posts': flush failed: {STUCK}" in caplog.text)
    await until(lambda: f"'values': flush failed: {STUCK}" in caplog.text)

    database.frozen = False
    for journal in likes, writer:
        assert await site.call(journal.drain, TIMEOUT) == 0
        assert (await site.call(journal.backlog)).failure == ""


async def test_stuck_sweep_and_relay_are_logged(site, database, monkeypatch, caplog):
    monkeypatch.setattr(sweeper, "START_DELAY", 0)
    likes = await site.likes(keep_warm=True)
    monkeypatch.setattr(watchdog, "REPORT_AFTER", 0.1)
    database.frozen = True
    await site.enter(likes.flusher())
    await site.enter(site.relay().running())
    await until(lambda: f"sweep failed: {STUCK}" in caplog.text)
    await until(lambda: f"the outbox relay failed: {STUCK}" in caplog.text)


async def test_slow_code_is_neither_reported_nor_cut(site, database, monkeypatch, caplog):
    def slow_code(connection):
        with monkeypatch.context() as patch, limits.within(0):
            for name in "REPORT_AFTER", "GRACE", "CONNECT_GRACE":
                patch.setattr(watchdog, name, 0.01)
            database.frozen = True
            time.sleep(1)
            database.frozen = False

    writer = await site.writer(during_save=slow_code)
    assert await site.call(writer.drain, TIMEOUT) == 0
    assert (site.saved("values"), writer.stats()["failures"]) == (1, 0)
    assert STUCK not in caplog.text


async def test_blocked_event_loop_is_not_a_wait_for_the_database():
    wait = watchdog.Wait(None, task=asyncio.current_task())
    assert len({wait._count_time() for _ in range(100)}) == 1
    before = wait._count_time()
    await asyncio.sleep(0)
    assert wait._count_time() > before


@pytest.mark.extended
async def test_cut_never_counts_against_a_value(site, database, monkeypatch, caplog):
    def lose_connection(connection):
        if writer.stats()["failures"]:
            return
        database.frozen = True
        try:
            with limits.within(0):
                connection.execute(sa.select(1))
        finally:
            database.frozen = False

    monkeypatch.setattr(watchdog, "CONNECT_GRACE", 0.1)
    writer = await site.writer(during_save=lose_connection)
    assert await site.call(writer.drain, TIMEOUT) == 0
    assert (site.saved("values"), writer.stats()["deferred"]) == (1, 0)
    assert "stopped responding during save_many" in caplog.text
