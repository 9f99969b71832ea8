"""Sends the invalidations of committed transactions.

No cache error reaches the caller of ``commit()``, who might otherwise repeat a transaction that has
succeeded. The cache retries a failed invalidation in the background.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, Final, TypeAlias

from fencepost._core.port import run_sync
from fencepost.cache import AsyncCache, Cache
from fencepost.cache.engine.writes import Invalidation

AnyCache: TypeAlias = Cache[Any] | AsyncCache[Any]
_tasks: Final[set[asyncio.Task[None]]] = set()  # An event loop references its tasks only weakly.


def _steps(invalidations: Mapping[AnyCache, Invalidation]) -> tuple[str, ...]:
    """Return the methods to call in turn. Each must finish in all caches before the next begins.

    One entry may be built from another, so all are blocked until all are gone. A single key needs no
    block, but a single tag can cover both entries.
    """
    first, *others = invalidations.values()
    if others or first.tags or len(first.keys) > 1:
        return "_block", "_send_invalidation", "_unblock"
    return ("_send_invalidation",)


def send(invalidations: Mapping[AnyCache, Invalidation]) -> None:
    """Apply invalidations to sync caches."""
    for step in _steps(invalidations):
        for cache, invalidation in invalidations.items():
            run_sync(getattr(cache, step)(invalidation))


async def send_async(invalidations: Mapping[AnyCache, Invalidation]) -> None:
    """Apply invalidations concurrently. They continue if the caller is cancelled."""
    task = asyncio.create_task(_send_async(invalidations), name="fencepost-invalidation")
    _tasks.add(task)
    task.add_done_callback(_tasks.discard)
    await asyncio.wait([task])


async def _send_async(invalidations: Mapping[AnyCache, Invalidation]) -> None:
    async def run(step: str, cache: AnyCache, invalidation: Invalidation) -> None:
        work = getattr(cache, step)(invalidation)
        await (asyncio.to_thread(run_sync, work) if isinstance(cache, Cache) else work)

    for step in _steps(invalidations):
        await asyncio.gather(*(run(step, *item) for item in invalidations.items()))
