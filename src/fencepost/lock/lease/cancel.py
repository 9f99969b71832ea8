"""The guard of a body: when its lease is lost, its task is cancelled.

As ``asyncio.timeout`` does it, with the lease's own deadline: one cancel request of ours, which the
end of the body takes back (``uncancel``); only if no other was made meanwhile does it become
``LeaseLost``. So a timeout or a task group around the body, or within it, sees its own cancels.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
from typing import TYPE_CHECKING, Any, Final

from fencepost.errors import LeaseLost
from fencepost.lock.lease.state import report

if TYPE_CHECKING:
    from fencepost.lock.lease.state import Guarded


_SOON: Final = 0.0005
_EACH: Final = 0.000_005
"""Seconds later for each body: a look at all of them must not fill the loop."""


class _Watch:
    """Looks at the bodies of one loop when the first of their leases may have ended.

    One timer for all of them: a body that ends long before its lease arms none.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.guards: set[CancelOnLoss] = set()
        self._due = math.inf
        self._timer: asyncio.TimerHandle | None = None

    def expect(self, left: float) -> None:
        """Look in so many seconds, or before."""
        due = self.loop.time() + left
        if due < self._due:
            if self._timer is not None:
                self._timer.cancel()
            self._due = due
            late = _SOON + _EACH * len(self.guards)
            self._timer = self.loop.call_later(left + late, self._look)

    def _look(self) -> None:
        self._due, self._timer = math.inf, None
        for guard in tuple(self.guards):
            guard.look()


class _Mine(threading.local):
    """Of the loop that ran last in this thread."""

    watch: _Watch | None = None


_mine = _Mine()


class CancelOnLoss:
    """Watches one body; made in its task.

    Args:
        lease: What the body rests on.
        task: Whose body, if the caller knows.
    """

    __slots__ = ("_cancelling", "_closed", "_lease", "_struck", "_task", "_watch")

    def __init__(self, lease: Guarded, task: asyncio.Task[Any] | None = None) -> None:
        task = task or asyncio.current_task()
        if task is None:
            raise RuntimeError("a lease guards the body of a task; there is none here")
        self._task = task
        self._lease = lease
        self._cancelling = task.cancelling()
        self._struck = False
        self._closed = False
        loop, watch = task.get_loop(), _mine.watch
        if watch is None or watch.loop is not loop:
            watch = _mine.watch = _Watch(loop)
        self._watch = watch
        watch.guards.add(self)
        lease._watch(self)  # noqa: SLF001  # the same part
        self.look()

    def __call__(self) -> None:
        """The lease may be over; from any thread."""
        with contextlib.suppress(RuntimeError):  # its loop is closed
            self._watch.loop.call_soon_threadsafe(self.look)

    def look(self) -> None:
        """Strike if the lease is lost, else look again when it would be."""
        if self._closed or self._struck:
            return
        left = self._lease.remaining()
        if left > 0:
            # By then it may have been prolonged; the loop's clock stands still in suspend, ours does not.
            self._watch.expect(left)
        elif self._lease.lost:
            self._watch.guards.discard(self)
            self._struck = True
            self._task.cancel()
        elif not self._lease.released:  # prolonged between the two questions
            self._watch.expect(0)

    def close(self) -> None:
        """The body has ended: strike no more."""
        self._closed = True
        self._watch.guards.discard(self)
        self._lease._unwatch(self)  # noqa: SLF001

    def settle(self, error: BaseException | None) -> None:
        """Take our cancel back, and tell a loss.

        Raises:
            LeaseLost: The lease was lost, and the body ended well or by our cancel alone.
        """
        if self._struck:
            alone = self._task.uncancel() <= self._cancelling
            if alone and isinstance(error, asyncio.CancelledError):
                raise LeaseLost(
                    f"the lease on {self._lease.name!r} was lost, and its work was cancelled: {self._lease.why}"
                ) from error
        if self._lease.why:
            report(self._lease, error)
