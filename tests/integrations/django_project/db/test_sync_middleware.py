"""Behind sync-only middleware, asgiref 3.9 and later refuse a loader's queries after its request."""

import asyncio
from dataclasses import replace

import asgiref
import pytest
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async

from fencepost import AsyncClient
from fencepost._libraries.django import late_connections
from fencepost.cache.engine import local_state, reads
from fencepost.cache.views import view
from fencepost.local import LocalCache
from support.until import until

REFUSES = tuple(map(int, asgiref.__version__.split(".")[:2])) >= (3, 9)
only_if_refused = pytest.mark.skipif(not REFUSES, reason="this asgiref runs late queries")


@pytest.fixture
async def cache(server_url, namespace, monkeypatch):
    monkeypatch.setattr(local_state, "_MIN_RETRY_DELAY", 0)
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        cache = client.cache("reports", stale=600, error_ttl=600, lease=60, load_timeout=600)
        await cache.get_many([1, 2], lambda keys: dict.fromkeys(keys, "old"))
        await cache.invalidate(1, 2, hard=False)
        yield cache


def visit(page):
    """Run an async view as Django's ASGI handler does behind one sync-only middleware."""

    async def call_view():
        return await page()

    async def handle():
        async with ThreadSensitiveContext():
            return await sync_to_async(async_to_sync(call_view))()

    return asyncio.create_task(handle())


async def query():
    return await sync_to_async(str)("new")


async def wrapped_query():
    try:
        return await query()
    except Exception as error:
        raise LookupError from error


async def grouped_query():
    async with asyncio.TaskGroup() as group:
        task = group.create_task(query())
    return task.result()


class Loader:
    """Holds a load until ``go`` is set."""

    def __init__(self, load=query):
        self.load = load
        self.has_begun = asyncio.Event()
        self.go = asyncio.Event()

    async def one(self):
        self.has_begun.set()
        await self.go.wait()
        return await self.load()

    async def many(self, keys):
        return dict.fromkeys(keys, await self.one())


async def get(cache, loader):
    return await cache.get(1, loader.one)


async def get_many(cache, loader):
    return (await cache.get_many([1], loader.many))[1]


async def refresh_after_its_request(cache, read=get, load=query):
    loader = Loader(load)
    assert await visit(lambda: read(cache, loader)) == "old"
    loader.go.set()
    await until(lambda: not cache._flights._tasks)


@pytest.mark.parametrize("load", [query, wrapped_query, grouped_query])
@pytest.mark.parametrize("read", [get, get_many])
async def test_next_reader_gets_the_new_value(cache, read, load):
    await refresh_after_its_request(cache, read, load)
    loader = Loader(load)
    loader.go.set()
    assert await visit(lambda: read(cache, loader)) == "new"


@only_if_refused
@pytest.mark.parametrize("read", [get, get_many])
async def test_reader_waits_for_a_load_that_takes_longer_than_wait(cache, read):
    cache.options = replace(cache.options, wait=0)
    await refresh_after_its_request(cache, read)
    loader = Loader()
    reader = visit(lambda: read(cache, loader))
    await loader.has_begun.wait()
    loader.go.set()
    assert await reader == "new"


@only_if_refused
async def test_control_value_stays_old_if_no_reader_waits(cache, monkeypatch):
    monkeypatch.setattr(reads, "outlived_request", lambda _: False)
    monkeypatch.setattr(cache._failures, "backing_off", lambda *_: False)
    for _ in range(3):
        await refresh_after_its_request(cache)
    assert (await cache.peek(1)).value == "old"


@only_if_refused
async def test_other_readers_and_other_keys_do_not_wait(cache, caplog):
    await refresh_after_its_request(cache)
    assert "one later reader will wait" in caplog.text
    assert await visit(lambda: cache.get(2, Loader().one)) == "old"
    loader = Loader()
    first = visit(lambda: get(cache, loader))
    await loader.has_begun.wait()
    assert await visit(lambda: get(cache, loader)) == "old"
    loader.go.set()
    assert await first == "new"


@only_if_refused
@pytest.mark.parametrize(("budget", "second"), [(0, "old"), (600, "new")], ids=["spent", "control"])
async def test_page_leaves_its_other_stale_keys_to_later_requests(
    cache, monkeypatch, budget, second
):
    monkeypatch.setattr(late_connections, "_WAIT_BUDGET", budget)
    for key in (1, 2):
        await refresh_after_its_request(
            cache, lambda _, loader, key=key: cache.get(key, loader.one)
        )
    held = Loader()

    async def page():
        return [await cache.get(1, query), await cache.get(2, query if budget else held.one)]

    assert await visit(page) == ["new", second]
    held.go.set()
    await until(lambda: not cache._flights._tasks)
    assert await visit(lambda: cache.get(2, query)) == "new"


async def test_no_reader_waits_after_a_failure_of_the_source(cache, monkeypatch):
    async def fail():
        raise RuntimeError("CurrentThreadExecutor already quit or is broken")

    monkeypatch.setattr(cache._failures, "backing_off", lambda *_: False)
    await refresh_after_its_request(cache, load=fail)
    assert await visit(lambda: get(cache, Loader())) == "old"


@only_if_refused
@pytest.mark.parametrize("read", [get, get_many])
@pytest.mark.parametrize(("pause", "value"), [(600, "old"), (0, "new")], ids=["paused", "over"])
async def test_no_reader_waits_again_soon_for_a_source_that_is_down(
    cache, monkeypatch, read, pause, value
):
    async def query_and_fail():
        await query()
        raise TimeoutError

    monkeypatch.setattr(local_state, "_WAIT_PAUSE", pause)
    monkeypatch.setattr(cache._failures, "backing_off", lambda *_: False)
    await refresh_after_its_request(cache, read)
    failing = Loader(query_and_fail)
    failing.go.set()
    assert await visit(lambda: read(cache, failing)) == "old"  # This reader finds the failure.
    await refresh_after_its_request(cache, read)
    loader = Loader()
    if value == "new":
        loader.go.set()
    assert await visit(lambda: read(cache, loader)) == value
    loader.go.set()


@pytest.fixture(params=[True, pytest.param(False, marks=only_if_refused)], ids=["on", "control"])
def takeover(request, monkeypatch):
    monkeypatch.setattr(
        view, "_providers", []
    )  # With the installed app, any failure is retried once.
    if not request.param:
        monkeypatch.setattr(late_connections, "outlived_request", lambda _: False)
    return request.param


@pytest.mark.parametrize("kind", ["native", "local"])
async def test_reader_takes_over_the_load_of_a_visitor_who_has_left(cache, kind, takeover):
    local = LocalCache(10)
    read = cache.get if kind == "native" else local.aget_or_load
    loader = Loader()

    def callers():
        if kind == "native":
            return cache._flights.find("3").callers
        return local._store.flights.by_key[3][asyncio.get_running_loop()].waiters

    async def leave():
        task = asyncio.create_task(read(3, loader.one))
        await loader.has_begun.wait()
        return task

    first = await visit(leave)
    second = visit(lambda: read(3, query))
    await until(lambda: callers() == 2)
    first.cancel()
    loader.go.set()
    if takeover:
        assert await second == "new"
    else:
        with pytest.raises(RuntimeError, match="CurrentThreadExecutor"):
            await second
