"""Lets a drain take over from the flushers of its own process.

A flusher that is in slow application code holds a shard's fence. A drain that competed with it would
give up, and its script would exit and end that flush as well. The flushers therefore start no flush
during a drain, and the drain first waits for those in flight. Neither side waits for one that has
stopped making progress. This only saves time and repeats, because the fence keeps any overlap safe.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

from fencepost._core.forks import PerProcess
from fencepost._core.port import Port
from fencepost.journal import deadlines
from fencepost.journal.deadlines import Activity

_POLL: Final = 0.01


class Handover(PerProcess):
    """The drains and the flushers' passes that one journal object is running."""

    def _init_process_state(self) -> None:
        self._passes: set[Activity] = set()
        self._drains: set[Activity] = set()

    @contextlib.contextmanager
    def flusher_pass(self, stopped: Callable[[], bool]) -> Iterator[Callable[[], bool]]:
        """Track a pass. Before each flush, the yielded function tells it whether to end."""

        def must_end() -> bool:
            activity.note_progress()
            return stopped() or _any_progressing(self._drains)

        with _tracking_in(self._passes) as activity:
            yield must_end

    async def drain(self, io: Port, within: float, work: Callable[[], Awaitable[int]]) -> int:
        """Run a drain's ``work`` after the flushes in flight, unless it has no time at all."""
        waits = within > 0 and not deadlines.is_tracking()  # A hook must not wait for itself.
        with _tracking_in(self._drains) as activity:
            while waits and _any_progressing(self._passes):
                await io.sleep(_POLL)
                activity.note_progress()
            return await work()


@contextlib.contextmanager
def _tracking_in(running: set[Activity]) -> Iterator[Activity]:
    with deadlines.tracking() as activity:
        running.add(activity)
        try:
            yield activity
        finally:
            running.discard(activity)


def _any_progressing(running: set[Activity]) -> bool:
    return any(activity.is_progressing for activity in running.copy())
