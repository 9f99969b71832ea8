"""Repeats the invalidations that fail during an outage.

A server that returns with its data still has the entries that callers failed to remove. Invalidations
are safe to repeat and to reorder. They are merged, so an outage needs one background task per cache
and a bounded amount of memory. ``retry_invalidations=True`` and ``invalidate_on_commit`` use this.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from types import CoroutineType
from typing import Any, Final, cast

from fencepost._core.forks import PerProcess
from fencepost._core.port import Port, Task
from fencepost.errors import ClientClosed, FencepostError, Refused
from fencepost.wire.retry import with_fallback

MAX_PENDING: Final = 100_000
"""The number of waiting keys and tags beyond which the whole cache is cleared instead."""
_INTERVAL: Final = 0.5


@dataclass(slots=True)
class Invalidation:
    """What to remove from one cache.

    Attributes:
        keys: The keys, each with its newest revision if it has one.
        tags: The tags.
        clears: The key filter and the prefix of each ``clear()``.
    """

    keys: dict[str, int | None] = field(default_factory=dict)
    tags: set[str] = field(default_factory=set)
    clears: set[tuple[Callable[[str], bool] | None, str]] = field(default_factory=set)

    def __len__(self) -> int:
        return len(self.keys) + len(self.tags) + len(self.clears)

    def merge(self, other: Invalidation) -> None:
        """Extend this invalidation to cover another one."""
        for key, revision in other.keys.items():
            revisions = [each for each in (revision, self.keys.get(key)) if each is not None]
            self.keys[key] = max(revisions, default=None)
        self.tags |= other.tags
        self.clears |= other.clears


class Retries(PerProcess):
    """The failed invalidations of one cache. After a fork, the parent continues its own.

    Args:
        io: The cache's port.
        name: The cache's name, for the log.
        apply: Makes one attempt to apply an invalidation.
    """

    def __init__(
        self, io: Port, name: str, apply: Callable[[Invalidation], Awaitable[None]]
    ) -> None:
        self._io, self._name, self._apply = io, name, apply
        super().__init__()

    def _init_process_state(self) -> None:
        self._lock = threading.Lock()
        self._pending = Invalidation()
        self._work: CoroutineType[Any, Any, None] | None = None
        self._task: Task | None = None  # An event loop references its tasks only weakly.

    async def send(self, invalidation: Invalidation, log: logging.Logger) -> None:
        """Apply an invalidation now or later. A failure is logged instead of raised."""
        try:
            with with_fallback():
                await self._apply(invalidation)
        except (ClientClosed, Refused) as error:
            self._log_lost(log, error)
        except FencepostError as error:
            self.add(invalidation, error, log)

    def add(self, invalidation: Invalidation, error: FencepostError, log: logging.Logger) -> None:
        """Repeat an invalidation that has failed, until it succeeds or the client closes."""
        with self._lock:
            self._merge(invalidation)
            # A task that is cancelled before it starts runs no code, but its coroutine closes.
            if self._work is not None and self._work.cr_frame is not None:
                return
            work = self._work = cast("CoroutineType[Any, Any, None]", self._retry(log))
        log.warning("cache %r: an invalidation failed; retrying: %s", self._name, error)
        try:
            self._task = self._io.spawn(work)
        except RuntimeError as failure:  # No thread can be started. The next failure tries again.
            work.close()
            self._log_lost(log, failure)

    def _merge(self, invalidation: Invalidation) -> None:
        self._pending.merge(invalidation)
        if len(self._pending) > MAX_PENDING:
            self._pending = Invalidation(clears={(None, "")})

    def _take(self) -> Invalidation:
        """Remove the work before it is sent, so that a key which fails meanwhile is sent again."""
        with self._lock:
            pending, self._pending = self._pending, Invalidation()
            if not pending:
                self._work = None
            return pending

    async def _retry(self, log: logging.Logger) -> None:
        try:
            while pending := self._take():
                try:
                    await self._apply(pending)
                except (ClientClosed, Refused):
                    raise
                except FencepostError:
                    with self._lock:
                        self._merge(pending)
                    await self._io.sleep(_INTERVAL)
        except BaseException as error:
            with self._lock:
                self._pending, self._work = Invalidation(), None
            self._log_lost(log, error)
            if not isinstance(error, Exception):
                raise
        else:
            log.info("cache %r: the retried invalidations have been applied", self._name)

    def _log_lost(self, log: logging.Logger, error: BaseException) -> None:
        message = "cache %r may serve stale entries until they expire; an invalidation was lost: %s"
        log.error(message, self._name, str(error) or "the retries were interrupted")
