"""The deadline of an async drain, which interrupts a hung database but not slow application code.

Two kinds of time do not count. A hook of an async store blocks the event loop, so a cancellation
could only discard its finished work. An attempt that was lost to the idle limit has to be repeated.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextvars import ContextVar
from typing import Final, TypeVar

T = TypeVar("T")
TICK = 0.5
"""The seconds between checks. A check that is late by more than this finds a blocked event loop."""
_current: Final[ContextVar[_Countdown | None]] = ContextVar("fencepost_countdown", default=None)


class _Countdown:
    """Expires a timeout once the event loop has been free for ``seconds``."""

    def __init__(self, timeout: asyncio.Timeout, seconds: float) -> None:
        self._loop = asyncio.get_running_loop()
        self._timeout = timeout
        self._left = seconds
        self.extra = 0.0  # A store's thread may add to this.
        self._schedule()

    def cancel(self) -> None:
        self._timer.cancel()

    def _schedule(self) -> None:
        step = min(self._left + self.extra, TICK)
        self._timer = self._loop.call_later(step, self._check, self._loop.time(), step)

    def _check(self, since: float, step: float) -> None:
        elapsed = self._loop.time() - since
        was_blocked = elapsed > step + TICK
        self._left -= step if was_blocked else max(elapsed, step)
        if self._left + self.extra > 0:
            self._schedule()
        else:
            self._timeout.reschedule(self._loop.time())


async def within(seconds: float, flush: Awaitable[T]) -> T:
    """Await a flush, or cancel it after ``seconds`` and raise ``TimeoutError``."""
    async with asyncio.timeout(None) as timeout:
        countdown = _Countdown(timeout, seconds)
        token = _current.set(countdown)
        try:
            return await flush
        finally:
            _current.reset(token)
            countdown.cancel()


def postpone(seconds: float) -> None:
    """Give the current flush more time, if it has a deadline."""
    if (countdown := _current.get()) is not None:
        countdown.extra += seconds
