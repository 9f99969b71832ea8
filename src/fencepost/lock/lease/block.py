"""The ``with`` and ``async with`` behaviour of a lease or a group of leases.

A lost lease cancels the task of its async block. This works like ``asyncio.timeout``. The guard
makes one cancel request and withdraws it at the end of the block. The cancellation becomes
``LeaseLost`` only if no other request was made, so timeouts and task groups around or inside the
block keep working.
"""

# ruff: noqa: SLF001

import asyncio
import contextlib
import math
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Final, Self

from fencepost._core.aio import clock
from fencepost._core.port import finish
from fencepost._core.validate import Duration, total_seconds
from fencepost.errors import FencepostError, LeaseLost, Refused
from fencepost.lock.lease.scope import Scope, statement_scope, tracked_exit

# -- The base class of everything that is valid until a local deadline: leases and election terms.

TIMER_MARGIN: Final = 0.0005
"""Seconds added to a timer, so that it fires after the deadline rather than just before it."""
_MAX_SLEEP: Final = 3600.0


class Expiring(ABC):
    """Deadline checks, and notifications when the state changes."""

    # Each use of this list is atomic. A lock could deadlock a signal handler.
    _watchers: list[Callable[[], None]]

    @abstractmethod
    def remaining(self) -> float:
        """Return the seconds of validity left, or 0 after a loss or release. Does no I/O."""

    @property
    @abstractmethod
    def reason(self) -> str:
        """The reason for the loss, or an empty string if there was none."""

    @property
    @abstractmethod
    def released(self) -> bool:
        """Whether the holder has released it."""

    @abstractmethod
    def _orphaned(self) -> bool:
        """Return whether the ``with`` statement or campaign that held it has ended."""

    @abstractmethod
    def _describe(self) -> str:
        """Name this object in an error message."""

    @property
    def lost(self) -> bool:
        """Whether it expired or was removed before its release. Reads the local clock."""
        return bool(self.reason)

    def check(self, at_least: Duration = 0.0) -> float:
        """Raise unless the lease is still valid. Call this just before a protected action.

        The check uses the local clock and does no I/O.

        Args:
            at_least: Minimum seconds of validity that must be left.

        Returns:
            The seconds of validity left.

        Raises:
            LeaseLost: The lease was lost or released, or has less than ``at_least`` left.
        """
        left = self.remaining()
        if left <= 0:
            raise LeaseLost(f"{self._describe()} has ended: {self.reason or 'it was released'}")
        if at_least and not left >= (needed := total_seconds(at_least)):  # NaN fails too.
            raise LeaseLost(f"{self._describe()} has {left:.3g} s left, but at_least is {needed:g}")
        return left

    def _raise_if_lost(self, error: BaseException | None) -> None:
        """Report a loss at the end of a block. If the block raised ``error``, only add a note."""
        if reason := self.reason:
            message = f"{self._describe()} was lost before the block finished: {reason}"
            if error is None:
                raise LeaseLost(message)
            error.add_note(message)

    def _watch(self, watcher: Callable[[], None]) -> None:
        self._watchers.append(watcher)

    def _unwatch(self, watcher: Callable[[], None]) -> None:
        if watcher in self._watchers:  # Only its owner removes a watcher, so this cannot race.
            self._watchers.remove(watcher)

    def _notify(self) -> None:
        for watcher in tuple(self._watchers):
            watcher()

    def _wait_sync(self, condition: Callable[[], bool], deadline: float) -> None:
        """Block until ``condition`` holds. It is checked after each notification and at expiry."""
        changed = threading.Event()
        self._watch(changed.set)  # Watch before checking, so that no notification is missed.
        try:
            while (delay := self._next_check(deadline)) > 0 and not condition():
                changed.wait(delay)
                changed.clear()
        finally:
            self._unwatch(changed.set)

    async def _wait_async(self, condition: Callable[[], bool], deadline: float) -> None:
        """Wait until ``condition`` holds. It is checked after each notification and at expiry."""
        loop, changed = asyncio.get_running_loop(), asyncio.Event()

        def wake() -> None:
            with contextlib.suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(changed.set)

        self._watch(wake)
        try:
            while (delay := self._next_check(deadline)) > 0 and not condition():
                timer = loop.call_later(delay, changed.set)
                try:
                    await changed.wait()
                finally:
                    timer.cancel()
                changed.clear()
        finally:
            self._unwatch(wake)

    def _next_check(self, deadline: float) -> float:
        # Call this before the condition. Otherwise an expiry in between would cause a long sleep.
        left = self.remaining()
        return min(deadline - clock(), left + TIMER_MARGIN if left else _MAX_SLEEP)


# -- The `with` and `async with` behaviour of a lease or a group of leases.

_DELAY_PER_GUARD: Final = 0.000_005
"""Extra timer delay per guard, so that checking thousands of guards cannot saturate the loop."""


class _LoopTimer:
    """One timer for all guards of a loop. Most blocks end early and never need their own."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.guards: set[CancelOnLoss] = set()
        self._due = math.inf
        self._handle: asyncio.TimerHandle | None = None

    def check_within(self, seconds: float) -> None:
        due = self.loop.time() + seconds
        if due < self._due:
            if self._handle is not None:
                self._handle.cancel()
            self._due = due
            margin = TIMER_MARGIN + _DELAY_PER_GUARD * len(self.guards)
            self._handle = self.loop.call_later(seconds + margin, self._check_all)

    def _check_all(self) -> None:
        self._due, self._handle = math.inf, None
        for guard in tuple(self.guards):
            guard.check()


class _ThreadState(threading.local):
    timer: _LoopTimer | None = None
    """The timer of the loop that ran most recently in this thread."""


_thread: Final = _ThreadState()


class CancelOnLoss:
    """Guards one block of ``task``, which defaults to the current task."""

    __slots__ = ("_closed", "_earlier_cancels", "_lease", "_task", "_timer", "cancelled")

    def __init__(self, lease: Expiring, task: asyncio.Task[Any] | None = None) -> None:
        task = task or asyncio.current_task()
        if task is None:
            raise RuntimeError("an async lease must be entered inside an asyncio task")
        self.cancelled = False
        self._task = weakref.ref(task)  # A finished task can keep an abandoned generator alive.
        self._lease = lease
        self._earlier_cancels = task.cancelling()
        self._closed = False
        loop, timer = task.get_loop(), _thread.timer
        if timer is None or timer.loop is not loop:
            timer = _thread.timer = _LoopTimer(loop)
        self._timer = timer
        timer.guards.add(self)
        lease._watch(self)
        self.check()

    def __call__(self) -> None:
        """Schedule a check. The lease calls this from any thread when its state changes."""
        with contextlib.suppress(RuntimeError):  # The loop is closed.
            self._timer.loop.call_soon_threadsafe(self.check)

    def check(self) -> None:
        """Cancel the task if the lease is lost. Otherwise check again at its deadline."""
        if self._closed or self.cancelled:
            return
        left = self._lease.remaining()
        if left > 0:
            self._timer.check_within(left)
        elif self._lease._orphaned():
            self.close()  # The task has left the block, so it must not be cancelled.
        elif self._lease.lost:
            self._timer.guards.discard(self)
            if (task := self._task()) is not None:
                self.cancelled = True
                task.cancel()
        elif not self._lease.released:  # A renewal arrived between the two reads.
            self._timer.check_within(0)

    def close(self) -> None:
        """Stop guarding, because the block has ended."""
        self._closed = True
        self._timer.guards.discard(self)
        self._lease._unwatch(self)

    def settle(self, error: BaseException | None) -> None:
        """Withdraw the cancel request and report a loss. ``error`` is what the block raised."""
        lease = self._lease
        if self.cancelled and (task := self._task()) is not None:
            no_other_cancel = task.uncancel() <= self._earlier_cancels
            if no_other_cancel and isinstance(error, asyncio.CancelledError):
                raise LeaseLost(
                    f"{lease._describe()} was lost, so the block was cancelled: {lease.reason}"
                ) from error
        lease._raise_if_lost(error)


class Releasable(Expiring):
    """A lease or a group of leases."""

    @property
    @abstractmethod
    def name(self) -> str:
        """The name of the lock."""

    @abstractmethod
    async def _release(self) -> bool:
        """Release on the server, and return False after a loss."""

    @abstractmethod
    def _abandon(self) -> None:
        """Release in the background."""

    @abstractmethod
    def _bind(self, scope: Scope) -> None:
        """Add a scope. Renewal stops when all scopes have ended."""

    def _already_entered(self) -> Refused:
        # The inner block would release the lease that the outer block relies on.
        return Refused(f"{self._describe()} is already in use by a with block")


class AsyncBlock(Releasable):
    """Cancels an ``async with`` block when the lease is lost, and releases at its end."""

    _guard: CancelOnLoss | None = None

    def _enter(self, task: asyncio.Task[Any] | None) -> None:
        if self._guard is not None:
            raise self._already_entered()
        self._guard = CancelOnLoss(self, task)

    async def _exit(self, error: BaseException | None) -> None:
        guard, self._guard = self._guard, None
        if guard is None:
            return
        guard.close()
        if guard.cancelled:
            self._abandon()  # Do not await: another cancel could arrive before ours is withdrawn.
        else:
            try:  # noqa: SIM105  # contextlib.suppress is slow for this hot path.
                await self._release()
            except FencepostError:
                pass  # The release continues in the background.
        guard.settle(error)

    async def __aenter__(self) -> Self:
        scope = statement_scope(self)
        self.check()
        self._enter(None)
        self._bind(scope)
        return self

    @tracked_exit
    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await self._exit(error)


class SyncBlock(Releasable):
    """Releases the lease at the end of a ``with`` block, and reports a loss there."""

    _entered = False

    def _enter(self) -> None:
        if self._entered:
            raise self._already_entered()
        self._entered = True

    def _exit(self, error: BaseException | None) -> None:
        try:  # noqa: SIM105  # contextlib.suppress is slow for this hot path.
            finish(self._release())
        except FencepostError:
            pass  # The release continues in the background.
        self._raise_if_lost(error)

    def __enter__(self) -> Self:
        scope = statement_scope(self)
        self.check()
        self._enter()
        self._bind(scope)
        return self

    @tracked_exit
    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._exit(error)
