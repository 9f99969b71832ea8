"""Create, acquire and release a lock that no other caller wants."""

import itertools
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import redis.asyncio

from benches.clients import RunRound, in_coroutines, in_threads
lazy from fencepost import AsyncClient, Client
lazy from fencepost._core.aio import token
lazy from fencepost._core.keys import lock_keys
lazy from fencepost.lock.protocol import AcquireRequest, LockTarget

NAMES = [f"order:{number}" for number in range(5000)]


def _rounds(lock: Callable[[str], Any], mode: str, callers: int) -> RunRound:
    names = itertools.cycle(NAMES)

    def in_thread() -> None:
        with lock(next(names)):
            pass

    async def in_task() -> None:
        async with lock(next(names)):
            pass

    return in_threads(in_thread, callers) if mode == "threads" else in_coroutines(in_task, callers)


def _script_rounds(client: Client, callers: int) -> RunRound:
    """Send only the two scripts. No lock object that uses them can be faster than this."""
    names, transport = itertools.cycle(NAMES), client._transport()

    def acquire_and_release() -> None:
        name, attempt = next(names), token()
        target = LockTarget(name, lock_keys(client.namespace, name))
        transport.run(target.acquire_call(AcquireRequest(attempt, "bench", ttl=30, wait=10)))
        transport.run(target.release_call(attempt))

    return in_threads(acquire_and_release, callers)


async def fencepost(
    url: str, mode: str, callers: int, scripts_only: bool = False
) -> AsyncIterator[RunRound]:
    if scripts_only:
        with Client.from_url(url) as client:
            yield _script_rounds(client, callers)
    elif mode == "threads":
        with Client.from_url(url) as client:
            yield _rounds(partial(client.lock, ttl=30), mode, callers)
    else:
        async with AsyncClient.from_url(url) as client:
            yield _rounds(partial(client.lock, ttl=30), mode, callers)


async def redis_py(url: str, mode: str, callers: int, **_: bool) -> AsyncIterator[RunRound]:
    if mode == "threads":
        with redis.Redis.from_url(url) as client:
            yield _rounds(partial(client.lock, timeout=30), mode, callers)
    else:
        async with redis.asyncio.Redis.from_url(url) as client:
            yield _rounds(partial(client.lock, timeout=30), mode, callers)
