"""Cancel a task when its lease is lost.

This works like ``asyncio.timeout``. The guard makes one cancel request and withdraws it at the end
of the block. The cancellation becomes ``LeaseLost`` only if no other request was made, so timeouts
and task groups around or inside the block keep working.
"""

# ruff: noqa: SLF001

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
from typing import Any, Final

from fencepost.errors import LeaseLost
from fencepost.lock.lease.expiring import TIMER_MARGIN, Expiring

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
        self._task = task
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
            self.cancelled = True
            self._task.cancel()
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
        if self.cancelled:
            no_other_cancel = self._task.uncancel() <= self._earlier_cancels
            if no_other_cancel and isinstance(error, asyncio.CancelledError):
                raise LeaseLost(
                    f"{lease._describe()} was lost, so the block was cancelled: {lease.reason}"
                ) from error
        lease._raise_if_lost(error)
