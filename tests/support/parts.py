"""Each part used once, as an application would: for servers of any topology.

parts = Parts(AsyncClient.from_url(url), tmp_path)
await parts.cache(); await parts.locks(); await parts.jobs(); await parts.likes()

Whatever can be called again is: names are new at each call, and what was there before is checked.
"""

from __future__ import annotations

import asyncio
import itertools
from typing import TYPE_CHECKING, Any

from fencepost import AsyncClient
from fencepost.likes import LikeOptions, SqlLikes
from support.worlds.likes import TABLES, add_item, open_database, rows_of

if TYPE_CHECKING:
    from pathlib import Path

LONG = 60.0
"""Seconds that a test never takes."""


class Parts:
    """Of one async client; what it did is looked at again by the next call."""

    def __init__(self, client: AsyncClient, path: Path, **likes: Any) -> None:
        self.client = client
        self._numbers = itertools.count(1)
        self._fences: list[int] = []
        self._engine = open_database(path / "app.db")
        self.items = 0
        self.store = SqlLikes(self._engine, **TABLES)
        self.hearts = client.likes("likes", store=self.store, options=LikeOptions(**likes))

    async def all(self) -> None:
        """Every part once."""
        await self.cache()
        await self.locks()
        await self.jobs()
        await self.likes()

    async def cache(self) -> None:
        """Load, hit, tags, many at once, invalidation."""
        number = next(self._numbers)
        products = self.client.cache("products", type=int, ttl=LONG)
        asked: list[str] = []

        async def load(key: str) -> int:
            asked.append(key)
            return number

        async def load_many(keys: list[str]) -> dict[str, int]:
            asked.extend(keys)
            return dict.fromkeys(keys, number)

        names = [f"{number}-{letter}" for letter in "abcdef"]
        for name in names:
            assert await products.get(name, lambda name=name: load(name), tags=("t",)) == number
        assert await products.get_many(names, load_many, tags=("t",)) == dict.fromkeys(
            names, number
        )
        assert asked == names
        await products.invalidate_tags("t")
        assert await products.get_many(names, load_many, tags=("t",)) == dict.fromkeys(
            names, number
        )
        assert asked == names * 2
        await products.invalidate(names[0])
        assert await products.peek(names[0]) is None

    async def locks(self) -> None:
        """One holder, a waiter that is called, several at once; fences rise over all calls."""
        async with self.client.lock("one", ttl=LONG) as lease:
            self._fences.append(lease.fence)
            waiting = asyncio.create_task(self._take())
            async with self.client.lock_all(["a", "b", "c"], ttl=LONG, wait=LONG):
                pass
        self._fences.append(await waiting)
        assert self._fences == sorted(set(self._fences))

    async def _take(self) -> int:
        async with self.client.lock("one", ttl=LONG, wait=LONG) as lease:
            return lease.fence

    async def jobs(self) -> None:
        """Sent, run by a worker, answered."""
        mail = self.client.jobs("mail")

        @mail.job()
        async def double(number: int) -> int:
            return number * 2

        number = next(self._numbers)
        async with mail.worker():
            handles = [await double.send(number + more) for more in range(3)]
            results = [await handle.result(wait=LONG) for handle in handles]
        assert results == [2 * (number + more) for more in range(3)]

    async def likes(self, **options: Any) -> None:
        """Liked, read over several items, flushed, counted by SQL; earlier likes are still there."""
        first = self.items + 1
        self.items += 5
        for item in range(first, self.items + 1):
            await asyncio.to_thread(add_item, self._engine, item)
            assert (await self.hearts.set(item, "ann", liked=True, **options)).count == 1
        items = range(1, self.items + 1)
        status = await self.hearts.status_many(items, "ann")
        assert [item for item, one in status.items() if one.liked] == [*items]
        await self.hearts.drain(LONG)
        for item in items:
            assert await asyncio.to_thread(rows_of, self._engine, item) == {"ann"}

    async def close(self) -> None:
        await self.client.aclose()
        self._engine.dispose()
