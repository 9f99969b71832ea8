"""Fixtures for election tests: clients on the shared server and a fault-injecting proxy."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from support.servers.proxy import Proxy
from support.worlds.election import ElectionFace

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator

    from support.servers.valkey import ServerProcess


@pytest.fixture
async def open_face(server_url: str, namespace: str) -> AsyncIterator[Callable[..., ElectionFace]]:
    """A factory for sync or async clients that share one namespace."""
    made: list[ElectionFace] = []

    def one(kind: str = "async", url: str = server_url, **wire: Any) -> ElectionFace:
        if url == server_url:  # No faults are injected here, so allow for a slow machine.
            wire = {"budget": 20.0, **wire}
        made.append(ElectionFace(kind, url, namespace, **wire))
        return made[-1]

    yield one
    for face in made:
        await face.close()


@pytest.fixture
def face(kind: str, open_face: Callable[..., ElectionFace]) -> ElectionFace:
    """A client of the API under test, sync or async."""
    return open_face(kind)


@pytest.fixture
def rival(open_face: Callable[..., ElectionFace]) -> ElectionFace:
    """A second, async client."""
    return open_face()


@pytest.fixture
def proxy(server: ServerProcess) -> Iterator[Proxy]:
    """A proxy in front of the shared server."""
    with Proxy(server) as proxy:
        yield proxy
