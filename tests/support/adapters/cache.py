"""One async interface to the sync and async caches, and a controllable loader."""

from __future__ import annotations

import asyncio
import functools
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from fencepost import AsyncClient, Client
from support.loops import ASYNCIO, UVLOOP
from support.until import until
from support.worlds.cache import packed

_ASYNC = pytest.param(ASYNCIO, "async", id="asyncio")
_THREADS = pytest.param(ASYNCIO, "threads", id="threads")
_UVLOOP = pytest.param(UVLOOP, "async", id="uvloop")
both_apis = pytest.mark.parametrize(("anyio_backend", "kind"), [_ASYNC, _UVLOOP, _THREADS])
only_async = pytest.mark.parametrize(("anyio_backend", "kind"), [_ASYNC])
only_threads = pytest.mark.parametrize(("anyio_backend", "kind"), [_THREADS])
single_and_bulk = pytest.mark.parametrize("bulk", [False, True], ids=["get", "get_many"])
Make = Callable[..., "CacheAdapter"]


class CacheAdapter:
    """A cache with its own client. Calls to a sync cache run in threads.

    ``kind`` is ``async`` or ``threads``. ``wire`` contains client options, and the remaining
    keyword arguments are cache options.
    """

    def __init__(
        self,
        kind: str,
        url: str,
        namespace: str,
        name: str = "products",
        *,
        wire: dict[str, Any] | None = None,
        observe: Any = None,
        **options: Any,
    ) -> None:
        self.kind = kind
        self._threads = ThreadPoolExecutor(64)  # Calls may wait for each other.
        maker = AsyncClient if kind == "async" else Client
        self.client: Any = maker.from_url(url, namespace=namespace, observe=observe, **(wire or {}))
        self.cache: Any = self.client.cache(name, **options)

    def __getattr__(self, name: str) -> Any:
        method = getattr(self.cache, name)
        if self.kind == "async" or name in ("stats", "cached", "options", "_context"):
            return method

        async def call(*args: Any, **kwargs: Any) -> Any:
            work = functools.partial(method, *args, **kwargs)
            return await asyncio.get_running_loop().run_in_executor(self._threads, work)

        return call

    async def command(self, *arguments: Any) -> Any:
        if self.kind == "async":
            return await self.client.command(*arguments)
        return await asyncio.to_thread(self.client.command, *arguments)

    def key(self, key: str) -> Any:
        """Return the Redis keys of a cache key."""
        return self.cache._context.keys(key)

    @property
    def count(self) -> Any:
        """The cache's statistics."""
        return self.cache.stats()

    async def close(self) -> None:
        if self.kind == "async":
            await self.client.aclose()
        else:
            await asyncio.to_thread(self.client.close)
        self._threads.shutdown()


class Loader:
    """A loader that counts its calls and, if ``held``, blocks until ``go`` is set.

    ``value`` is its result. An exception is raised instead, and a function is called.
    """

    def __init__(self, kind: str, value: Any = "v", *, held: bool = False) -> None:
        self.value = value
        self.calls = self.running = self.peak = 0
        self.cancelled = 0
        self.arguments: list[tuple[Any, ...]] = []
        self._lock = threading.Lock()
        self.began = threading.Event()
        self.go = threading.Event()
        if not held:
            self.go.set()
        self.load: Any = self._async if kind == "async" else self._sync

    async def _async(self, *args: Any) -> Any:
        self.calls += 1
        self.arguments.append(args)
        value = self._read()
        self._enter()
        try:
            # It is a threading.Event.
            while not self.go.is_set():  # noqa: ASYNC110
                await asyncio.sleep(0.001)
        except asyncio.CancelledError:
            self.cancelled += 1
            raise
        finally:
            self._leave()
        return self._return_or_raise(value)

    def _sync(self, *args: Any) -> Any:
        self.calls += 1
        self.arguments.append(args)
        value = self._read()
        self._enter()
        try:
            assert self.go.wait(30), "the test never released the loader"
        finally:
            self._leave()
        return self._return_or_raise(value)

    def _enter(self) -> None:
        with self._lock:
            self.running += 1
            self.peak = max(self.peak, self.running)
        self.began.set()

    def _leave(self) -> None:
        with self._lock:
            self.running -= 1

    def _read(self) -> Any:
        """Read the source at the start of the load."""
        return self.value() if callable(self.value) else self.value

    def _return_or_raise(self, value: Any) -> Any:
        if isinstance(value, BaseException):
            raise value
        return value

    async def wait_began(self) -> None:
        """Wait until a load has started."""
        await until(self.began.is_set)


async def joined(api: CacheAdapter, key: Any, others: int) -> None:
    """Wait until ``others`` callers have joined the flight of ``key``."""
    flights, callers = api.cache._flights, others + (api.kind == "async")
    await until(lambda: (flight := flights.find(key)) is not None and flight.callers >= callers)


async def put(api: CacheAdapter, key: str, value: Any, age: float = 0.0, **more: Any) -> None:
    """Store an entry that became stale ``age`` seconds ago. A negative age makes it fresh."""
    now = int((await api.command("TIME"))[0]) * 1000
    options = {"stale_ms": 600_000, **more}
    raw = packed(value, key=key, fresh_until=int(now - age * 1000), **options)
    await api.command("SET", api.key(key).entry, raw, "PX", 600_000)


async def get_one(api: CacheAdapter, bulk: bool, load: Callable[[], Any]) -> Any:
    """Read the key ``k`` with ``get`` or ``get_many``, using a plain function as the loader."""
    if bulk:
        return (await api.get_many(["k"], lambda keys: {"k": load()})).get("k")
    return await api.get("k", load)
