"""Sends the invalidations of committed transactions.

No cache error reaches the caller of ``commit()``, who might otherwise repeat a transaction that has
succeeded. The cache retries a failed invalidation in the background.
"""

# ruff: noqa: SLF001

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, Final, TypeAlias

from fencepost._core.port import run_sync
from fencepost.cache import AsyncCache, Cache
from fencepost.cache.engine.writes import Invalidation

AnyCache: TypeAlias = Cache[Any] | AsyncCache[Any]
_tasks: Final[set[asyncio.Task[None]]] = set()  # An event loop references its tasks only weakly.


def send(cache: AnyCache, invalidation: Invalidation) -> None:
    """Apply an invalidation to a sync cache."""
    run_sync(cache._send_invalidation(invalidation))


async def send_async(invalidations: Mapping[AnyCache, Invalidation]) -> None:
    """Apply invalidations concurrently. They continue if the caller is cancelled."""
    tasks = [
        asyncio.create_task(_send_async(*item), name="fencepost-invalidation")
        for item in invalidations.items()
    ]
    for task in tasks:
        _tasks.add(task)
        task.add_done_callback(_tasks.discard)
    await asyncio.wait(tasks)


async def _send_async(cache: AnyCache, invalidation: Invalidation) -> None:
    if isinstance(cache, Cache):
        await asyncio.to_thread(send, cache, invalidation)
    else:
        await cache._send_invalidation(invalidation)
