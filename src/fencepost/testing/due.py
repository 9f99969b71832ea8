"""Run delayed jobs in tests without waiting.

The queue is real. ``advance`` moves due times, leases, rate and uniqueness windows closer instead of
changing a clock. It stops at each due job, so retries and follow-up jobs run in the right order.
Result TTLs, absolute expiry times and schedules are not affected; test a schedule with ``preview``.
"""

from __future__ import annotations

from fencepost._core.port import run_sync
from fencepost._core.script import load_script
from fencepost._core.validate import Duration
from fencepost.jobs import AsyncJobs, Jobs
from fencepost.jobs.binding import QueueBinding
from fencepost.jobs.options import total_delay
from fencepost.jobs.protocol import ms

_SHIFT = load_script(__package__, "shift_jobs", int)


async def _shift(queue: QueueBinding, max_ms: int) -> int:
    keys = queue.context.keys
    names = (keys.due, keys.claimed, keys.remembered, keys.waiting, keys.sleeping, keys.expiries)
    skipped_ms = await queue.client.port.run(_SHIFT(names, (max_ms,)))
    queue.skipped_ms += skipped_ms
    return skipped_ms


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
        remaining_ms = ms(total_delay(seconds, minutes, hours, days))
        attempts = await self.run_due()
        while remaining_ms > 0:
            remaining_ms -= await _shift(self._jobs.binding, remaining_ms)
            attempts += await self.run_due()
        return attempts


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
        remaining_ms = ms(total_delay(seconds, minutes, hours, days))
        attempts = self.run_due()
        while remaining_ms > 0:
            remaining_ms -= run_sync(_shift(self._jobs.binding, remaining_ms))
            attempts += self.run_due()
        return attempts
