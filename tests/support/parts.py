"""A smoke test of every feature, for use with any server topology.

The checks can be repeated. Each call uses new names and verifies the state from earlier calls.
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
"""A duration in seconds that outlasts any test."""


class Parts:
    """Exercises the cache, locks, jobs and likes of one async client."""

    def __init__(self, client: AsyncClient, path: Path, **likes: Any) -> None:
        self.client = client
        self._numbers = itertools.count(1)
        self._fences: list[int] = []
        self._engine = open_database(path / "app.db")
        self.items = 0
        self.store = SqlLikes(self._engine, **TABLES)
        self.hearts = client.likes("likes", store=self.store, options=LikeOptions(**likes))

    async def all(self) -> None:
        """Check every feature once."""
        await self.cache()
        await self.locks()
        await self.jobs()
        await self.likes()

    async def cache(self) -> None:
        """Check loads, hits, bulk reads, tags and invalidation."""
        number = next(self._numbers)
        products = self.client.cache("products", type=int, ttl=LONG)
        loaded: list[str] = []

        async def load(key: str) -> int:
            loaded.append(key)
            return number

        async def load_many(keys: list[str]) -> dict[str, int]:
            loaded.extend(keys)
            return dict.fromkeys(keys, number)

        names = [f"{number}-{letter}" for letter in "abcdef"]
        for name in names:
            assert await products.get(name, lambda name=name: load(name), tags=("t",)) == number
        assert await products.get_many(names, load_many, tags=("t",)) == dict.fromkeys(
            names, number
        )
        assert loaded == names
        await products.invalidate_tags("t")
        assert await products.get_many(names, load_many, tags=("t",)) == dict.fromkeys(
            names, number
        )
        assert loaded == names * 2
        await products.invalidate(names[0])
        assert await products.peek(names[0]) is None

    async def locks(self) -> None:
        """Check waiting, multi-key locks, and that fencing tokens increase across calls."""
        async with self.client.lock("one", ttl=LONG) as lease:
            self._fences.append(lease.fence)
            waiting = asyncio.create_task(self._acquire())
            async with self.client.lock_all(["a", "b", "c"], ttl=LONG, wait=LONG):
                pass
        self._fences.append(await waiting)
        assert self._fences == sorted(set(self._fences))

    async def _acquire(self) -> int:
        async with self.client.lock("one", ttl=LONG, wait=LONG) as lease:
            return lease.fence

    async def jobs(self) -> None:
        """Check that a worker runs jobs and returns their results."""
        mail = self.client.jobs("mail")

        @mail.job()
        async def double(number: int) -> int:
            return number * 2

        number = next(self._numbers)
        async with mail.worker():
            handles = [await double.send(number + offset) for offset in range(3)]
            results = [await handle.result(wait=LONG) for handle in handles]
        assert results == [2 * (number + offset) for offset in range(3)]

    async def likes(self, **options: Any) -> None:
        """Check that new and earlier likes are readable and reach SQL."""
        first = self.items + 1
        self.items += 5
        for item in range(first, self.items + 1):
            await asyncio.to_thread(add_item, self._engine, item)
            assert (await self.hearts.set(item, "ann", liked=True, **options)).count == 1
        items = range(1, self.items + 1)
        status = await self.hearts.status_many(items, "ann")
        assert [item for item, state in status.items() if state.liked] == [*items]
        await self.hearts.drain(LONG)
        for item in items:
            assert await asyncio.to_thread(rows_of, self._engine, item) == {"ann"}

    async def close(self) -> None:
        await self.client.aclose()
        self._engine.dispose()
