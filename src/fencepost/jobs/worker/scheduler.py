"""The part of a worker that enqueues scheduled runs and logs the skipped ones."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from fencepost._core.port import Port
from fencepost.jobs.cron.schedule import Schedule, ScheduleState, enqueue_due
from fencepost.jobs.logs.log import ThrottledLog
from fencepost.jobs.protocol import QueueContext


class Scheduler:
    """Runs the schedules of one queue, and adds its totals to ``counts``."""

    def __init__(
        self, port: Port, queue: QueueContext, schedules: Sequence[Schedule], counts: Counter[str]
    ) -> None:
        self._port = port
        self._queue = queue
        self._states = [ScheduleState(schedule) for schedule in schedules]
        self._logs = [ThrottledLog(per_minute=1) for _ in schedules]
        self._counts = counts

    async def step(self) -> float | None:
        """Enqueue the due runs. Return the seconds until the next step, or None without schedules."""
        if not self._states:
            return None
        try:
            return await enqueue_due(self._port, self._queue, self._states)
        finally:
            for state, log in zip(self._states, self._logs, strict=True):
                self._report(state, log)

    def _report(self, state: ScheduleState, log: ThrottledLog) -> None:
        name = state.schedule.name
        if state.skipped:
            log.warning("schedule %s skipped a run, because an earlier job is unfinished", name)
        if state.missed:
            log.warning(
                "schedule %s skipped %d runs that no worker enqueued in time", name, state.missed
            )
        self._counts.update(scheduled=state.added, skipped=state.skipped, missed=state.missed)
        state.added = state.skipped = state.missed = 0
