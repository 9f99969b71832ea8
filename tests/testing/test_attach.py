"""An application with a module-level client starts each test empty, away from its own server."""

import pytest

from fencepost import AsyncClient, Client, ClientClosed

APPLICATION = """
import asyncio, inspect
import pytest, sqlalchemy as sa
from fencepost import {kind} as Client
from fencepost.cache import NearOptions
from fencepost.likes import SqlLikes

metadata, saved = sa.MetaData(), []
key = lambda name: sa.Column(name, sa.Integer, primary_key=True)
posts = sa.Table("posts", metadata, key("id"), sa.Column("likes", sa.Integer, default=0))
rows = sa.Table("likes", metadata, key("activity_id"), key("user_id"))

def store(engine):
    return SqlLikes(engine, item=posts.c.id, count=posts.c.likes, likes=rows, liked_at=None)

client = Client.from_url({url!r}, namespace={namespace!r}, timeout=30)
cache, lock = client.cache("c", near=NearOptions()), client.lock("l")
writes = client.cache("w", shards=2, on_down="raise").behind(saved.extend, gate=None)
likes, queue = client.likes("posts", store=store(sa.create_engine("sqlite://"))), client.jobs("q")

async def call(result):
    return await result if inspect.isawaitable(result) else result

async def use(number):
    assert [await call(cache.get("k", lambda: number)) for _ in range(3)] == [number] * 3
    assert cache.stats()["loads"] == 1
    assert await call(lock.try_acquire())
    assert (await call(likes.like(1, 1, durability="committed"))).changed
    assert (await call(likes.like(1, 2 + number))).count == 2
    await call(writes.drain())
    assert not saved
    await call(writes.set("k", number))
    await call(queue.task("t").send())
    assert (await call(queue.count())).ready == 1

@pytest.mark.parametrize("number", range(3))
def test_starts_empty(fencepost_attach, fencepost_database, number):
    metadata.create_all(fencepost_database)
    with fencepost_database.begin() as connection:
        connection.execute(posts.insert().values(id=1))
    store(fencepost_database).create_tables()
    fencepost_attach(client, stores=dict(posts=store(fencepost_database)))
    asyncio.run(use(number))

def test_control_state_remains_without_the_fixture():
    assert asyncio.run(call(cache.get("k", lambda: "new"))) == 2
"""


@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
def test_attached_client_starts_each_test_empty(pytester, kind, client, server_url, namespace):
    pytester.makepyfile(APPLICATION.format(kind=kind, url=server_url, namespace=namespace))
    pytester.runpytest_subprocess("-p", "no:asyncio", "-x").assert_outcomes(passed=4)
    assert client.command("KEYS", f"*{namespace}*") == []


SHARED_LIFESPAN = """
import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from fencepost import {kind} as Client
from fencepost.integrations.fastapi import lifespan

client = Client.from_url({url!r}, namespace={namespace!r}, timeout=30)
cache, queue = client.cache("c"), client.jobs("q")
app = FastAPI(lifespan=lifespan(client, queue))

@queue.job()
def double(number: int) -> int:
    return 2 * number

if "{kind}" == "Client":
    @app.get("/")
    def run(number: int):
        return double.send(cache.get("k", lambda: number)).result(wait=30)
else:
    @app.get("/")
    async def run(number: int):
        return await (await double.send(await cache.get("k", lambda: number))).result(wait=30)

@pytest.fixture(scope="module")
def http(fencepost_session_attach):
    fencepost_session_attach(client)
    with TestClient(app) as http:
        assert http.get("/?number=9").json() == 18
        yield http

@pytest.mark.parametrize("number", range(2))
def test_starts_empty(http, fencepost_attach, number):
    fencepost_attach(client)
    assert http.get("/", params=dict(number=number)).json() == 2 * number
"""


@pytest.mark.parametrize("kind", ["Client", "AsyncClient"])
def test_application_that_runs_for_many_tests(pytester, kind, client, server_url, namespace):
    pytester.makepyfile(SHARED_LIFESPAN.format(kind=kind, url=server_url, namespace=namespace))
    pytester.runpytest_subprocess("-p", "no:asyncio", "-x").assert_outcomes(passed=2)
    assert client.command("KEYS", f"*{namespace}*") == []


SLOW_LOAD = """
import threading
from fencepost.likes.loading import loader

loader.BATCH_DELAY = 0.3
loader._SMALL_BATCH = -1

def test_load_is_due(fencepost_attach, fencepost_database):
    global likes
    fencepost_attach(client)
    metadata.create_all(fencepost_database)
    store(fencepost_database).create_tables()
    with fencepost_database.begin() as connection:
        connection.execute(posts.insert().values(id=1))
    likes = client.likes("warm", store=store(fencepost_database), keep_warm=True)
    assert likes.status(1, 1).count == 0
    assert "fencepost-load-warm" not in [thread.name for thread in threading.enumerate()]

def test_load_has_ended(fencepost_attach):
    assert client.command("DBSIZE") == 0
"""


def test_background_load_does_not_reach_the_next_test(pytester, server_url, namespace):
    application = APPLICATION.format(kind="Client", url=server_url, namespace=namespace)
    pytester.makepyfile(test_site=application + SLOW_LOAD)
    pytester.runpytest_subprocess("-p", "no:asyncio", "-k", "test_load").assert_outcomes(passed=2)


async def test_error_of_a_closed_client_names_the_fixture(server_url, namespace):
    with Client.from_url(server_url, namespace=namespace) as client:
        cache = client.cache("c")
        lock = client.lock("l")
    for call in (lambda: cache.get("k", int), lock.try_acquire):
        with pytest.raises(ClientClosed, match="fencepost_attach"):
            call()
    async with AsyncClient.from_url(server_url, namespace=namespace) as async_client:
        pass
    with pytest.raises(ClientClosed, match="fencepost_attach"):
        await async_client.command("PING")
