"""The steps that invalidate entries of several caches together."""

# ruff: noqa: SLF001 - The steps are private because users' caches inherit them.

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable, Collection, Coroutine
from typing import Any, TypeAlias

from fencepost.cache.engine.writes import Invalidation, Writes

Step: TypeAlias = Callable[[Writes[Any], Invalidation], Coroutine[Any, Any, None]]


@contextlib.asynccontextmanager
async def invalidation_steps(
    group: Collection[tuple[Writes[Any], Invalidation]],
) -> AsyncIterator[tuple[Step, ...]]:
    """Yield the steps to run in turn. Each must finish in all caches before the next begins.

    One entry may be built from another, so all are blocked until all are gone. A single key needs no
    block, but a single tag can cover both entries.
    """
    (_, first), *others = group
    if others or first.tags or len(first.keys) > 1:
        async with contextlib.AsyncExitStack() as stack:
            for cache, invalidation in group:
                await stack.enter_async_context(cache._in_group(invalidation))
            yield _block, _send, _unblock
    else:
        yield (_send,)


async def _block(cache: Writes[Any], invalidation: Invalidation) -> None:
    await cache._block(invalidation)


async def _send(cache: Writes[Any], invalidation: Invalidation) -> None:
    await cache._send_invalidation(invalidation)


async def _unblock(cache: Writes[Any], invalidation: Invalidation) -> None:
    await cache._unblock(invalidation)
