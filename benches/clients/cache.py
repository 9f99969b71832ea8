"""fencepost's cache, and hand-written cache-aside with msgspec on redis-py and valkey-glide."""

import importlib
import itertools
import os
import random
from collections.abc import AsyncIterator, Callable
from contextlib import closing
from typing import Any

from msgspec import msgpack

from benches.clients import RunRound, for_each, in_coroutines, in_threads

HOST = "127.0.0.1"
TTL = 3600
VALUE = {  # About 1 KB as msgpack.
    "id": 48213,
    "name": "Oak desk",
    "price": 249.5,
    "in_stock": True,
    "tags": ["office", "wood", "sale"],
    "seller": {"id": 77, "rating": 4.8},
    "description": "A solid oak desk. " * 50,
}
_GLIDE_TIMEOUT_MS = 5000  # The default of 250 ms can expire on a busy machine.
encode, decode = msgpack.Encoder().encode, msgpack.Decoder().decode


async def load() -> Any:
    return VALUE


def operation(
    workload: str, names: list[str], cache: Any, loader: Callable[[], Any]
) -> Callable[[], Any]:
    """Return a function that makes a workload's next call. All clients get the same sequence."""
    rng, length = random.Random(1), 100_000
    weights = [1 / rank for rank in range(1, len(names) + 1)] if workload == "mix" else None
    keys, new_ids = (
        itertools.cycle(rng.choices(names, weights, k=length)),
        itertools.count(os.getpid() * 10**8),
    )
    # The process id keeps one client from hitting the entries that another has loaded.
    calls = {
        "hot": lambda: cache.get(names[0], loader),
        "hit": lambda: cache.get(next(keys), loader),
        "miss": lambda: cache.get(f"new:{next(new_ids)}", loader),
        "set": lambda: cache.set(next(keys), VALUE),
    }
    if workload != "mix":
        return calls[workload]
    mix = itertools.cycle(rng.choices(["hit", "miss", "set"], [85, 10, 5], k=length))
    return lambda: calls[next(mix)]()


async def _async_rounds(cache: Any, workload: str, callers: int, keys: int) -> RunRound:
    names = [f"product:{number}" for number in range(keys)]
    await for_each(range(keys), lambda index: cache.set(names[index], VALUE))
    await for_each(range(keys), lambda index: cache.get(names[index], load))
    assert await cache.get(names[-1], lambda: None) == VALUE
    return in_coroutines(operation(workload, names, cache, load), callers)


def _sync_rounds(cache: Any, workload: str, callers: int, keys: int) -> RunRound:
    names = [f"product:{number}" for number in range(keys)]
    for name in names:
        cache.set(name, VALUE)
        assert cache.get(name, lambda: None) == VALUE
    return in_threads(operation(workload, names, cache, lambda: VALUE), callers)


class CacheAside:
    """GET, and on a miss load and SET. It has no protection against stampedes or stale writes."""

    def __init__(self, client: Any, **expiry: Any) -> None:
        self.client, self.expiry = client, expiry

    def set(self, key: str, value: Any) -> Any:
        return self.client.set(key, encode(value), **self.expiry)

    def get(self, key: str, loader: Callable[[], Any]) -> Any:
        if (data := self.client.get(key)) is not None:
            return decode(data)
        self.set(key, value := loader())
        return value


class AsyncCacheAside(CacheAside):
    """Cache-aside on an async client."""

    async def get(self, key: str, loader: Callable[[], Any]) -> Any:
        if (data := await self.client.get(key)) is not None:
            return decode(data)
        await self.set(key, value := await loader())
        return value


async def fencepost(port: int, mode: str, **work: Any) -> AsyncIterator[RunRound]:
    from fencepost import AsyncClient, Client

    url = f"{'redis+cluster' if mode == 'cluster' else 'redis'}://{HOST}:{port}"
    if mode == "threads":
        with Client.from_url(url) as client:
            yield _sync_rounds(client.cache("shop", ttl=TTL), **work)
    else:
        async with AsyncClient.from_url(url) as client:
            yield await _async_rounds(client.cache("shop", ttl=TTL), **work)


async def redis_py(port: int, mode: str, **work: Any) -> AsyncIterator[RunRound]:
    import redis.asyncio

    if mode == "threads":
        with redis.Redis(HOST, port) as client:
            yield _sync_rounds(CacheAside(client, ex=TTL), **work)
    else:
        connect = redis.asyncio.RedisCluster if mode == "cluster" else redis.asyncio.Redis
        async with connect(host=HOST, port=port) as client:
            yield await _async_rounds(AsyncCacheAside(client, ex=TTL), **work)


async def valkey_glide(port: int, mode: str, **work: Any) -> AsyncIterator[RunRound]:
    glide = importlib.import_module("glide_sync" if mode == "threads" else "glide")
    kind, configuration = glide.GlideClient, glide.GlideClientConfiguration
    if mode == "cluster":
        kind, configuration = glide.GlideClusterClient, glide.GlideClusterClientConfiguration
    config = configuration([glide.NodeAddress(HOST, port)], request_timeout=_GLIDE_TIMEOUT_MS)
    glide.Logger.set_logger_config(glide.LogLevel.OFF)  # It would log to the results pipe.
    expiry = glide.ExpirySet(glide.ExpiryType.SEC, TTL)
    if mode == "threads":
        with closing(kind.create(config)) as client:
            yield _sync_rounds(CacheAside(client, expiry=expiry), **work)
    else:
        client = await kind.create(config)
        yield await _async_rounds(AsyncCacheAside(client, expiry=expiry), **work)
        await client.close()
