"""An async loader that outlasts its ASGI request gives its database connection back."""

import asyncio
import contextlib
import contextvars
import gc
import threading
import weakref

import pytest
from asgiref.sync import SyncToAsync, ThreadSensitiveContext, sync_to_async
from django.core.signals import request_finished, request_started
from django.db import DatabaseError, connection, connections, transaction
from django.db.backends.signals import connection_created

from fencepost import AsyncClient, WaitTimeout
from fencepost._libraries.django import undocumented
from fencepost.cache.engine import reads, timeout
from fencepost.local import LocalCache
from support.until import until


@pytest.fixture
def opened(connect_database, sqlite_url):
    """Every connection that has been opened."""
    connect_database(sqlite_url)
    opened = []

    def record(connection, **_):
        opened.append(connection)

    connection_created.connect(record)
    yield opened
    connection_created.disconnect(record)
    for each in opened:
        each.inc_thread_sharing()
        each.close()


@pytest.fixture
async def cache(server_url, namespace):
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        yield client.cache("reports", stale=600)


async def end_request():
    await sync_to_async(request_finished.send)(None)


@contextlib.asynccontextmanager
async def request():
    """Do what Django's ASGI handler does around a view."""
    async with ThreadSensitiveContext():
        await sync_to_async(request_started.send)(None, scope={})
        yield
        await end_request()


def query():
    with connection.cursor() as cursor:
        cursor.execute("SELECT 42")
        return cursor.fetchone()[0]


def held_loader():
    go = asyncio.Event()

    async def load():
        await go.wait()
        return await sync_to_async(query)()

    return load, go


async def still_open(opened):
    """Return the number of open connections, once the tasks that close them have ended."""
    await until(lambda: all(each.get_name() != "fencepost-close" for each in asyncio.all_tasks()))
    return sum(each.connection is not None for each in opened)


async def start(work):
    """Start a read that continues after its request, as one that another request has joined."""
    task = asyncio.ensure_future(work)
    await asyncio.sleep(0)
    return task


async def refresh_after_request(cache):
    load, go = held_loader()
    await cache.refresh("k", lambda: 1)
    await cache.invalidate("k", hard=False)
    async with request():
        assert await cache.get("k", load) == 1
    go.set()
    assert await cache.get("k", load, stale=0) == 42


@pytest.mark.parametrize("closes", [True, False], ids=["closes", "control"])
async def test_background_refresh(cache, opened, monkeypatch, closes):
    if not closes:
        monkeypatch.setattr(timeout, "closing_after_request", contextlib.nullcontext)
    await refresh_after_request(cache)
    assert (len(opened), await still_open(opened)) == (1, 0 if closes else 1)


@pytest.fixture
def pool(connect_database, postgres_url):
    connect_database(postgres_url, pool={"min_size": 1, "max_size": 1, "timeout": 20})
    database = connections["default"]
    yield database.pool
    database.close_pool()


async def test_pool_gets_every_connection_back(pool, cache):
    for _ in range(3):
        await refresh_after_request(cache)
    await still_open([])
    assert pool.get_stats()["pool_available"] == 1


async def test_load_of_a_local_cache_whose_visitor_has_left(opened):
    cache, (load, go) = LocalCache(10), held_loader()
    async with request():
        view = await start(cache.aget_or_load("k", load))
        view.cancel()
    go.set()
    await until(lambda: cache.get("k") == 42)
    assert (len(opened), await still_open(opened)) == (1, 0)


async def test_query_in_the_thread_of_the_request_just_after_its_end(cache, opened):
    has_queried, may_end = asyncio.Event(), asyncio.Event()
    query_later, go = held_loader()

    async def load():
        await query_later()
        has_queried.set()
        return await may_end.wait()

    async with ThreadSensitiveContext():
        read = await start(cache.get("k", load))
        await until(lambda: cache.stats()["loads"])
        await end_request()
        go.set()
        await has_queried.wait()
    may_end.set()
    await read
    assert (len(opened), await still_open(opened)) == (1, 0)


async def test_loader_that_is_cancelled_before_it_has_connected(cache, opened):
    has_begun, may_connect, go = threading.Event(), threading.Event(), asyncio.Event()

    async def load():
        await go.wait()
        await sync_to_async(lambda: (has_begun.set(), may_connect.wait(), query()))()

    async with request():
        read = await start(cache.get("k", load))
        await until(lambda: cache.stats()["loads"])
    go.set()
    await until(has_begun.is_set)
    cache._flights.find("k").state.load.stop()  # As at load_timeout.
    with pytest.raises(WaitTimeout):
        await read
    may_connect.set()
    await until(lambda: opened and opened[0].connection is None)
    assert (await still_open(opened), len(opened)) == (0, 1)


@pytest.fixture
def no_collector():
    """A large process rarely collects old objects."""
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize("fails_in", ["a service", "a query", "a wrapped query", "nothing"])
async def test_refresh_leaves_no_thread(cache, opened, no_collector, monkeypatch, fails_in):
    go = asyncio.Event()
    contexts = []
    monkeypatch.setattr(reads.log, "disabled", True)  # pytest would keep the record's traceback.

    def fail():
        connection.cursor().execute("SELECT * FROM missing")

    async def load():
        await go.wait()
        if fails_in == "a service":
            raise ConnectionError
        if fails_in == "a wrapped query":
            try:
                await sync_to_async(fail)()
            except DatabaseError as error:
                raise LookupError from error
        return await sync_to_async(fail if fails_in == "a query" else query)()

    async def visit():
        async with request():
            contexts.append(weakref.ref(SyncToAsync.thread_sensitive_context.get()))
            assert await cache.get("k", load) == 1

    await cache.get("k", lambda: 1)
    await cache.invalidate("k", hard=False)
    await asyncio.create_task(visit())
    go.set()
    await until(lambda: contexts[0]() is None)  # asgiref keeps a thread for as long as its request.
    assert [each.connection for each in opened] == ([] if fails_in == "a service" else [None])


async def test_connection_stays_until_the_last_load_has_ended(cache, opened):
    (first, first_go), (second, second_go) = held_loader(), held_loader()
    async with request():
        loads = [await start(cache.get(1, first)), await start(cache.get(2, second))]
        await until(lambda: cache.stats()["loads"] == 2)
    first_go.set()
    await loads[0]
    assert await still_open(opened) == 1
    second_go.set()
    await loads[1]
    assert (len(opened), await still_open(opened)) == (1, 0)


@pytest.mark.parametrize("asgiref", ["installed", "without the calling task"])
async def test_task_that_outlasts_its_failed_loader(cache, opened, monkeypatch, asgiref):
    if asgiref != "installed":
        monkeypatch.setattr(undocumented, "calling_task", lambda _: None)
    rows, go = held_loader()
    tasks = []

    async def load():
        tasks.append(asyncio.create_task(rows()))
        raise ConnectionError

    async with request():
        with pytest.raises(ConnectionError):
            await cache.get("k", load)
    go.set()
    await tasks[0]
    await until(lambda: opened[0].connection is None)


async def test_connection_of_a_running_request_stays(cache, opened):
    async with request():
        await cache.get("k", sync_to_async(query))
        assert await still_open(opened) == 1


@pytest.mark.parametrize("use", ["opened it", "has a transaction", "queried it"])
async def test_connection_of_the_applications_own_late_task_stays(cache, opened, use):
    go = asyncio.Event()

    async def load():
        await sync_to_async(query)()
        if use == "queried it":
            await asyncio.create_task(sync_to_async(query)(), context=task_context)
        if use == "has a transaction":
            await sync_to_async(transaction.set_autocommit)(False)

    async def task():
        await go.wait()
        if use == "opened it":
            await sync_to_async(query)()
        await cache.get("late", load)

    async with request():
        await cache.get("early", lambda: 1)
        late = await start(task())
        task_context = contextvars.copy_context()
    go.set()
    await late
    assert await still_open(opened) == 1
