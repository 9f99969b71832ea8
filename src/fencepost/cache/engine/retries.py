"""Retries of the invalidations that fail during an outage, for ``retry_invalidations=True``.

A server that returns with its data still has the entries that callers failed to remove. Invalidations
are safe to repeat and to reorder, so one background task per cache repeats them until they succeed.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Awaitable, Callable, Hashable
from types import CoroutineType
from typing import Any, Final, NamedTuple, cast

from fencepost._core.forks import PerProcess
from fencepost._core.port import Port, Task
from fencepost.cache.protocol.context import UNREACHABLE
from fencepost.errors import ClientClosed, Denied, Overloaded
from fencepost.wire.retry import with_fallback

log = logging.getLogger("fencepost.cache")

MAX_PENDING: Final = 10_000
"""The number of waiting keys and tags beyond which the whole cache is cleared instead."""
_INTERVAL: Final = 0.5
_OUTAGE: Final = (*UNREACHABLE, Overloaded)


class Invalidation(NamedTuple):
    """One call. Calls with an equal ``id`` have the same effect, and ``size`` counts their keys."""

    id: Hashable
    size: int
    run: Callable[[], Awaitable[object]]


class Retries(PerProcess):
    """The failed invalidations of one cache. After a fork, the parent continues its own.

    Args:
        io: The cache's port.
        name: The cache's name, for the log.
    """

    def __init__(self, io: Port, name: str) -> None:
        self._io, self._name = io, name
        super().__init__()

    def _init_process_state(self) -> None:
        self._lock = threading.Lock()
        self._pending: dict[Hashable, Invalidation] = {}
        self._size = 0
        self._work: CoroutineType[Any, Any, None] | None = None
        self._task: Task | None = None  # An event loop references its tasks only weakly.

    async def run(self, call: Invalidation, clear_all: Invalidation) -> None:
        """Run an invalidation now, or in the background if the server is down."""
        try:
            with with_fallback():
                await call.run()
        except (ClientClosed, Denied):
            raise  # Waiting does not cure these.
        except _OUTAGE as error:
            with self._lock:
                self._add(call, clear_all)
                # A task that is cancelled before it starts runs no code, but its coroutine closes.
                if self._work is not None and self._work.cr_frame is not None:
                    return
                work = self._work = cast("CoroutineType[Any, Any, None]", self._retry(clear_all))
            log.warning("cache %r: an invalidation failed and is retried: %s", self._name, error)
            self._task = self._io.spawn(work)

    def _add(self, call: Invalidation, clear_all: Invalidation) -> None:
        if self._pending.setdefault(call.id, call) is call:
            self._size += call.size
        if self._size > MAX_PENDING:
            self._pending, self._size = {clear_all.id: clear_all}, clear_all.size

    def _take(self) -> Invalidation | None:
        """Remove a call before it runs, so that an equal call that fails meanwhile runs again."""
        with self._lock:
            if not self._pending:
                self._work = None
                return None
            _, call = self._pending.popitem()
            self._size -= call.size
            return call

    async def _retry(self, clear_all: Invalidation) -> None:
        try:
            while (call := self._take()) is not None:
                try:
                    await call.run()
                except ClientClosed:
                    raise
                except _OUTAGE:
                    with self._lock:
                        self._add(call, clear_all)
                    await self._io.sleep(_INTERVAL)
        except BaseException as error:
            with self._lock:
                self._pending, self._size, self._work = {}, 0, None
            log.error(  # noqa: TRY400
                "cache %r may serve stale entries until they expire; invalidations were lost: %r",
                self._name,
                error,
            )
            if not isinstance(error, Exception):
                raise
        else:
            log.info("cache %r: the retried invalidations have been applied", self._name)
