"""The lifespan and the example, in real FastAPI applications."""

import asyncio
import inspect
import runpy
import threading
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from fastapi import FastAPI, Request
from fastapi.testclient import TestClient
from sqlalchemy import create_engine

from fencepost import AsyncClient, Client, ClientClosed, Refused
from fencepost.cache import NearOptions
from fencepost.integrations.fastapi import lifespan
from fencepost.jobs import outbox
from support.until import until_sync

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator


@pytest.mark.parametrize("asynchronous", [False, True], ids=["sync", "async"])
def test_shutdown_drains_the_writes_of_the_last_job(
    asynchronous, client, server_url, sqlite_url, request
):
    engine = create_engine(sqlite_url)
    request.addfinalizer(engine.dispose)
    outbox.create_tables(engine)
    client_type, relay_type = (
        (AsyncClient, outbox.AsyncRelay) if asynchronous else (Client, outbox.Relay)
    )
    app_client = client_type.from_url(server_url, namespace=client.namespace)
    queue, saved, started = app_client.jobs("work"), [], threading.Event()
    writer = app_client.cache("drafts", shards=1, on_down="raise").behind(
        lambda batch: saved.extend(entry.value for entry in batch), gate=None, flush_delay=20
    )

    @queue.job(name="slow")
    async def slow(value):
        started.set()
        await asyncio.sleep(0.2)  # Shutdown begins in the meantime.
        if inspect.isawaitable(result := writer.set("key", value)):
            await result
        with engine.begin() as connection:
            outbox.add(connection, slow.after(3600), value)

    # The services are deliberately listed in the wrong order.
    services = [queue, writer, relay_type(app_client, engine, every=3600)]
    app = FastAPI(lifespan=lifespan(*services, *([app_client] if asynchronous else [])))
    for run in (1, 2):
        started.clear()
        with TestClient(app):
            client.jobs("work").task("slow").send(run)
            until_sync(started.is_set)
        assert saved[-1] == run
        assert client.jobs("work").count().due == run
        assert app_client.closed is asynchronous
    if not asynchronous:
        app_client.close()


def test_failed_startup_stops_the_services_that_started(client):
    steps = []

    @contextmanager
    def working():
        try:
            yield
        finally:
            steps.append(("stopped", client.closed))

    @contextmanager
    def broken():
        yield 1 / 0

    app = FastAPI(lifespan=lifespan(working, broken, client))
    with pytest.raises(ZeroDivisionError), TestClient(app):
        pass
    assert steps == [("stopped", False)]
    assert client.closed


@pytest.mark.parametrize("embedded", [False, True])
def test_sync_client_and_its_features_start_twice(server_url, namespace, tmp_path, embedded):
    client = (
        Client.embedded(tmp_path) if embedded else Client.from_url(server_url, namespace=namespace)
    )
    cache, queue = client.cache("items", near=NearOptions()), client.jobs("work")
    locks = [client.lock("plain"), client.lock("careful", after_restart="wait")]

    @queue.job()
    def double(number: int) -> int:
        return 2 * number

    app = FastAPI(lifespan=lifespan(client, queue))
    for number in (1, 2):
        with TestClient(app):
            cache.set("k", double.send(number).result(wait=30))
            until_sync(lambda: cache.peek("k") and cache._local.near.get("k"))
            assert cache.get("k", pytest.fail) == 2 * number
            with locks[0]:
                assert [bool(lock.locked_by()) for lock in locks] == [True, False]
        with pytest.raises(ClientClosed):
            client.command("PING")


def test_invalid_services_are_rejected(client):
    for service in (client.cache("items"), client.jobs("work").worker(), asyncio.sleep, None):
        with pytest.raises(Refused):
            lifespan(service)
    with pytest.raises(Refused), TestClient(FastAPI(lifespan=lifespan(lambda: None))):
        pass


@pytest.mark.usefixtures("server")  # The embedded server needs the same binary.
def test_example(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    example = Path(__file__).parents[2] / "examples" / "fastapi_shop.py"
    kettle = {"name": "Kettle", "cents": 2500}
    with TestClient(runpy.run_path(str(example))["app"]) as http:
        until_sync(lambda: "fencepost_backlog_up 1.0" in http.get("/metrics").text, interval=0.1)
        assert http.get("/products/1").status_code == 404
        assert http.get("/products").json() == []
        assert http.put("/products/1", json=kettle).status_code == 200
        assert http.put("/products/2", json=kettle | {"cents": 1}).status_code == 409
        assert http.get("/products/1").json() == kettle
        assert http.get("/products").json() == [kettle]
        for line in ('jobs_done_total{queue="shop"} 1.0', "outbox_delivered_total 1.0"):
            until_sync(lambda line=line: line in http.get("/metrics").text, interval=0.1)
    assert capsys.readouterr().out == "'Kettle' now costs 2500 cents\n"


def test_existing_lifespan_gets_the_application_and_keeps_its_state(client):
    closed = []

    @asynccontextmanager
    async def existing(app):
        yield {"title": app.title}
        closed.append(client.closed)

    app = FastAPI(title="Shop", lifespan=lifespan(existing, client))

    @app.get("/")
    def title(request: Request):
        return request.state.title

    with TestClient(app) as http:
        assert http.get("/").json() == "Shop"
    assert closed == [False]


def test_lifespan_may_be_annotated_with_an_import_for_type_checkers():
    @asynccontextmanager
    async def database(app: FastAPI) -> AsyncIterator[dict[str, str]]:
        yield {"pool": "open"}

    @contextmanager
    def mail() -> Iterator[dict[str, str]]:
        yield {"mail": "open"}

    with TestClient(FastAPI(lifespan=lifespan(database, mail))) as web:
        assert web.app_state == {"pool": "open", "mail": "open"}
