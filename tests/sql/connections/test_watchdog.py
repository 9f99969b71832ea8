"""The watchdog reports a stuck database, and leaves a live one and the application alone."""

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
import threading
import time
from types import SimpleNamespace

import pytest
import sqlalchemy as sa

from fencepost._core import sql_limits
from fencepost._libraries import drivers
from fencepost.errors import Unavailable, WaitTimeout
from fencepost.likes.loading import sweeper
from fencepost.sql.connections import connecting, watchdog
from fencepost.sql.transactions import transact, transact_async
from support.servers.freezable import ASYNC_DRIVER, FreezableDatabase, drop_packets, drops_packets
from support.until import TIMEOUT, until
from support.worlds.sql_site import DRIVERS, SqlSite, with_driver

STUCK = "Unavailable: the database has not responded for"
every_driver = pytest.mark.parametrize("driver", DRIVERS)
on_linux = pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="needs TCP_KEEPIDLE")


@pytest.fixture(params=["sync", "async"])
def driver(request):
    return {"sync": "psycopg", "async": ASYNC_DRIVER}[request.param]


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
    return drivers.socket_descriptor(connection.connection.driver_connection)


@contextlib.asynccontextmanager
async def examined_call(site, database):
    """Keep a transaction waiting during the block, after the watchdog has borrowed its socket."""

    def is_borrowed():
        return any(wait.socket and wait._limit is limit for wait in watchdog._watchdog.waits.copy())

    def read():
        with limit:
            transact(site.engine, descriptor_of, write=False)

    async def read_async():
        with limit:
            await transact_async(site.engine, descriptor_of, write=False)

    limit = sql_limits.Limit()
    database.frozen = True
    call = asyncio.create_task(site.call(read_async if site.is_async else read))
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
@pytest.mark.parametrize("pooled", [True, False], ids=["pooler's queue", "suspended database"])
async def test_limit_does_not_end_the_wait_for_a_host_that_answers(site, database, pooled):
    def read():
        with sql_limits.within(0) as limit:
            transact(site.engine, descriptor_of, write=False)
        return limit.has_cut

    if pooled:
        await site.fill_pool()
    database.frozen = True
    call = asyncio.create_task(site.call(read))
    await asyncio.sleep(connecting.GRACE + 1)
    database.frozen = False
    assert await call is False


@pytest.mark.parametrize("driver", ["psycopg"])
async def test_overdue_loader_leaves_the_requests_transaction_open(site, database):
    cache = site.client.cache("rows", ttl=60, load_timeout=0.1)
    transaction_id = sa.text("SELECT txid_current()")
    with site.engine.connect() as connection:
        before = connection.scalar(transaction_id)
        database.connect_delay = TIMEOUT
        with pytest.raises(WaitTimeout):
            cache.get("key", lambda: connection.scalar(sa.text("SELECT pg_sleep(4)")))
        assert connection.scalar(transaction_id) == before


@pytest.mark.parametrize("driver", sorted({ASYNC_DRIVER, "asyncpg"}))
async def test_slow_cancellation_reaches_the_server(site, database):
    statement = f"SELECT pg_sleep(600) AS {site.name}"

    def is_running():
        active = "SELECT count(*) FROM pg_stat_activity WHERE state = 'active' AND query = %s"
        with site.direct.connect() as connection:
            return connection.exec_driver_sql(active, (statement,)).scalar()

    with sql_limits.Watched() as block:
        load = site.in_transaction(lambda connection: connection.exec_driver_sql(statement))
        await run(site, descriptor_of)
        call = asyncio.create_task(load())
        await until(is_running)
        database.connect_delay = 1.2
        call.cancel()
        await asyncio.wait([call])
    assert not block.was_cut
    await until(lambda: not is_running())


@pytest.mark.parametrize("driver", ["pg8000"])
def test_connection_works_when_gevent_leaves_threads_unpatched(database, driver):
    pytest.importorskip("gevent")
    program = """
from gevent import monkey
monkey.patch_all(thread=False)
import sys, sqlalchemy as sa
from fencepost.sql.transactions import transact
statement = sa.text("SELECT pg_sleep(0.1)")
transact(sa.create_engine(sys.argv[1]), lambda db: db.scalar(statement), write=False)
"""
    url = str(with_driver(database.url, driver))
    subprocess.run([sys.executable, "-c", program, url], check=True, timeout=4 * TIMEOUT)


@pytest.mark.parametrize("driver", ["psycopg"])
async def test_fallback_of_a_page_gets_no_second_load_timeout(site, monkeypatch):
    likes = await site.likes(load_timeout=0.2)
    were_over = []

    def time_out():
        were_over.append(any(limit.is_over for limit in sql_limits.current().chain()))
        time.sleep(0.25)
        raise Unavailable("the database is unresponsive")

    def connect():
        return time_out() if threading.current_thread() is caller else original()

    caller = threading.current_thread()
    original = site.engine.connect
    likes._engine.shards.owner.close_shards()
    with monkeypatch.context() as patch:
        patch.setattr(site.engine, "connect", connect)
        with pytest.raises(Unavailable):
            likes.status_many([2], 7)
    assert were_over[1:] == [True]


@pytest.mark.parametrize("driver", ["psycopg"])
@pytest.mark.parametrize("is_hung", [False, True], ids=["slow", "control"])
async def test_slow_statement_of_the_application_is_not_reported(
    site, monkeypatch, caplog, is_hung
):
    def slow_statement(connection):
        with monkeypatch.context() as patch:
            patch.setattr(watchdog, "REPORT_APPLICATION_AFTER" if is_hung else "REPORT_AFTER", 0.3)
            connection.exec_driver_sql("SELECT pg_sleep(1)")
            while is_hung and STUCK not in caplog.text:
                connection.exec_driver_sql("SELECT pg_sleep(1)")

    writer = await site.writer(during_save=slow_statement)
    assert await site.call(writer.drain, TIMEOUT) == 0
    assert (STUCK in caplog.text) == is_hung


@drops_packets
async def test_lost_request_is_noticed_while_the_servers_packets_arrive(monkeypatch):
    def with_fresh_packet(*option):
        """The kernel's timers decide which side has retransmitted last, so fix that one field."""
        info = client.getsockopt(*option)
        return info[:56] + bytes(4) + info[60:]  # tcpi_last_ack_recv

    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as server,
        contextlib.closing(watchdog.BorrowedSocket(client)) as borrowed,
        monkeypatch.context() as patch,
    ):
        patch.setattr(borrowed, "_socket", SimpleNamespace(getsockopt=with_fresh_packet))
        assert borrowed.silence() == 0
        drop_packets(server, True)
        client.send(b"request")
        await until(lambda: borrowed.silence() >= watchdog.GRACE)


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
        with monkeypatch.context() as patch, sql_limits.within(0):
            for name in "REPORT_AFTER", "REPORT_APPLICATION_AFTER", "GRACE":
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


@drops_packets
async def test_cut_never_counts_against_a_value(site, database, caplog):
    def lose_connection(connection):
        if writer.stats()["failures"]:
            return
        with database.silent(), sql_limits.within(0):
            connection.execute(sa.select(1))

    writer = await site.writer(during_save=lose_connection)
    assert await site.call(writer.drain, TIMEOUT) == 0
    assert (site.saved("values"), writer.stats()["deferred"]) == (1, 0)
    assert "stopped responding during save_many" in caplog.text
