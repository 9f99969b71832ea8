"""The manual's ``SourceView`` protects a request's asyncpg connection, with the line from its table."""

import asyncio
import re
from unittest.mock import Mock

import pytest

from fencepost import AsyncClient
from fencepost.cache import SourceView
from support.releases import ROOT
from support.until import until

asyncpg = pytest.importorskip("asyncpg")


def documented_view(connection, product):
    page = (ROOT / "docs/cache.md").read_text("utf-8")
    source = re.search(r"class ConnectionView.*?\n\n\n", page, re.DOTALL)[0]
    has_written = re.search(r"\| asyncpg \| `(.*)` \|", page)[1]
    names = {"SourceView": SourceView}
    exec(source.replace("self.connection.in_transaction", has_written), names)
    return names["ConnectionView"](connection)


with_and_without_view = pytest.mark.parametrize(
    "view", [documented_view, None], ids=["manual", "control"]
)


@pytest.fixture
async def aclient(server_url, namespace):
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        yield client


@pytest.fixture
async def connection(postgres_url):
    connection = await asyncpg.connect(re.sub(r"\+\w+", "", postgres_url, count=1))
    yield connection
    await connection.close()


@with_and_without_view
async def test_rolled_back_price_is_not_cached(aclient, connection, view):
    @aclient.cache("prices").cached("price:{product}", session=view, complete_key=not view)
    async def price(connection, product: int) -> int:
        return await connection.fetchval("SELECT price FROM lamp")

    await connection.execute("CREATE TABLE lamp AS SELECT 49 AS price")
    await connection.execute("BEGIN; UPDATE lamp SET price = 0")
    assert await price(connection, 1) == 0
    await connection.execute("ROLLBACK")
    assert await price(connection, 1) == (49 if view else 0)


@with_and_without_view
async def test_load_leaves_the_connection_of_a_cancelled_request(aclient, connection, view):
    cache = aclient.cache("prices")
    finish = asyncio.Event()
    in_use = set()
    left, stays = (Mock(wraps=connection) for _ in range(2))

    @cache.cached("price:{product}", session=view, complete_key=not view)
    async def price(connection, product: int) -> int:
        in_use.add(connection)
        try:
            await finish.wait()
        finally:
            in_use.remove(connection)
        return 49

    first = asyncio.create_task(price(left, 1))
    await until(lambda: in_use)
    second = asyncio.create_task(price(stays, 1))
    [by_loop] = cache._flights._by_name.values()
    await until(lambda: any(flight.callers == 2 for flight in by_loop.values()))
    first.cancel()
    with pytest.raises(asyncio.CancelledError):
        await first
    assert (left in in_use) == (view is None)
    finish.set()
    assert await second == 49
