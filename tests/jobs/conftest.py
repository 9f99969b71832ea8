"""Queues on the shared server, in a namespace of their own."""

import pytest

from fencepost import AsyncClient
from support.worlds.jobs import QueueDriver


@pytest.fixture
async def aclient(server_url, namespace, defaults):
    async with AsyncClient.from_url(server_url, namespace=namespace, defaults=defaults) as client:
        yield client


@pytest.fixture
def driver(client):
    return QueueDriver(client)
