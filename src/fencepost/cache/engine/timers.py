"""Timers that are cheap to start and are usually cancelled before they fire."""

from __future__ import annotations

import asyncio
import threading
from collections import OrderedDict
from collections.abc import Callable
from contextvars import Context
from typing import Final
from weakref import WeakValueDictionary

from msgspec import Struct

from fencepost._core.aio import clock
from fencepost._core.background import BackgroundThread
from fencepost._core.forks import PerProcess

_IDLE_CHECK: Final = 0.1


class _Timer(Struct, eq=False):
    """A timer's handle. Only ``pending`` holds the callback, so cancelling leaves no cycle."""

    due: float
    pending: dict[_Timer, Callable[[], None]]

    def cancel(self) -> None:
        self.pending.pop(self, None)


class _LoopQueue:
    """The timers of one event loop that have the same delay, and so are due in order.

    Only the first needs a timer of the loop, whose handle also keeps the queue alive.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, delay: float) -> None:
        self.pending: OrderedDict[_Timer, Callable[[], None]] = OrderedDict()
        self._delay = delay
        loop.call_later(delay, self._fire_due, loop, context=Context())

    def _fire_due(self, loop: asyncio.AbstractEventLoop) -> None:
        while timer := next(iter(self.pending), None):
            if timer.due > loop.time():
                loop.call_at(timer.due, self._fire_due, loop)
                return
            try:
                self.pending.pop(timer)()
            except BaseException:
                loop.call_soon(self._fire_due, loop)
                raise
        del _queues[id(loop), self._delay]


_queues: Final[WeakValueDictionary[tuple[int, float], _LoopQueue]] = WeakValueDictionary()


def call_later_on_loop(delay: float, callback: Callable[[], None]) -> _Timer:
    """Run ``callback`` on the current event loop after ``delay`` seconds, in an empty context."""
    loop = asyncio.get_running_loop()
    queue = _queues.get((id(loop), delay))
    if queue is None:
        queue = _queues[id(loop), delay] = _LoopQueue(loop, delay)
    timer = _Timer(loop.time() + delay, queue.pending)
    queue.pending[timer] = callback
    return timer


class ThreadTimers(PerProcess):
    """Runs timers in one thread, which exits when no timer is pending."""

    def __init__(self) -> None:
        self._thread = BackgroundThread("fencepost-cache-timers", self._fire_due)
        super().__init__()

    def _init_process_state(self) -> None:
        self._lock = threading.Lock()
        self._pending: dict[_Timer, Callable[[], None]] = {}
        self._next_check: float | None = None

    def call_later(self, delay: float, callback: Callable[[], None]) -> _Timer:
        """Run ``callback`` after ``delay`` seconds. It may still run during ``cancel()``."""
        timer = _Timer(clock() + delay, self._pending)
        with self._lock:
            if self._next_check is None or timer.due < self._next_check:
                self._thread.start(min(delay, _IDLE_CHECK))
                self._next_check = timer.due
            self._pending[timer] = callback
        return timer

    def _fire_due(self) -> float | None:
        for timer, callback in self._pending.copy().items():
            if timer.due <= clock():
                callback()  # If this raises, the timer stays pending and is retried.
                timer.cancel()
        with self._lock:
            self._next_check = due = min(
                (timer.due for timer in self._pending.copy()), default=None
            )
        return None if due is None else max(min(due - clock(), _IDLE_CHECK), 0.0)
