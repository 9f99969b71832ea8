"""Cache decorators on a page of models whose timestamps carry a ``ZoneInfo``, as psycopg's do."""

import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import datetime
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

from pydantic import BaseModel

from benches.clients import RunRound, in_coroutines


class Product(BaseModel):
    id: UUID
    name: str
    price: Decimal
    labels: list[str]
    added: datetime


PAGE = [
    Product(
        id=UUID(int=number),
        name=f"Product {number}",
        price=Decimal(number) / 100,
        labels=["new", "sale"],
        added=datetime(2026, 3, 1 + number % 28, tzinfo=ZoneInfo("Europe/Berlin")),
    )
    for number in range(100)
]


async def page(number: int) -> list[Product]:
    return PAGE


async def _rounds(cached: Callable[[int], Awaitable[object]], step: int) -> RunRound:
    assert await cached(0) == await cached(0) == PAGE
    numbers = itertools.count(step, step)
    return in_coroutines(lambda: cached(next(numbers)), 1)


async def fencepost(url: str, step: int) -> AsyncIterator[RunRound]:
    from fencepost import AsyncClient

    async with AsyncClient.from_url(url) as client:
        yield await _rounds(client.cache("pages", ttl=600).cached()(page), step)


async def cashews(url: str, step: int) -> AsyncIterator[RunRound]:
    from cashews import Cache

    cache = Cache()
    cache.setup(url)
    yield await _rounds(cache(ttl=600)(page), step)
    await cache.close()
