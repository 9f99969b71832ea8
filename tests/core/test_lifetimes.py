"""A closed client and a finished request are freed, whichever feature they have used."""

import asyncio
import contextlib
import functools
import gc
import inspect
import weakref
from typing import Annotated

import pytest

from fencepost import AsyncClient, Client, Unavailable
from fencepost._serialization.hints import deferred_hints, lazy_signature
from fencepost.cache import NearOptions
from fencepost.cache.engine.local_state import RecentFailures
from fencepost.jobs import outbox
from fencepost.likes import SqlLikes
from fencepost.local import LocalCache
from fencepost.sql.gate import SqlGate
from support.servers.valkey import ServerProcess
from support.until import until, until_sync
from support.worlds.likes import TABLES, activities, open_database


class Request:
    def read(self, id: int) -> int:
        return id


def alive(references):
    gc.collect()
    return sum(reference() is not None for reference in references)


async def done(result):
    return await result if inspect.isawaitable(result) else result


@contextlib.asynccontextmanager
async def using(manager, client):
    async with contextlib.AsyncExitStack() as stack:
        if isinstance(client, AsyncClient):
            yield await stack.enter_async_context(manager)
        else:
            yield stack.enter_context(manager)


async def cache(client, engine, request):
    for options in ({}, {"near": NearOptions()}, {"max_loads_total": 2}):
        prices = client.cache(f"prices{[*options]}", **options)
        await done(prices.get(1, lambda: request.read(1)))
    client.observe(lambda event, prices=prices: None)  # Now the client leads to its cache twice.


async def cached_function(client, engine, request):
    async def read(id: int) -> int:
        return request.read(id)

    function = read if isinstance(client, AsyncClient) else request.read
    await done(client.cache("prices").cached("price:{id}")(function)(1))


async def write_behind(client, engine, request):
    gate = SqlGate(engine)
    gate.create_tables()
    writer = client.cache("drafts", shards=1).behind(lambda batch: None, gate=gate)
    await done(writer.set("key", 1))
    await done(writer.drain())


async def likes(client, engine, request):
    with engine.begin() as connection:
        connection.execute(activities.insert().values(id=1))
    posts = client.likes("posts", store=SqlLikes(engine, **TABLES), shards=1, keep_warm=True)
    await done(posts.like(1, "ann"))
    await done(posts.status_many([1], "ann"))


async def locks(client, engine, request):
    for lock in (client.lock("a"), client.semaphore("b", permits=2), client.rwlock("c").read()):
        async with using(lock, client):
            pass


async def election(client, engine, request):
    campaign = client.election("feed")

    async def lead(term):
        campaign.stop()

    await done(campaign.run(lead if isinstance(client, AsyncClient) else lambda _: campaign.stop()))


async def jobs(client, engine, request):
    queue = client.jobs("mail")
    task = queue.job(name="send", time_limit=60)(lambda: None)
    outbox.create_tables(engine)
    with engine.begin() as connection:
        outbox.add(connection, task)
    job = await done(task.send())
    async with using(queue.worker(), client):
        await done(job.result(wait=30))


async def hot_keys(client, engine, request):
    await done(client.hotkeys.start())
    await done(client.cache("prices").get(1, lambda: request.read(1)))


@pytest.mark.parametrize("kind", [Client, AsyncClient])
@pytest.mark.parametrize(
    "use", [cache, cached_function, write_behind, likes, locks, election, jobs, hot_keys]
)
async def test_request_and_client_are_freed(kind, use, server_url, namespace, tmp_path, auto_flush):
    engine = open_database(tmp_path / "site.db")

    async def serve():
        client = kind.from_url(server_url, namespace=namespace)
        async with using(client, client):
            request = Request()
            finished = weakref.ref(request)
            await use(client, engine, request)
            del request
            await until(lambda: not alive([finished]))
        return weakref.ref(client)

    closed = await asyncio.create_task(serve())
    await until(lambda: not alive([closed]))
    engine.dispose()


def test_open_client_keeps_its_cache_and_what_it_owes():
    with ServerProcess(aof="always") as server:
        client = Client.from_url(server.url)
        client.cache("prices").set(1, "old")
        server.stop()
        with contextlib.suppress(Unavailable):
            client.cache("prices").invalidate(1)
        references = [weakref.ref(client), weakref.ref(client.cache("prices"))]
        del client
        assert alive(references) == 2
        server.start()
        with references[0](), Client.from_url(server.url) as other:
            until_sync(lambda: other.cache("prices").get(1, lambda: "new") == "new")


def closure(request):
    def read(id: "int", session: "Unknown" = None) -> "int":  # noqa: F821
        return request.read(id)

    return read


def through_a_dict(request):
    environ = {"request": request}
    return lambda id: environ["request"].read(id)


KEYS = {
    "default": lambda id: None,
    "template": lambda id: "price:{id}",
    "function": lambda id: lambda id, *_: f"price:{id}",
    "template per request": lambda id: f"tenant{id}:{{id}}",
}


@pytest.mark.parametrize("key", KEYS)
@pytest.mark.parametrize(
    "capture",
    [
        closure,
        lambda request: request.read,
        lambda request: functools.partial(Request.read, request),
    ],
    ids=["closure", "method", "partial"],
)
def test_cached_function_keeps_no_request(client, capture, key):
    assert alive([view(client.cache("prices"), capture, key, id) for id in range(4)]) == 0


@pytest.mark.parametrize("key", KEYS)
def test_only_the_last_dict_is_kept(client, key):
    assert alive([view(client.cache("prices"), through_a_dict, key, id) for id in range(4)]) == 1


def view(cache, capture, key, id):
    request = Request()
    read = cache.cached(KEYS[key](id))(capture(request))
    assert read(id) == cache.get(read.key(id), lambda: "missed") == id
    return weakref.ref(request)


@pytest.mark.parametrize("key", KEYS)
def test_undefined_annotation_keeps_no_request(client, key):
    def capture(request):
        def read(id: int, session: Unknown | None = None) -> int:  # noqa: F821
            return request.read(id)

        return read

    assert alive([view(client.cache("prices"), capture, key, id) for id in range(4)]) == 0


def test_deferred_hints_keep_aliases_and_leave_metadata_alone():
    class Lazy:
        def __repr__(self):
            raise RuntimeError("translations are not loaded yet")

    row = tuple[int, str]

    def read() -> Annotated[list["row"], Lazy()]:
        return [row()]

    assert deferred_hints(read, lazy_signature(read))() == {"return": list[row]}


def test_local_cache_keeps_no_request():
    prices = LocalCache(10)
    request = Request()
    finished = weakref.ref(request)
    assert prices.get_or_load(1, functools.partial(request.read, 1)) == 1
    del request
    assert not alive([finished])


def test_failed_load_is_freed_after_its_error_ttl():
    failures = RecentFailures(error_ttl=5)
    request = Request()
    finished = weakref.ref(request)
    failures.add("a", 0, ValueError(request))
    del request
    failures.add("b", 4)
    assert alive([finished])
    failures.add("c", 6)
    assert not alive([finished])
