"""Sends the invalidations of committed transactions, and retries them during an outage.

No cache error reaches the caller of ``commit()``, who might otherwise repeat a transaction that has
succeeded. Failed invalidations are merged per cache, so an outage needs one thread or task per
cache and a bounded amount of memory.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, TypeAlias
from uuid import UUID

from fencepost._core.background import BackgroundThread, FailureLog
from fencepost.cache import AsyncCache, Cache
from fencepost.errors import ClientClosed, FencepostError, Refused
from fencepost.wire.retry import with_fallback

AnyCache: TypeAlias = Cache[Any] | AsyncCache[Any]
log = logging.getLogger("fencepost.sqlalchemy")

MAX_PENDING: Final = 100_000
_RETRY_INTERVAL: Final = 0.5


@dataclass(slots=True)
class Invalidation:
    """The keys and tags to invalidate in one cache. With ``everything``, the cache is cleared."""

    keys: set[str | int | UUID] = field(default_factory=set)
    tags: set[str] = field(default_factory=set)
    everything: bool = False
    revisions: dict[str | int | UUID, int] = field(default_factory=dict)
    """The newest revision of each of ``keys`` that has one."""

    def merge(self, other: Invalidation) -> None:
        """Extend this invalidation to cover another one."""
        self.keys |= other.keys
        self.tags |= other.tags
        self.everything |= other.everything
        for key, revision in other.revisions.items():
            self.revisions[key] = max(revision, self.revisions.get(key, 0))

    def calls(self, cache: AnyCache) -> Iterator[Callable[[], Any]]:
        """Yield the calls that apply this invalidation. They are safe to repeat."""
        if self.everything:
            yield cache.clear
        by_revision: dict[int | None, list[str | int | UUID]] = {}
        for key in self.keys:
            by_revision.setdefault(self.revisions.get(key), []).append(key)
        for revision, keys in by_revision.items():
            call = partial(cache.invalidate, *keys)
            yield call if revision is None else partial(call, revision=revision)
        if self.tags:
            yield partial(cache.invalidate_tags, *self.tags)


class _Retries:
    """The failed invalidations. A cache has an entry exactly while its retry loop runs."""

    def __init__(self) -> None:
        self._reset()
        os.register_at_fork(after_in_child=self._reset)  # The parent continues its own retries.

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._pending: dict[AnyCache, Invalidation] = {}

    def add(self, cache: AnyCache, invalidation: Invalidation, error: FencepostError) -> bool:
        """Record a failure, and return whether the caller must start a retry loop."""
        if isinstance(error, ClientClosed | Refused):
            _log_lost(cache, error)
            return False
        with self._lock:
            first = cache not in self._pending
            pending = self._pending.setdefault(cache, Invalidation())
            pending.merge(invalidation)
            if len(pending.keys) + len(pending.tags) > MAX_PENDING:
                self._pending[cache] = Invalidation(everything=True)
        if first:
            log.warning(
                "cache %r: invalidation after commit failed; retrying: %s", cache.name, error
            )
        return first

    def take(self, cache: AnyCache) -> Invalidation | None:
        """Return the next invalidation to retry, or None if the retry loop must end."""
        with self._lock:
            pending = self._pending.pop(cache)
            if pending == Invalidation():
                return None
            self._pending[cache] = Invalidation()
            return pending

    def abandon(self, cache: AnyCache, reason: object) -> None:
        """Drop the invalidations of a retry loop that cannot continue."""
        with self._lock:
            del self._pending[cache]
        _log_lost(cache, reason)


_retries: Final = _Retries()
_tasks: Final[set[asyncio.Task[None]]] = set()  # An event loop references its tasks only weakly.


def _log_lost(cache: AnyCache, reason: object) -> None:
    log.error(
        "cache %r may serve stale entries until they expire; an invalidation was lost: %s",
        cache.name,
        reason,
    )


def send(cache: AnyCache, invalidation: Invalidation) -> None:
    """Apply an invalidation to a sync cache, or leave it to a thread that retries."""
    try:
        with with_fallback():
            for call in invalidation.calls(cache):
                call()
    except FencepostError as error:
        if _retries.add(cache, invalidation, error):
            _start_retries(cache)


def _start_retries(cache: AnyCache) -> None:
    failures = FailureLog(f"invalidation of cache {cache.name!r}", log)
    thread = BackgroundThread(
        "fencepost-invalidation", partial(_retry, cache), failure_log=failures
    )
    try:
        thread.start(delay=_RETRY_INTERVAL)
    except RuntimeError as error:  # The system cannot create a thread.
        _retries.abandon(cache, error)


def _retry(cache: AnyCache) -> float | None:
    if (invalidation := _retries.take(cache)) is None:
        return None
    try:
        send(cache, invalidation)
    except Exception as error:  # This is not an outage, so the same call would fail again.
        _log_lost(cache, error)
        raise
    return _RETRY_INTERVAL


async def send_async(invalidations: Mapping[AnyCache, Invalidation]) -> None:
    """Apply invalidations concurrently. They continue if the caller is cancelled."""
    await asyncio.wait([_spawn(_send_async(*item)) for item in invalidations.items()])


async def _send_async(cache: AnyCache, invalidation: Invalidation) -> None:
    if isinstance(cache, Cache):
        await asyncio.to_thread(send, cache, invalidation)
        return
    try:
        with with_fallback():
            for call in invalidation.calls(cache):
                await call()
    except FencepostError as error:
        if _retries.add(cache, invalidation, error):
            _spawn(_retry_async(cache)).add_done_callback(partial(_retry_ended, cache))


async def _retry_async(cache: AnyCache) -> None:
    while (invalidation := _retries.take(cache)) is not None:
        await asyncio.sleep(_RETRY_INTERVAL)
        await _send_async(cache, invalidation)


def _retry_ended(cache: AnyCache, task: asyncio.Task[None]) -> None:
    # Unlike an except clause, a callback also runs if the task is cancelled before it starts.
    if task.cancelled() or task.exception() is not None:
        _retries.abandon(cache, "the retries were interrupted")


def _spawn(coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    task = asyncio.create_task(coroutine, name="fencepost-invalidation")
    _tasks.add(task)
    task.add_done_callback(_tasks.discard)
    return task
