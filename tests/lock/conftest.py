"""Fixtures for lock tests: clients on the shared server and a fault-injecting proxy."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from fencepost.lock import protocol
from support.adapters.lock import LockFace
from support.require import require
from support.servers.proxy import Proxy
from support.servers.valkey import ServerProcess, find_binary

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator


@pytest.fixture(scope="session", params=["valkey", "redis"])
def either_url(request: pytest.FixtureRequest) -> Iterator[str]:
    """The URL of a shared server, once for Valkey and once for Redis."""
    require(request.param, find_binary(request.param) is not None)
    with ServerProcess(request.param) as server:
        yield server.url


@pytest.fixture
async def open_face(server_url: str, namespace: str) -> AsyncIterator[Callable[..., LockFace]]:
    """A factory for sync or async clients that share one namespace."""
    made: list[LockFace] = []

    def one(kind: str = "async", url: str = server_url, **wire: Any) -> LockFace:
        if url == server_url:  # No faults are injected here, so allow for a slow machine.
            wire = {"budget": 20.0, **wire}
        made.append(LockFace(kind, url, namespace, **wire))
        return made[-1]

    yield one
    for face in made:
        await face.close()


@pytest.fixture
def face(kind: str, open_face: Callable[..., LockFace]) -> LockFace:
    """A client of the API under test, sync or async."""
    return open_face(kind)


@pytest.fixture
def rival(open_face: Callable[..., LockFace]) -> LockFace:
    """A second, async client."""
    return open_face()


@pytest.fixture
def proxy(server: ServerProcess) -> Iterator[Proxy]:
    """A proxy in front of the shared server."""
    with Proxy(server) as proxy:
        yield proxy


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable polling and waiter expiry, so that only a notification can wake a waiter."""
    monkeypatch.setattr(protocol, "STAY", 600.0)
    monkeypatch.setattr(protocol, "_STAY_MS", 600_000)
