"""Adapters for each library's stampede protection.

This file runs in the library's environment. It must not import fencepost, and it imports each
library only when needed.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager
from functools import partial
from importlib import import_module
from typing import Any

Load = Callable[[], Coroutine[Any, Any, Any]]
THREADS = 512


class Cashews:
    """Uses ``lock=True``, whose lock has the same TTL as the value."""

    def __init__(self, path: str, ttl: float, lease: float) -> None:
        cashews: Any = import_module("cashews")
        pickles: Any = import_module("cashews.picklers")
        settings: Any = import_module("cashews.wrapper.backend_settings")
        # Register the library's Redis backend for unix:// URLs, which it does not know.
        factory = settings._redis_fabric  # noqa: SLF001
        kind = pickles.PicklerType.DEFAULT
        settings.register_backend("unix", factory, pass_uri=True, pickler=kind)
        self.cache = cashews.Cache()
        self.cache.setup(f"unix://{path}", max_connections=10_000)
        self.load: Load
        self.ttl = ttl

    async def open(self) -> None:
        await self.cache.init()

        @self.cache(ttl=self.ttl, key="b:{key}", lock=True)  # type: ignore[untyped-decorator]
        async def plain(key: str) -> Any:
            return await self.load()

        self._plain = plain

    async def get(self, key: str, load: Load) -> Any:
        self.load = load
        return await self._plain(key)

    async def peek(self, key: str) -> Any:
        return await self.cache.get(f"b:{key}")

    async def forget(self, key: str) -> None:
        await self.cache.delete(f"b:{key}")


class Locked:
    """Base class for async libraries in which the application puts a lock around get and set."""

    cache: Any
    lock: Callable[[str], AbstractAsyncContextManager[object]]
    store: Callable[[str, Any], Awaitable[object]]

    async def open(self) -> None:
        pass

    async def get(self, key: str, load: Load) -> Any:
        value = await self.cache.get(key)
        if value is not None:
            return value
        async with self.lock(key):
            value = await self.cache.get(key)
            if value is None:
                value = await load()
                await self.store(key, value)
        return value

    async def peek(self, key: str) -> Any:
        return await self.cache.get(key)

    async def forget(self, key: str) -> None:
        await self.cache.delete(key)


class AioCache(Locked):
    """``RedLock`` around get and set, as its documentation shows."""

    def __init__(self, path: str, ttl: float, lease: float) -> None:
        redis: Any = import_module("redis.asyncio")
        aiocache: Any = import_module("aiocache")
        serializers: Any = import_module("aiocache.serializers")
        self.cache = aiocache.RedisCache(serializer=serializers.JsonSerializer())
        self.cache.client = redis.Redis(unix_socket_path=path, max_connections=10_000)
        self.lock = partial(import_module("aiocache.lock").RedLock, self.cache, lease=lease)
        self.store = partial(self.cache.set, ttl=ttl)


class RedisPy(Locked):
    """redis-py's own ``Lock`` around get and set."""

    def __init__(self, path: str, ttl: float, lease: float) -> None:
        redis: Any = import_module("redis.asyncio")
        self.cache = redis.Redis(
            unix_socket_path=path, max_connections=10_000, decode_responses=True
        )
        self.lock = lambda key: self.cache.lock(f"lock:{key}", timeout=lease)
        self.store = partial(self.cache.set, ex=int(ttl))


class Threaded(ABC):
    """Base class for sync libraries, which runs each call in a thread pool."""

    def __init__(self) -> None:
        self.threads = ThreadPoolExecutor(THREADS)

    async def open(self) -> None:
        return  # Threads connect on first use.

    async def get(self, key: str, load: Load) -> Any:
        loop = asyncio.get_running_loop()

        def create() -> Any:
            return asyncio.run_coroutine_threadsafe(load(), loop).result()

        return await loop.run_in_executor(self.threads, self.get_here, key, create)

    @abstractmethod
    def get_here(self, key: str, create: Callable[[], Any]) -> Any:
        """Read through the cache, in this thread."""


class Dogpile(Threaded):
    """A region with a distributed lock."""

    def __init__(self, path: str, ttl: float, lease: float) -> None:
        super().__init__()
        cache: Any = import_module("dogpile.cache")
        self.nothing: Any = import_module("dogpile.cache.api").NO_VALUE
        self.region = cache.make_region().configure(
            "dogpile.cache.redis",
            expiration_time=ttl,
            arguments={
                "url": f"unix://{path}",
                "distributed_lock": True,
                "lock_timeout": lease,
                "redis_expiration_time": int(ttl * 2) + 1,
                "thread_local_lock": False,
                "connection_kwargs": {"max_connections": 10_000},
            },
        )

    def get_here(self, key: str, create: Callable[[], Any]) -> Any:
        return self.region.get_or_create(key, create)

    async def peek(self, key: str) -> Any:
        value = await asyncio.to_thread(self.region.get, key)
        return None if value is self.nothing else value

    async def forget(self, key: str) -> None:
        await asyncio.to_thread(self.region.delete, key)


class DjangoRedis(Threaded):
    """``cache.lock`` around get and set: Django's own ``get_or_set`` has no lock."""

    def __init__(self, path: str, ttl: float, lease: float) -> None:
        super().__init__()
        conf: Any = import_module("django.conf")
        options = {"CONNECTION_POOL_KWARGS": {"max_connections": 10_000}}
        backend = {
            "BACKEND": "django_redis.cache.RedisCache",
            "LOCATION": f"unix://{path}",
            "OPTIONS": options,
        }
        conf.settings.configure(CACHES={"default": backend})
        self.cache: Any = import_module("django.core.cache").cache
        self.ttl, self.lease = ttl, lease

    def get_here(self, key: str, create: Callable[[], Any]) -> Any:
        value = self.cache.get(key)
        if value is not None:
            return value
        with self.cache.lock(f"lock:{key}", timeout=self.lease):
            value = self.cache.get(key)
            if value is None:
                value = create()
                self.cache.set(key, value, timeout=self.ttl)
        return value

    async def peek(self, key: str) -> Any:
        return await asyncio.to_thread(self.cache.get, key)

    async def forget(self, key: str) -> None:
        await asyncio.to_thread(self.cache.delete, key)


ADAPTERS: dict[str, Any] = {
    "cashews": Cashews,
    "aiocache": AioCache,
    "redis-py": RedisPy,
    "dogpile.cache": Dogpile,
    "django-redis": DjangoRedis,
}
