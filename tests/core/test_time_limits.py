"""Every documented time limit holds while a server is unresponsive.

A row prepares a site, awaits ``silence()``, and then makes the call that must end. Each row runs against
a silent proxy, and with ``make robustness`` in a real partition with every driver.
"""

import asyncio
import contextlib
import math
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from fencepost._core import shutdown_limit
from fencepost._core.services import Services
from fencepost.cache import NearOptions
from fencepost.errors import OutcomeUnknown, Unavailable, WaitTimeout
from fencepost.jobs import protocol
from fencepost.journal.flushing import background
from fencepost.journal.pairing import presence
from fencepost.sql.connections import connecting, watchdog
from support.network import servers
from support.servers.freezable import ASYNC_DRIVER, Freezable, FreezableDatabase, drops_packets
from support.worlds.sql_site import DRIVERS, SqlSite, start_database, with_driver

CLOSE_TIME = background.LAST_FLUSH_TIME + presence._RELEASE_TIMEOUT
TIMEOUT = 5.0
SHORT = 0.5
GRACE = 1.0
NO_REPLY = (OutcomeUnknown, Unavailable)
BUSY_MACHINE = 20.0
"""The allowance behind a proxy. Without its limit, a call waits until the fault ends."""
OVERRUN = 6.0
"""The allowance in a partition. It is far below the time after which a connection counts as dead."""


async def likes_drain(site, limit, silence):
    likes = await site.likes()
    await site.call(likes.like, 1, 7)
    await silence()
    assert await site.call(likes.drain, limit) == 1


async def likes_drain_with_an_empty_pool(site, limit, silence):
    likes = await site.likes()
    await site.call(likes.like, 1, 7)
    await silence(pooled=False)
    assert await site.call(likes.drain, limit) == 1


async def likes_flusher(site, limit, silence):
    likes = await site.likes(flush_delay=0)
    await site.enter(likes.flusher(drain=limit))
    await silence()
    await site.call(likes.like, 1, 7)
    await asyncio.sleep(0.3)  # The flusher has usually begun by now. The limit holds either way.
    await site.leave()
    assert (await site.call(likes.backlog)).changes == 1


async def likes_load_timeout(site, limit, silence):
    likes = await site.likes(load_timeout=limit)
    await silence()
    with pytest.raises(Unavailable):
        await site.call(likes.status_many, [2, 3], 7)


async def likes_load_timeout_of_a_list(site, limit, silence):
    likes = await site.likes(load_timeout=limit)
    await silence()
    with pytest.raises(Unavailable):
        await site.call(likes.liked_by, 7)


async def likes_commit_wait(site, limit, silence):
    likes = await site.likes(commit_wait=limit)
    await silence()
    with pytest.raises(OutcomeUnknown):
        await site.call(likes.like, 1, 7, durability="committed")


async def timeout_of_the_first_like_after_a_pause(site, limit, silence):
    likes = await site.likes(pause_when_idle=True)
    await silence()
    lease = likes._engine.shards.owner.lease
    lease._live_until = lease._active_at = -math.inf
    assert (await site.call(likes.like, 1, 7)).changed


async def close_with_a_pending_like(site, limit, silence):
    likes = await site.likes(auto_flush=True, keep_warm=True)
    await silence()
    await site.call(likes.like, 1, 7)
    await site.close_client()
    assert site.saved("posts") == 0


async def close_with_a_pending_value(site, limit, silence):
    writer = await site.writer(auto_flush=True, flush_delay=3600)
    await silence()
    await site.call(writer.set, "second", 2)
    await site.close_client()
    assert site.saved("values") == 0


async def writer_drain(site, limit, silence):
    writer = await site.writer()
    await silence()
    assert await site.call(writer.drain, limit) == 1


async def writer_flusher_without_a_gate(site, limit, silence):
    writer = await site.writer(gated=False)
    await silence()
    await site.enter(writer.flusher(drain=limit))
    await site.leave()
    assert (await site.call(writer.backlog)).values == 1


async def relay_running(site, limit, silence):
    relay = site.relay()
    await site.enter(relay.running(drain=limit))
    await silence()
    relay.wake()
    await site.leave()


async def cache_load_timeout(site, limit, silence):
    cache = site.client.cache("rows", ttl=60, load_timeout=limit)
    load = site.in_transaction(lambda connection: connection.exec_driver_sql("SELECT 1").scalar())
    await silence()
    with pytest.raises(WaitTimeout):
        await site.call(cache.get, "key", load)


async def fails_in_silence(site, silence, function, *args, **kwargs):
    await site.call(site.client.command, "PING")
    await silence(pooled=False)
    with pytest.raises(NO_REPLY):
        await site.call(function, *args, **kwargs)


async def ends_in_silence(site, silence, block):
    await site.enter(block)
    await silence(pooled=False)
    await site.leave()


async def command(site, _, silence):
    await fails_in_silence(site, silence, site.client.command, "PING")


async def first_command(site, _, silence):
    await silence(pooled=False)
    with pytest.raises(Unavailable):
        await site.call(site.client.command, "PING")


async def cache_fallback(site, _, silence):
    cache = site.client.cache("rows")
    await site.call(cache.set, "key", "cached")
    await silence(pooled=False)
    assert await site.call(cache.get, "key", lambda: "loaded") == "loaded"


async def job_send(site, _, silence):
    task = site.client.jobs("mail").job(name="note")(lambda: None)
    await fails_in_silence(site, silence, task.send)


async def job_cancel(site, _, silence):
    await fails_in_silence(site, silence, site.client.jobs("mail").handle("id").cancel)


async def job_result(site, _, silence):
    await fails_in_silence(site, silence, site.client.jobs("mail").handle("id").result, wait=SHORT)


async def worker_shutdown(site, _, silence):
    queue = site.client.jobs("mail")
    queue.job(name="note")(lambda: None)
    await ends_in_silence(site, silence, queue.worker(grace=SHORT))


async def lock_acquire(site, _, silence):
    await fails_in_silence(site, silence, site.client.lock("a", wait=SHORT).acquire)


async def lock_group_release(site, _, silence):
    await ends_in_silence(site, silence, site.client.lock_all(range(10), ttl=600))


async def drain_of_likes(site, _, silence):
    likes = await site.likes()
    await fails_in_silence(site, silence, likes.drain, SHORT)


async def flusher_of_likes(site, _, silence):
    likes = await site.likes()
    await ends_in_silence(site, silence, likes.flusher(drain=SHORT))


async def flusher_of_a_writer(site, _, silence):
    writer = await site.writer()
    await ends_in_silence(site, silence, writer.flusher(drain=SHORT))


async def relay_shutdown(site, _, silence):
    await ends_in_silence(site, silence, site.relay().running(drain=SHORT))


async def close_after_a_like(site, _, silence):
    likes = await site.likes(auto_flush=True)
    await site.call(likes.like, 1, 7)
    await silence()
    await site.close_client()


async def command_and_close_with_near_caches(site, _, silence):
    caches = [site.client.cache(name, near=NearOptions(ttl=60)) for name in "abcd"]
    for cache in caches:
        await site.call(cache.get, "key", int)
    await fails_in_silence(site, silence, site.client.command, "PING")
    await site.close_client()


async def invalidate_and_close(site, _, silence):
    cache = site.client.cache("rows")
    await silence(pooled=False)
    await site.call(cache.invalidate, "key")
    await site.close_client()


class Row(NamedTuple):
    """``silent`` is "sql" or "redis". ``seconds`` is passed to the scenario as its limit, and ``timeout``
    is that of the site's client.
    """

    silent: str
    scenario: Callable
    seconds: float
    timeout: float = 20.0

    def __repr__(self):
        return f"{self.silent}-{self.scenario.__name__}"


ROWS = [
    Row("sql", likes_drain, 0.5),
    Row("sql", likes_drain_with_an_empty_pool, 0.5),
    Row("sql", likes_flusher, 0.5),
    Row("sql", likes_load_timeout, 5),
    Row("sql", likes_load_timeout_of_a_list, 5),
    Row("sql", likes_commit_wait, 5),
    Row("sql", timeout_of_the_first_like_after_a_pause, 5, timeout=5),
    Row("sql", close_with_a_pending_like, CLOSE_TIME),
    Row("sql", close_with_a_pending_value, CLOSE_TIME),
    Row("sql", writer_drain, 0.5),
    Row("sql", writer_flusher_without_a_gate, 0.5),
    Row("sql", relay_running, 0.5),
    Row("sql", cache_load_timeout, 0.5),
    Row("redis", command, TIMEOUT, TIMEOUT),
    Row("redis", first_command, TIMEOUT, TIMEOUT),
    Row("redis", cache_fallback, TIMEOUT, TIMEOUT),
    Row("redis", command_and_close_with_near_caches, TIMEOUT, TIMEOUT),
    Row("redis", job_send, TIMEOUT + protocol.RESEND_TIME, TIMEOUT),
    Row("redis", job_cancel, TIMEOUT + protocol.RESEND_TIME, TIMEOUT),
    Row("redis", job_result, SHORT + TIMEOUT, TIMEOUT),
    Row("redis", drain_of_likes, SHORT + TIMEOUT, TIMEOUT),
    Row("redis", flusher_of_likes, SHORT + GRACE, timeout=600),
    Row("redis", flusher_of_a_writer, SHORT + GRACE, timeout=600),
    Row("redis", relay_shutdown, SHORT + TIMEOUT, TIMEOUT),
    Row("redis", worker_shutdown, SHORT + 12, TIMEOUT),
    Row("redis", lock_acquire, SHORT + 2 * TIMEOUT, TIMEOUT),
    Row("redis", lock_group_release, 2 * TIMEOUT, TIMEOUT),
    Row("redis", invalidate_and_close, 2 * TIMEOUT, TIMEOUT),
    Row("redis", close_after_a_like, CLOSE_TIME, TIMEOUT),
]


async def late_rows(rows, new_site, fault, allowance):
    """Run rows side by side during one ``fault``, and return those that exceeded their limit."""
    prepared = asyncio.Semaphore(0)
    silent = asyncio.Event()
    overruns = {}

    async def run(row, site):
        async def silence(*, pooled=True):
            await (site.fill_pool() if pooled else site.call(site.engine.dispose))
            prepared.release()
            await silent.wait()

        try:
            await row.scenario(site, row.seconds, silence)
        finally:
            prepared.release()
        overruns[row] = round(time.monotonic() - silenced_at - row.seconds, 1)

    async with contextlib.AsyncExitStack() as sites:
        tasks = []
        for row in rows:
            site = await sites.enter_async_context(new_site(timeout=row.timeout))
            tasks.append(asyncio.create_task(run(row, site)))
            await prepared.acquire()
        with fault:
            silenced_at = time.monotonic()
            silent.set()
            done, _ = await asyncio.wait(tasks, timeout=max(r.seconds for r in rows) + allowance)
            late = [row for row in rows if row not in overruns or overruns[row] > allowance]
        await asyncio.gather(*tasks, return_exceptions=True)
    print("Seconds after the limit:", overruns)
    for task in done:
        task.result()
    return late


@pytest.fixture(autouse=True)
def automatic_flushers(monkeypatch):
    """Unlike ``auto_flush``, this keeps the real limit of the last flush."""
    monkeypatch.setattr(Services, "auto_flush", True)
    monkeypatch.setattr(shutdown_limit, "GRACE", GRACE)


@pytest.fixture
def late_when_silent(server, postgres_url, monkeypatch):
    monkeypatch.setattr(watchdog, "DEAD_AFTER", math.inf)  # Only a row's limit may end its wait.
    monkeypatch.setattr(connecting, "TIMEOUT", 600)

    @contextlib.contextmanager
    def frozen(proxy):
        proxy.frozen = True
        try:
            yield
        finally:
            proxy.frozen = False

    async def run(rows, driver, allowance):
        new_site = partial(SqlSite, redis.url, with_driver(database.url, driver), postgres_url)
        fault = database.silent() if rows[0].silent == "sql" else frozen(redis)
        return await late_rows(rows, new_site, fault, allowance)

    socket = server.url.removeprefix("unix://")
    with Freezable(socket) as redis, FreezableDatabase(postgres_url) as database:
        yield run


@pytest.mark.parametrize("silent", ["sql", "redis"])
@pytest.mark.parametrize("api", ["sync", "async"])
@drops_packets
async def test_limits_hold_while_a_server_is_silent(late_when_silent, silent, api):
    rows = [row for row in ROWS if row.silent == silent]
    driver = {"sync": "psycopg", "async": ASYNC_DRIVER}[api]
    assert await late_when_silent(rows, driver, BUSY_MACHINE) == []


@drops_packets
async def test_without_the_watchdog_a_drain_outlasts_its_limit(late_when_silent, monkeypatch):
    monkeypatch.setattr(watchdog.Wait, "examine", lambda wait: None)
    rows = [Row("sql", writer_drain, 2)]
    assert await late_when_silent(rows, "psycopg", OVERRUN) == rows


@pytest.mark.robustness
async def test_without_a_shared_timeout_a_send_outlasts_its_limit(late_when_silent, monkeypatch):
    monkeypatch.setattr(protocol, "RESEND_TIME", math.inf)
    rows = [row for row in ROWS if row.scenario is job_send]
    assert await late_when_silent(rows, "psycopg", OVERRUN) == rows


@pytest.mark.robustness
@pytest.mark.parametrize(
    ("silent", "driver"),
    [*(("sql", driver) for driver in DRIVERS), ("redis", "psycopg"), ("redis", "asyncpg")],
)
async def test_limits_hold_in_a_partition(network, silent, driver):
    redis = servers.valkey(network.host("cache"))
    database = start_database(network.host("db"), driver)

    @contextlib.contextmanager
    def partition():
        network.cut(network.app, {"sql": database, "redis": redis}[silent].host)
        yield
        network.repair()

    new_site = partial(SqlSite, redis.url, with_driver(database.url, driver), database.direct_url)
    rows = [row for row in ROWS if row.silent == silent]
    assert await late_rows(rows, new_site, partition(), OVERRUN) == []


@pytest.mark.robustness
@pytest.mark.parametrize("driver", ["psycopg", "psycopg_async", "asyncpg"])
def test_process_exits_in_a_partition(network, driver):
    redis = servers.valkey(network.host("cache"))
    database = start_database(network.host("db"), driver)
    process = network.app.start(
        *(sys.executable, "-m", "support.programs.exiting_site"),
        *(redis.url, str(with_driver(database.url, driver)), database.direct_url),
        cwd=Path(__file__).parents[1],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert process.stdout.readline() == b"ready\n", network.app.log.read_text()
    network.cut(network.app, database.host)
    process.stdin.close()
    assert process.stdout.readline() == b"exiting\n", network.app.log.read_text()
    started = time.monotonic()
    # The interpreter's own clean-up follows this line, and takes seconds on a busy machine.
    assert process.stdout.readline() == b"exited\n", network.app.log.read_text()
    print("Seconds to exit:", seconds := time.monotonic() - started)
    assert seconds < CLOSE_TIME + OVERRUN
    assert "Traceback" not in network.app.log.read_text()
