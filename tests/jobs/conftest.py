"""Queues on the shared server, in a namespace of their own."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from fencepost import AsyncClient, Client
from support.worlds.jobs import QueueDriver

if TYPE_CHECKING:
    from collections.abc import AsyncIterator


@pytest.fixture
def driver(client: Client) -> QueueDriver:
    return QueueDriver(client)


@pytest.fixture
async def aclient(server_url: str, namespace: str) -> AsyncIterator[AsyncClient]:
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        yield client
