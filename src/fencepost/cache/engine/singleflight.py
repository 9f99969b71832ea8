"""Single-flight: concurrent callers in one process share one refresh, called a *flight*.

In the async API a flight is a task. Cancelling one caller does not affect the others, and the task is
cancelled when its last caller leaves. In the sync API the first caller runs the flight, because the
loader may use that thread's connection or request. If that caller is interrupted, another takes over.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import threading
from collections.abc import Callable, Coroutine, Hashable
from types import TracebackType
from typing import Any, Final, cast

from msgspec import Struct, field

from fencepost._core.aio import new_task
from fencepost._core.forks import PerProcess
from fencepost._core.port import run_sync
from fencepost.cache.protocol.lease import RefreshState
from fencepost.cache.protocol.lookup import Result
from fencepost.errors import Unavailable

Work = Callable[[RefreshState], Coroutine[Any, Any, dict[str, Result]]]
Release = Callable[[RefreshState], Coroutine[Any, Any, None]]
Outcome = tuple[dict[str, Result] | None, bool]
"""The results of a flight, or None after a timeout, and whether this caller started the flight."""

MAX_BACKGROUND_THREADS: Final = 64
"""Background refreshes per sync cache. Further refreshes are left to later reads."""


class _Flight(Struct, eq=False, kw_only=True):
    state: RefreshState = field(default_factory=RefreshState)

    @property
    def overdue(self) -> bool:
        """Whether the loader has exceeded ``load_limit``. New callers then start a new flight."""
        return self.state.load is not None and self.state.load.over


class _AsyncFlight(_Flight):
    name: Hashable
    background: bool
    task: asyncio.Task[dict[str, Result]] = cast("Any", None)  # Set right after construction.
    waiters: dict[asyncio.Future[None], None] = field(default_factory=dict)  # An ordered set.

    @property
    def callers(self) -> int:
        return len(self.waiters)


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


class AsyncFlights:
    """The flights of an async cache. ``release`` releases the leases of a cancelled flight.

    Attributes:
        background_cancelled: Whether the last background flight was cancelled. If each request has
            its own event loop (Flask, ``async_to_sync``), a refresh finishes only if a caller waits.
    """

    def __init__(self, release: Release) -> None:
        self._release = release
        # Loops in other threads use this without a lock. A race can only make a flight unjoinable.
        self._by_name: dict[Hashable, dict[asyncio.AbstractEventLoop, _AsyncFlight]] = {}
        self._tasks: dict[asyncio.Task[Any], _AsyncFlight] = {}
        self.background_cancelled = False

    def find(self, name: Hashable) -> _AsyncFlight | None:
        """Return the flight that a new caller on the running loop would join."""
        by_loop = self._by_name.get(name)
        flight = by_loop.get(asyncio.get_running_loop()) if by_loop else None
        return None if flight is None or flight.overdue else flight

    async def share(self, name: Hashable, work: Work | None, max_wait: float | None) -> Outcome:
        """Wait up to ``max_wait`` seconds for an existing flight, or else run ``work``, if given."""
        flight = self.find(name)
        started = flight is None
        if flight is None:
            if work is None:
                return None, False
            flight = self._start(name, work, background=False)
        # Awaiting the task itself would pass this caller's cancellation on to it.
        task, loop = flight.task, flight.task.get_loop()
        waiter = loop.create_future()
        timer = None if started or max_wait is None else loop.call_later(max_wait, _wake, waiter)
        flight.waiters[waiter] = None
        try:
            await waiter
        finally:
            del flight.waiters[waiter]
            if timer is not None:
                timer.cancel()
            if not task.done() and not flight.callers and not flight.background:
                self._remove(flight)
                task.cancel()
        if not task.done():
            return None, False
        if task.cancelled():
            raise Unavailable("the load was cancelled by its loader or by a closing client or loop")
        return task.result(), started

    def start_background(self, name: Hashable, work: Work) -> None:
        """Start a flight that runs without callers, unless the flight already exists."""
        if self.find(name) is None:
            self._start(name, work, background=True)

    def _start(self, name: Hashable, work: Work, *, background: bool) -> _AsyncFlight:
        flight = _AsyncFlight(name, background)
        flight.task = task = new_task(self._run(flight, work), "fencepost-load")
        self._by_name.setdefault(name, {})[task.get_loop()] = flight
        self._tasks[task] = flight
        task.add_done_callback(self._failed)
        return flight

    async def _run(self, flight: _AsyncFlight, work: Work) -> dict[str, Result]:
        try:
            results = await work(flight.state)
            if flight.background:
                self.background_cancelled = False
            # Wake the callers now. The callback would delay them by one event-loop iteration.
            flight.task.remove_done_callback(self._failed)
            self._finish(flight)
            return results
        except asyncio.CancelledError:
            self._remove(flight)  # No caller may join during the release.
            # Release in this task: a closing loop waits only for the tasks that it cancelled.
            try:
                await self._release(flight.state)
            except asyncio.CancelledError:  # Cancelled by the last caller, and again by the loop.
                await self._release(flight.state)
            raise
        finally:
            flight.state.unsubscribe()
            self._remove(flight)

    def _failed(self, task: asyncio.Task[Any]) -> None:
        flight = self._tasks[task]
        if task.cancelled():
            self._remove(flight)  # The task may have been cancelled before it ran.
            if flight.background and task.cancelling():
                self.background_cancelled = True
        else:
            task.exception()  # Mark it as retrieved, since there may be no caller.
        self._finish(flight)

    def _finish(self, flight: _AsyncFlight) -> None:
        del self._tasks[flight.task]
        for waiter in flight.waiters:
            _wake(waiter)

    def _remove(self, flight: _AsyncFlight) -> None:
        by_loop, loop = self._by_name.get(flight.name), flight.task.get_loop()
        if by_loop is not None and by_loop.get(loop) is flight:
            del by_loop[loop]
            if not by_loop:
                self._by_name.pop(flight.name, None)

    def detach(self, name: Hashable) -> None:
        """Stop new callers from joining a flight. Its current callers keep waiting."""
        self._by_name.pop(name, None)

    def detach_all(self) -> None:
        """Stop new callers from joining any existing flight."""
        self._by_name.clear()

    async def aclose(self) -> None:
        """Cancel the flights of the running loop and wait for them to release their leases."""
        loop = asyncio.get_running_loop()
        tasks = [task for task in list(self._tasks) if task.get_loop() is loop]
        for task in tasks:
            if not task.cancelling():
                task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        self.background_cancelled = False


class _SyncFlight(_Flight):
    callers: int = 0  # Excludes the thread that runs the flight.
    finished: threading.Event = field(default_factory=threading.Event)
    results: dict[str, Result] | None = None
    error: Exception | None = None
    traceback: TracebackType | None = None


class SyncFlights(PerProcess):
    """The flights of a sync cache. Its coroutines never suspend.

    Args:
        release: Releases the leases of an interrupted flight.
        spawn: Runs a coroutine in a new thread.
    """

    background_cancelled = False

    def __init__(self, release: Release, spawn: Callable[[Coroutine[Any, Any, Any]], Any]) -> None:
        self._release, self._spawn = release, spawn
        super().__init__()

    def _init_process_state(self) -> None:
        self._lock = threading.Lock()
        self._by_name: dict[Hashable, _SyncFlight] = {}
        self._background_threads = 0

    def find(self, name: Hashable) -> _SyncFlight | None:
        """Return the flight that a new caller would join."""
        flight = self._by_name.get(name)
        return None if flight is None or flight.overdue else flight

    async def share(self, name: Hashable, work: Work | None, max_wait: float | None) -> Outcome:
        """Wait up to ``max_wait`` seconds for an existing flight, or else run ``work``, if given."""
        while True:  # Repeats only if the thread that ran the flight was interrupted.
            with self._lock:
                flight = self.find(name)
                if flight is not None:
                    flight.callers += 1
                elif work is not None:
                    own = self._by_name[name] = _SyncFlight()
            if flight is None:
                return (None, False) if work is None else (await self._run(name, own, work), True)
            if not flight.finished.wait(max_wait):
                return None, False
            if flight.error is not None:
                # Restore the original traceback, which would otherwise grow with each caller.
                raise flight.error.with_traceback(flight.traceback)
            if flight.results is not None:
                return flight.results, False

    async def _run(self, name: Hashable, flight: _SyncFlight, work: Work) -> dict[str, Result]:
        try:
            flight.results = await work(flight.state)
        except Exception as error:
            flight.error, flight.traceback = error, error.__traceback__
            raise
        except BaseException:
            if flight.state.leases:
                self._spawn(self._release(flight.state))
            raise
        finally:
            self._finish(name, flight)
        return flight.results

    def _finish(self, name: Hashable, flight: _SyncFlight) -> None:
        flight.state.unsubscribe()
        with self._lock:
            if self._by_name.get(name) is flight:
                del self._by_name[name]
        flight.finished.set()

    def start_background(self, name: Hashable, work: Work) -> None:
        """Run a flight in a thread with the caller's context variables, unless it already exists."""
        with self._lock:
            if self.find(name) is not None or self._background_threads >= MAX_BACKGROUND_THREADS:
                return
            flight = self._by_name[name] = _SyncFlight()
            self._background_threads += 1
        variables = contextvars.copy_context()

        async def run() -> None:
            try:
                with contextlib.suppress(Exception):  # The refresh has logged it.
                    variables.run(run_sync, self._run(name, flight, work))
            finally:
                with self._lock:
                    self._background_threads -= 1

        try:
            self._spawn(run())
        except BaseException as error:
            with self._lock:
                self._background_threads -= 1
            self._finish(name, flight)
            if not isinstance(
                error, RuntimeError
            ):  # If no thread is available, a later read retries.
                raise

    def detach(self, name: Hashable) -> None:
        """Stop new callers from joining a flight. Its current callers keep waiting."""
        with self._lock:
            self._by_name.pop(name, None)

    def detach_all(self) -> None:
        """Stop new callers from joining any existing flight."""
        with self._lock:
            self._by_name.clear()
