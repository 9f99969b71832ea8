"""The time limits of a drain, which end the wait for a hung database but not slow application code.

The source reports the time of the application's code to the current ``Activity``. An attempt that was
lost to the idle limit has to be repeated, so a drain gets that time back. A hook of an async store
blocks the event loop, so a cancellation could only discard its finished work.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from typing import Final

from fencepost._core.forks import PerProcess
from fencepost._core.port import Port
from fencepost.wire.eviction import stored_work

PATIENCE = 1.0
"""The seconds without progress after which a flush counts as waiting for its source."""
SLOW = 0.1
HUNG = 80.0
"""Application code counts as progress while it has run for between ``SLOW`` and ``HUNG`` seconds."""
_current: Final[ContextVar[Activity | None]] = ContextVar("fencepost_activity", default=None)

HEAD_START = 1.5
"""The seconds for which a drain works alone. Slow code is recognized within them."""
_POLL: Final = 0.01


class Activity:
    """The progress of a drain, or of one pass of a flusher. Other threads may read it.

    Attributes:
        application_time: The seconds of the application's code that has returned.
        lost_time: The seconds of the attempts that were lost to the idle limit and then made up for.
    """

    def __init__(self) -> None:
        self.application_time = 0.0
        self.lost_time = 0.0
        self._progressed_at = time.monotonic()
        self._entered_at: float | None = None
        self._longest = 0.0

    @property
    def has_met_slow_code(self) -> bool:
        """Whether one run of the application's code has lasted for longer than ``PATIENCE``."""
        entered_at = self._entered_at
        running = 0.0 if entered_at is None else time.monotonic() - entered_at
        return max(self._longest, running) > PATIENCE

    @property
    def is_progressing(self) -> bool:
        """Whether the work is neither waiting for its source nor hung."""
        entered_at = self._entered_at
        now = time.monotonic()
        if entered_at is not None and SLOW < now - entered_at < HUNG:
            return True
        return now - self._progressed_at < PATIENCE

    def note_progress(self) -> None:
        """Record that the work has reached its next step."""
        self._progressed_at = time.monotonic()

    def enter_application(self) -> None:
        """Record that the application's code has begun to run."""
        self._entered_at = time.monotonic()

    def leave_application(self, seconds: float) -> None:
        """Record that the application's code has returned or sent a statement after ``seconds``."""
        self.application_time += seconds
        self._longest = max(self._longest, seconds)
        if seconds > SLOW:
            self.note_progress()
        self._entered_at = None


@contextlib.contextmanager
def tracking() -> Iterator[Activity]:
    """Give the flushes in a block a new activity."""
    activity = Activity()
    with _current.set(activity), stored_work():  # A hook may send a job.
        yield activity


def current() -> Activity:
    """Return the caller's activity, or else one that nobody reads."""
    return _current.get() or Activity()


class Deadline:
    """The end of a drain. It moves by the time of each lost attempt."""

    def __init__(self, io: Port, within: float) -> None:
        self._io = io
        self._activity = current()
        self._end = io.now() + within

    @property
    def left(self) -> float:
        """The seconds that remain."""
        return self._end + self._activity.lost_time - self._io.now()


async def within[T](seconds: float, flush: Awaitable[T]) -> T:
    """Await a flush. Raise ``TimeoutError`` after ``seconds`` outside its application code."""
    loop = asyncio.get_running_loop()
    activity = current()
    timer: asyncio.TimerHandle

    def check(counted: float) -> None:
        nonlocal timer
        total = activity.application_time
        if total - counted > SLOW:
            timer = loop.call_at(timer.when() + total - counted, check, total)
        else:
            timeout.reschedule(loop.time())

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_later(seconds, check, activity.application_time)
        try:
            return await flush
        finally:
            timer.cancel()


# -- A drain that takes over from the flushers of its own process.
#
# A flusher that is in slow application code holds a shard's fence. A drain that competed with it would
# give up, and its script would exit and end that flush as well. A drain therefore first waits for the
# flushes in flight, and then has a head start. After that, the flushers give way only to a drain that
# has met slow code, because a drain can stay on one busy shard for long.
#
# Neither side waits for one that has stopped making progress. This only saves time and repeats, because
# the fence keeps any overlap safe.
#
# The head start lasts 1.5 s. A drain stops waiting for a flush when a statement has taken a second, or
# when application code has sent none for 80 s.


class Handover(PerProcess):
    """The drains and the flushers' passes that one journal object is running."""

    def _init_process_state(self) -> None:
        self._passes: set[Activity] = set()
        self._drains: dict[Activity, float] = {}  # The end of each drain's head start.

    @contextlib.contextmanager
    def flusher_pass(self, stopped: Callable[[], bool]) -> Iterator[Callable[[], bool]]:
        """Track a pass. Before each flush, the yielded function tells it whether to end."""

        def must_end() -> bool:
            activity.note_progress()
            return stopped() or self._has_exclusive_drain()

        with tracking() as activity:
            self._passes.add(activity)
            try:
                yield must_end
            finally:
                self._passes.discard(activity)

    async def drain(
        self,
        io: Port,
        within: float,
        work: Callable[[float], Awaitable[int]],
        *,
        wait_counts: bool = False,
    ) -> int:
        """Run a drain's ``work`` after the flushes in flight, unless it has no time at all.

        Args:
            io: The port.
            within: The drain's time in seconds.
            work: Drains for the seconds that it receives.
            wait_counts: Whether the wait uses the drain's time. Only its sleeps count, and not the
                time in which a hook blocks the event loop.
        """
        waits = _current.get() is None  # A hook must not wait for itself.
        with tracking() as activity:
            self._drains[activity] = math.inf
            try:
                while waits and within > 0 and _any_progressing(self._passes):
                    await io.sleep(_POLL)
                    activity.note_progress()
                    if wait_counts:
                        within = max(within - _POLL, 0.0)
                self._drains[activity] = time.monotonic() + HEAD_START
                return await work(within)
            finally:
                self._drains.pop(activity, None)

    def _has_exclusive_drain(self) -> bool:
        now = time.monotonic()
        return any(
            drain.is_progressing and (now < head_start_end or drain.has_met_slow_code)
            for drain, head_start_end in self._drains.copy().items()
        )


def _any_progressing(running: set[Activity]) -> bool:
    return any(activity.is_progressing for activity in running.copy())
