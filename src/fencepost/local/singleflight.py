"""Let concurrent callers share one load per key.

All threads share one load, and each event loop has its own. A thread never waits for an event loop's
load, because it might be the thread that runs that loop.

Writing or deleting a key detaches its loads. A detached load returns its result to the callers that
already wait for it, but it accepts no new callers and stores nothing.

A load may hang, so it accepts callers only until its deadline, or until the caller that started it
is cancelled. The next caller then starts a replacement. The first of them to succeed is stored, so a
source that is merely slow still fills the cache.
"""

import asyncio
import functools
import inspect
import io
import itertools
import math
import threading
from collections.abc import AsyncIterator, Callable, Hashable, Iterator
from time import monotonic
from types import AsyncGeneratorType, CoroutineType, GeneratorType, TracebackType
from typing import Any, Final, Protocol

from fencepost._core import forks
from fencepost._core.runners import loading
from fencepost._libraries.django import late_connections
from fencepost.errors import Refused
from fencepost.local.entry import Entry
from fencepost.observe import log

Scope = asyncio.AbstractEventLoop | None
"""The event loop that runs a load, or None for threads."""
_READ_ONCE: Final = (CoroutineType, Iterator, AsyncIterator)


class Flight:
    """One load in progress."""

    def __init__(self, key: Hashable, scope: Scope, deadline: float) -> None:
        self.key, self.scope, self.deadline = key, scope, deadline
        # A replacement inherits this token, which shows that the key has not changed in between.
        self.generation = object()
        self.replaced = False
        self.thread = threading.get_ident()
        self.task: asyncio.Task[None] | None = None
        self.waiters = 0
        self.finished: threading.Event | None = None  # The first thread that waits creates it.
        self.result: Any = None
        self.reusable = False  # Whether waiters may use `result`. Otherwise they load again.
        self.error: Exception | None = None
        self.traceback: TracebackType | None = None

    def runs_caller(self) -> bool:
        """Return whether the calling code is this flight's own loader."""
        if self.scope is None:
            return self.thread == threading.get_ident()
        return self.task is asyncio.current_task()

    def time_left(self) -> float:
        return min(max(self.deadline - monotonic(), 0), threading.TIMEOUT_MAX)

    def raise_error(self) -> None:
        if self.error is not None:
            # Restore the loader's traceback, which would otherwise grow with each waiter.
            raise self.error.with_traceback(self.traceback)


class FlightStore(Protocol):
    """The atomic cache operations that loads need."""

    def get_or_join(self, key: Hashable, scope: Scope) -> Entry | tuple[Flight, bool] | None:
        """Return a live entry, the result of ``Flights.join``, or None to load without caching."""

    def publish(self, flight: Flight, lifetime: float | None) -> None:
        """Store a flight's result unless the flight was detached."""

    def unregister(self, flight: Flight) -> None:
        """Stop new callers from joining a flight that has ended."""


class Flights:
    """The loads in progress of one cache."""

    def __init__(self, store: FlightStore, takeover_after: float | None) -> None:
        self._store = store
        self._takeover_after = math.inf if takeover_after is None else takeover_after
        self.by_key: dict[Hashable, dict[Scope, Flight]] = {}
        self.loads = self.errors = self.unpublished = 0

    # The store calls these methods under its lock.

    def join(self, key: Hashable, scope: Scope) -> tuple[Flight, bool]:
        """Return the flight for a key, and whether the caller must start it."""
        current = self._current(key, scope)
        if current is not None and (current.time_left() or current.runs_caller()):
            if scope is None and current.finished is None:
                current.finished = threading.Event()
            return current, False
        # Create the flight first, so that a RecursionError here leaves nothing registered.
        flight = Flight(key, scope, monotonic() + self._takeover_after)
        if current is not None:
            flight.generation, current.replaced = current.generation, True
        self.by_key.setdefault(key, {})[scope] = flight
        return flight, True

    def claim_publication(self, flight: Flight) -> bool:
        """Return whether a flight may store its result. If so, no replacement of it may."""
        current = self._current(flight.key, flight.scope)
        if current is None or current.generation is not flight.generation:
            self.unpublished += 1
            return False
        self.remove(current)
        return True

    def remove(self, flight: Flight) -> None:
        flights = self.by_key.get(flight.key, {})
        if flights.get(flight.scope) is flight:
            del flights[flight.scope]
            if not flights:
                del self.by_key[flight.key]

    def detach(self, key: Hashable) -> None:
        while key in self.by_key:  # A wildcard key can match several loads. See decorator.py.
            del self.by_key[key]

    def detach_all(self) -> None:
        self.by_key.clear()

    def _current(self, key: Hashable, scope: Scope) -> Flight | None:
        return self.by_key.get(key, {}).get(scope)

    # These methods run without the lock.

    def load(self, key: Hashable, loader: Callable[[], Any], lifetime: float | None) -> Any:
        """Run the loader in this thread, or wait for the thread that is running it."""
        forks.notice()
        while True:
            found = self._store.get_or_join(key, None)
            if found is None:
                return _call_sync(loader)
            if isinstance(found, Entry):
                return found.value
            flight, is_new = found
            if is_new:
                return self._run(flight, loader, lifetime)
            _reject_recursion(flight)
            if flight.finished and flight.finished.wait(flight.time_left()):
                flight.raise_error()
                if flight.reusable:
                    return flight.result

    async def aload(self, key: Hashable, loader: Callable[[], Any], lifetime: float | None) -> Any:
        """Run the loader in a new task, or wait for the task that is running it."""
        loop = asyncio.get_running_loop()
        while True:
            found = self._store.get_or_join(key, loop)
            if found is None:
                return await _call(loader)
            if isinstance(found, Entry):
                return found.value
            flight, is_new = found
            if flight.task is None:
                late_connections.watch_request()  # It can end before the loader begins.
                # Bypass the task factory. An eager task would start before this assignment.
                flight.task = asyncio.Task(self._arun(flight, loader, lifetime), loop=loop)
            _reject_recursion(flight)
            await self._wait(flight, flight.task, is_new)
            if not is_new and late_connections.outlived_request(flight.error):
                continue
            flight.raise_error()
            if is_new:
                flight.task.result()  # A cancelled loader cancels only the caller that started it.
            if is_new or flight.reusable:
                return flight.result

    async def _wait(self, flight: Flight, task: asyncio.Task[None], started_it: bool) -> None:
        flight.waiters += 1
        try:
            await asyncio.wait([task], timeout=None if started_it else flight.time_left())
        finally:
            flight.waiters -= 1
            if started_it:
                flight.deadline = -math.inf
            if not flight.waiters:
                self._watch_orphan(flight, task)

    def _watch_orphan(self, flight: Flight, task: asyncio.Task[None]) -> None:
        """Let a load without callers continue, but cancel it some time after it is replaced."""
        if task.done() or task.get_loop().is_closed():
            return

        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal timer
            if flight.replaced:
                task.cancel()
            else:
                timer = task.get_loop().call_later(self._takeover_after, check)

        # The timer also keeps the task alive, because the event loop references tasks weakly.
        timer = task.get_loop().call_later(self._takeover_after, check)
        task.add_done_callback(lambda _: timer.cancel())

    def _run(self, flight: Flight, loader: Callable[[], Any], lifetime: float | None) -> Any:
        try:
            self._succeed(flight, _call_sync(loader), lifetime)
            return flight.result
        except Exception as error:
            self._fail(flight, error)
            raise
        finally:
            # In this order, no waiter can join after the check, or find this flight on its retry.
            self._store.unregister(flight)
            if flight.finished:
                flight.finished.set()

    async def _arun(
        self, flight: Flight, loader: Callable[[], Any], lifetime: float | None
    ) -> None:
        try:
            with late_connections.closing_after_request():
                result = await _call(loader)
            self._succeed(flight, result, lifetime)
        except Exception as error:
            self._fail(flight, error)
        finally:
            self._store.unregister(flight)

    def _succeed(self, flight: Flight, result: Any, lifetime: float | None) -> None:
        flight.result, flight.reusable = result, is_reusable(result)
        if flight.reusable:
            self._store.publish(flight, lifetime)
        else:
            self.unpublished += 1
        self.loads += 1

    def _fail(self, flight: Flight, error: Exception) -> None:
        self.errors += 1
        flight.error, flight.traceback = error, error.__traceback__


def _call_sync(loader: Callable[[], Any]) -> Any:
    with loading():
        return loader()


async def _call(loader: Callable[[], Any]) -> Any:
    with loading():
        result = loader()
        return await result if inspect.isawaitable(result) else result


def _reject_recursion(flight: Flight) -> None:
    if flight.runs_caller():
        raise RuntimeError(
            f"the loader of {flight.key!r} requested its own key and would wait for itself"
        )


def is_reusable(result: object) -> bool:
    """Return whether several callers can use ``result``, which is false for most iterators.

    Raises:
        Refused: The result is a generator or a coroutine, so the loader's work has not run yet.
    """
    if not isinstance(result, _READ_ONCE):
        return True
    if isinstance(result, CoroutineType):
        result.close()  # Avoid a "never awaited" warning.
        raise Refused("cannot cache a coroutine; use aget_or_load() or decorate an async function")
    if isinstance(result, GeneratorType | AsyncGeneratorType):
        raise Refused("cannot cache a generator, because it can be read only once; return a list")
    if _is_shared_resource(result):
        return True
    _warn_once(type(result).__qualname__)
    return False


def _is_shared_resource(iterator: object) -> bool:
    """Recognize objects with ``__next__`` that programs cache in order to share them."""
    if isinstance(iterator, io.IOBase):
        in_memory = isinstance(iterator, io.BytesIO | io.StringIO)
        return not in_memory and not iterator.closed and iterator.writable()
    is_mock = type(iterator).__module__ == "unittest.mock"
    return is_mock or isinstance(iterator, itertools.count | itertools.cycle)


@functools.cache
def _warn_once(type_name: str) -> None:
    log.warning(
        "LocalCache does not cache %s results, because an iterator can be read only once; "
        "return a list, or store the iterator with set() to share it",
        type_name,
    )
