"""Thread-safe decorators that cache a function in the process, with a TTL."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from functools import partial
from typing import Any

from benches.clients import Round, RunRound, Stopwatch

SIZE = 1000
TTL = 600
_BATCH = 500
"""Calls between readings of the clock, which would be a large part of one hit."""


def _rounds(decorate: Callable[..., Any], workload: str) -> RunRound:
    loads = 0

    @decorate
    def page(id: int, size: int = 20) -> int:
        nonlocal loads
        loads += 1
        return id

    def batch() -> None:
        first = loads if workload == "miss" else 0
        ids = range(first, first + _BATCH)
        if workload == "keyword":
            for id in ids:
                page(id, size=20)
        else:
            for id in ids:
                page(id, 20)

    def run(seconds: float) -> Round:
        batch()
        before = loads
        calls = 0
        watch = Stopwatch()
        while not calls or time.perf_counter() < watch.started + seconds:
            batch()
            calls += _BATCH
        assert loads - before == (calls if workload == "miss" else 0)
        return replace(watch.stop(calls), server_cpu=None)

    return partial(asyncio.to_thread, run)


async def fencepost(workload: str) -> AsyncIterator[RunRound]:
    from fencepost.local import LocalCache

    yield _rounds(LocalCache(SIZE, ttl=TTL).cached(), workload)


async def cachetools(workload: str) -> AsyncIterator[RunRound]:
    from cachetools import TTLCache, cached

    yield _rounds(cached(TTLCache(SIZE, TTL), lock=threading.Lock()), workload)


async def cachetools_with_a_condition(workload: str) -> AsyncIterator[RunRound]:
    from cachetools import TTLCache, cached

    yield _rounds(cached(TTLCache(SIZE, TTL), condition=threading.Condition()), workload)


async def cachebox(workload: str) -> AsyncIterator[RunRound]:
    from cachebox import TTLCache, cached

    yield _rounds(cached(TTLCache(SIZE, TTL)), workload)
