"""The cache under Django and gevent."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import django
from django.conf import settings
from django.db import connection
from django.db.backends.signals import connection_created

from fencepost import AsyncClient, Client
from support.forks import in_child
from support.process import SteppedProcess
from support.until import until_sync


def test_background_threads_close_their_django_connections(
    server_url: str, namespace: str, tmp_path: Path
) -> None:
    """Django closes connections after each request, but refresh and flusher threads serve none."""
    connections: list[Any] = []

    def load(*_: object) -> int:
        with connection.cursor() as cursor:
            cursor.execute("SELECT 42")
            (answer,) = cursor.fetchone()
            return int(answer)

    def in_background(client: Client) -> None:
        cache = client.cache("c", stale=600)
        assert cache.get("k", load, ttl=0.001) == 42  # Loads in the caller's thread.
        until_sync(lambda: cache.get("k", load) == 42 and len(connections) == 2)

    def in_flusher(client: Client) -> None:
        writes = client.cache("d", shards=1, on_down="raise").behind(load, gate=None)
        with writes.flusher():
            writes.set("k", 42)
            # Otherwise the final drain would save it in this thread.
            until_sync(lambda: not writes.backlog().values)

    async def on_loop() -> None:
        async with AsyncClient.from_url(server_url, namespace=namespace) as client:
            assert await client.cache("e").get("k", load) == 42

    def work() -> bytes:
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "x.db")}
        settings.configure(DATABASES={"default": database})
        django.setup()
        connection_created.connect(
            lambda connection, **_: connections.append(connection), weak=False
        )
        with Client.from_url(server_url, namespace=namespace) as client:
            in_background(client)
            in_flusher(client)
            asyncio.run(on_loop())
            foreground, *others = connections
            assert len(others) == 3
            until_sync(lambda: all(other.connection is None for other in others))
            assert foreground.connection is not None  # a request may be using it
        return b"closed"

    assert in_child(work).decode() == "closed"


def test_greenlets_share_a_load(server_url: str, namespace: str) -> None:
    worker = SteppedProcess("green_worker", server_url, namespace, "first")
    assert worker.read_line() == "read"
    worker.close()


def test_late_gevent_patching_is_rejected(server_url: str, namespace: str) -> None:
    """Greenlets would share thread-local state and receive each other's cancellation."""
    worker = SteppedProcess("green_worker", server_url, namespace, "late")
    assert "patch it first" in worker.read_line()
    worker.close()
