"""Fixtures for election tests: clients on the shared server and a fault-injecting proxy."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from support.servers.proxy import Proxy
from support.worlds.election import ElectionAdapter

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator

    from support.servers.valkey import ServerProcess


@pytest.fixture
async def open_adapter(
    server_url: str, namespace: str
) -> AsyncIterator[Callable[..., ElectionAdapter]]:
    """A factory for sync or async clients that share one namespace."""
    adapters: list[ElectionAdapter] = []

    def make(kind: str = "async", url: str = server_url, **wire: Any) -> ElectionAdapter:
        adapters.append(ElectionAdapter(kind, url, namespace, **wire))
        return adapters[-1]

    yield make
    for api in adapters:
        await api.close()


@pytest.fixture
def api(kind: str, open_adapter: Callable[..., ElectionAdapter]) -> ElectionAdapter:
    """A client of the API under test, sync or async."""
    return open_adapter(kind)


@pytest.fixture
def rival(open_adapter: Callable[..., ElectionAdapter]) -> ElectionAdapter:
    """A second, async client."""
    return open_adapter()


@pytest.fixture
def proxy(server: ServerProcess) -> Iterator[Proxy]:
    """A proxy in front of the shared server."""
    with Proxy(server) as proxy:
        yield proxy
