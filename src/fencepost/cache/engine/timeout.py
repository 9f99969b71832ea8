"""Enforcement of ``load_limit``. Coroutines are cancelled, but threads can only be abandoned."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from fencepost._core.aio import call_function, is_async
from fencepost._core.forks import PerProcess
from fencepost.cache.engine.fleet_limiter import AsyncFleetLimiter
from fencepost.cache.engine.limiter import AsyncLimiter
from fencepost.cache.engine.timers import call_later_on_loop
from fencepost.cache.options import CacheOptions
from fencepost.cache.protocol.context import Loader
from fencepost.cache.protocol.current_load import LoadContext
from fencepost.errors import WaitTimeout


class AsyncLoadRunner(PerProcess):
    """Runs the loaders of an async cache.

    Plain functions run in the cache's own thread pool. A few hung loaders in the loop's small default
    pool would block everything else that uses it.
    """

    def __init__(
        self, name: str, options: CacheOptions, limiter: AsyncLimiter | AsyncFleetLimiter
    ) -> None:
        self._name, self._options, self._limiter = name, options, limiter
        super().__init__()

    def _init_process_state(self) -> None:
        self._threads: ThreadPoolExecutor | None = None

    async def run(self, load: Loader, context: LoadContext, *args: Any) -> Any:
        """Call a loader, and cancel it at ``load_limit`` or when it loses its lease."""
        limit = self._options.load_limit
        with context.running(limit):
            scope = asyncio.Timeout(None)
            context.stop = partial(_expire, scope)
            timer = call_later_on_loop(limit, context.stop)
            try:
                async with scope:
                    if is_async(load):
                        return await load(*args)
                    value = await self._in_thread(load, args)
                    return await value if inspect.isawaitable(value) else value
            except TimeoutError as error:
                if not scope.expired():
                    raise
                context.check_lease()
                raise _timed_out(limit) from error
            finally:
                timer.cancel()

    async def _in_thread(self, load: Loader, args: tuple[Any, ...]) -> Any:
        if self._threads is None:
            self._threads = ThreadPoolExecutor(self._options.max_loads, f"fencepost-{self._name}")
        loop = asyncio.get_running_loop()
        future = self._threads.submit(contextvars.copy_context().run, call_function, load, *args)
        try:
            return await asyncio.wrap_future(future)
        except asyncio.CancelledError:
            if future.running():  # The thread still uses the source, so it keeps its slot.
                self._limiter.retain()
                future.add_done_callback(lambda _: self._release_slot(loop))
            raise

    def _release_slot(self, loop: asyncio.AbstractEventLoop) -> None:
        with contextlib.suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(self._limiter.release)

    def close(self) -> None:
        """Shut down the thread pool without waiting for running loaders."""
        threads, self._threads = self._threads, None
        if threads is not None:
            threads.shutdown(wait=False, cancel_futures=True)


def with_sync_timeout(load: Loader, context: LoadContext, limit: float) -> Loader:
    """Wrap a sync loader so that a result after ``limit`` seconds is discarded."""

    def loader(*args: Any) -> Any:
        with context.running(limit):
            value = load(*args)
            if context.over:
                raise _timed_out(limit)
            return value

    loader.__qualname__ = getattr(load, "__name__", "load")  # Shown in error messages.
    return loader


def _expire(scope: asyncio.Timeout) -> None:
    with contextlib.suppress(RuntimeError):  # The timeout is already expiring.
        scope.reschedule(0)


def _timed_out(limit: float) -> WaitTimeout:
    return WaitTimeout(f"the load took longer than load_limit ({limit:g} s) and was discarded")
