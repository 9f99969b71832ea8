"""Create, acquire and release a lock that no other caller wants."""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import redis.asyncio

from benches.clients import RunRound, in_coroutines, in_threads
from fencepost import AsyncClient, Client


def _rounds(lock: Callable[[str], Any], mode: str, callers: int) -> RunRound:
    names = itertools.cycle([f"order:{number}" for number in range(5000)])

    def in_thread() -> None:
        with lock(next(names)):
            pass

    async def in_task() -> None:
        async with lock(next(names)):
            pass

    return in_threads(in_thread, callers) if mode == "threads" else in_coroutines(in_task, callers)


async def fencepost(url: str, mode: str, callers: int) -> AsyncIterator[RunRound]:
    if mode == "threads":
        with Client.from_url(url) as client:
            yield _rounds(partial(client.lock, ttl=30), mode, callers)
    else:
        async with AsyncClient.from_url(url) as client:
            yield _rounds(partial(client.lock, ttl=30), mode, callers)


async def redis_py(url: str, mode: str, callers: int) -> AsyncIterator[RunRound]:
    if mode == "threads":
        with redis.Redis.from_url(url) as client:
            yield _rounds(partial(client.lock, timeout=30), mode, callers)
    else:
        async with redis.asyncio.Redis.from_url(url) as client:
            yield _rounds(partial(client.lock, timeout=30), mode, callers)
