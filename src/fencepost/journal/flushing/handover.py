"""Lets a drain take over from the flushers of its own process.

A flusher that is in slow application code holds a shard's fence. A drain that competed with it would
give up, and its script would exit and end that flush as well. A drain therefore first waits for the
flushes in flight, and then has a head start. After that, the flushers give way only to a drain that
has met slow code, because a drain can stay on one busy shard for long.

Neither side waits for one that has stopped making progress. This only saves time and repeats, because
the fence keeps any overlap safe.

The head start lasts 1.5 s. A drain stops waiting for a flush when a statement has taken a second, or
when application code has sent none for 80 s.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

from fencepost._core.forks import PerProcess
from fencepost._core.port import Port
from fencepost.journal.flushing import deadlines
from fencepost.journal.flushing.deadlines import Activity

HEAD_START = 1.5
"""The seconds for which a drain works alone. Slow code is recognized within them."""
_POLL: Final = 0.01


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

        with deadlines.tracking() as activity:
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
        waits = not deadlines.is_tracking()  # A hook must not wait for itself.
        with deadlines.tracking() as activity:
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
