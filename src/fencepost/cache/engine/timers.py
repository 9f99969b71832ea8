"""Timers that are cheap to start and are usually cancelled before they fire."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Final

from fencepost._core.aio import clock
from fencepost._core.background import BackgroundThread
from fencepost._core.forks import PerProcess

_IDLE_CHECK: Final = 0.1


def call_later_on_loop(delay: float, callback: Callable[[], None]) -> asyncio.TimerHandle:
    """Run ``callback`` on the current event loop after ``delay`` seconds."""
    return asyncio.get_running_loop().call_later(delay, callback)


class _Timer:
    def __init__(self, due: float, callback: Callable[[], None], pending: set[_Timer]) -> None:
        self.due, self.callback, self._pending = due, callback, pending

    def cancel(self) -> None:
        self._pending.discard(self)


class ThreadTimers(PerProcess):
    """Runs timers in one thread, which exits when no timer is pending."""

    def __init__(self) -> None:
        self._thread = BackgroundThread("fencepost-cache-timers", self._fire_due)
        super().__init__()

    def _init_process_state(self) -> None:
        self._lock = threading.Lock()
        self._pending: set[_Timer] = set()
        self._next_check: float | None = None

    def call_later(self, delay: float, callback: Callable[[], None]) -> _Timer:
        """Run ``callback`` after ``delay`` seconds. It may still run during ``cancel()``."""
        timer = _Timer(clock() + delay, callback, self._pending)
        with self._lock:
            if self._next_check is None or timer.due < self._next_check:
                self._thread.start(min(delay, _IDLE_CHECK))
                self._next_check = timer.due
            self._pending.add(timer)
        return timer

    def _fire_due(self) -> float | None:
        for timer in self._pending.copy():
            if timer.due <= clock():
                timer.callback()  # If this raises, the timer stays pending and is retried.
                timer.cancel()
        with self._lock:
            self._next_check = due = min(
                (timer.due for timer in self._pending.copy()), default=None
            )
        return None if due is None else max(min(due - clock(), _IDLE_CHECK), 0.0)
