"""Run delayed jobs in tests without waiting.

The queue is real. ``advance`` moves due times, leases, rate and uniqueness windows closer instead of
changing a clock. It stops at each due job, so retries and follow-up jobs run in the right order.
Result TTLs, absolute expiry times and schedules are not affected; test a schedule with ``preview``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from fencepost._core.port import run_sync
from fencepost._core.script import Script, load_script
from fencepost._core.validate import Duration
from fencepost.jobs import AsyncJobs, Jobs
from fencepost.jobs.binding import QueueBinding
from fencepost.jobs.options import total_delay
from fencepost.jobs.protocol import ms

_SHIFT: Script[list[int]] = load_script(__package__, "shift_jobs", list)


async def _advance(
    queue: QueueBinding, seconds: float, run_due: Callable[[], Awaitable[int]]
) -> int:
    """Alternate between ``run_due`` and a step to the next due job. Return the attempts."""
    keys = queue.context.keys
    names = (keys.due, keys.claimed, keys.remembered, keys.waiting, keys.sleeping, keys.expiries)
    remaining_ms = ms(seconds)
    _, now_ms = await queue.client.port.run(_SHIFT(names, (0, 0)))
    attempts = await run_due()
    while remaining_ms > 0:
        skipped_ms, now_ms = await queue.client.port.run(_SHIFT(names, (remaining_ms, now_ms)))
        queue.skipped_ms += skipped_ms
        remaining_ms -= skipped_ms
        attempts += await run_due()
    return attempts


class AsyncDueJobs:
    """Runs the jobs of an async queue on demand, without waiting for their delays.

    Args:
        jobs: The queue, with its tasks.
        concurrency: Number of jobs to run at once.
    """

    def __init__(self, jobs: AsyncJobs, *, concurrency: int = 10) -> None:
        self._jobs = jobs
        self._concurrency = concurrency

    async def run_due(self) -> int:
        """Run the due jobs and the jobs that they send, and return the number of attempts."""
        worker = self._jobs.worker(concurrency=self._concurrency)
        await worker.run(burst=True, signals=False)
        return worker.counts["begun"]

    async def advance(
        self, seconds: Duration = 0, *, minutes: float = 0, hours: float = 0, days: float = 0
    ) -> int:
        """Advance the queue's time, run each job when it is due, and return the number of attempts."""
        delay = total_delay(seconds, minutes, hours, days)
        return await _advance(self._jobs.binding, delay, self.run_due)


class DueJobs:
    """Runs the jobs of a sync queue on demand, without waiting for their delays.

    Args:
        jobs: The queue, with its tasks.
        concurrency: Number of jobs to run at once.
    """

    def __init__(self, jobs: Jobs, *, concurrency: int = 10) -> None:
        self._jobs = jobs
        self._concurrency = concurrency

    def run_due(self) -> int:
        """Run the due jobs and the jobs that they send, and return the number of attempts."""
        worker = self._jobs.worker(concurrency=self._concurrency)
        worker.run(burst=True, signals=False)
        return worker.counts["begun"]

    def advance(
        self, seconds: Duration = 0, *, minutes: float = 0, hours: float = 0, days: float = 0
    ) -> int:
        """Advance the queue's time, run each job when it is due, and return the number of attempts."""

        async def run_due() -> int:
            return self.run_due()

        delay = total_delay(seconds, minutes, hours, days)
        return run_sync(_advance(self._jobs.binding, delay, run_due))
