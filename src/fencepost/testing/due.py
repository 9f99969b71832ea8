"""Run delayed jobs in tests without waiting.

The queue is real. ``advance`` moves due times, leases, rate and uniqueness windows closer instead of
changing a clock. It stops at each due job, so retries and follow-up jobs run when they are due.
Result TTLs, absolute expiry times and schedules are not affected; test a schedule with ``preview``.
"""

from collections.abc import Awaitable, Callable

from fencepost._core.port import run_sync
from fencepost._core.script import Script, load_script
from fencepost._core.validate import Duration
from fencepost.errors import Refused
from fencepost.jobs import AsyncJobs, Jobs
from fencepost.jobs.binding import QueueBinding
from fencepost.jobs.options import total_delay
from fencepost.jobs.protocol import ms
from fencepost.testing.inline import raising_first_failure, run_inline, run_inline_async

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


def _check_inline(inline: object) -> bool:
    if not isinstance(inline, bool):
        raise Refused(f"inline must be True or False, got {inline!r}")
    return inline


class AsyncDueJobs:
    """Runs the jobs of an async queue on demand, without waiting for their delays.

    By default, jobs that are due together run concurrently, so their effects have no fixed order.
    To assert an order, pass ``concurrency=1`` or ``inline=True``. Jobs then run one after another.
    Those with the same delay, priority and limit keys run in the order in which they were sent.

    Args:
        jobs: The queue, with its tasks.
        concurrency: Number of jobs to run at once, unless ``inline`` is set.
        inline: Run one job at a time, and sync handlers in the test's thread, where they see its
            transaction. ``run_due`` and ``advance`` then end by raising the first exception of a
            job. Such a job cannot wait for another.
    """

    def __init__(self, jobs: AsyncJobs, *, concurrency: int = 10, inline: bool = False) -> None:
        self._jobs = jobs
        self._concurrency = concurrency
        self._inline = _check_inline(inline)

    async def run_due(self) -> int:
        """Run the due jobs and the jobs that they send, and return the number of attempts."""
        if self._inline:
            with raising_first_failure() as failures:
                return await run_inline_async(self._jobs, failures)
        worker = self._jobs.worker(concurrency=self._concurrency)
        await worker.run(burst=True, signals=False)
        return worker.counts["begun"]

    async def advance(
        self, seconds: Duration = 0, *, minutes: float = 0, hours: float = 0, days: float = 0
    ) -> int:
        """Advance the queue's time, run each job when it is due, and return the number of attempts."""

        def run_due() -> Awaitable[int]:
            return run_inline_async(self._jobs, failures) if self._inline else self.run_due()

        delay = total_delay(seconds, minutes, hours, days)
        with raising_first_failure() as failures:
            return await _advance(self._jobs.binding, delay, run_due)


class DueJobs:
    """Runs the jobs of a sync queue on demand, without waiting for their delays.

    By default, jobs that are due together run concurrently, so their effects have no fixed order.
    To assert an order, pass ``concurrency=1`` or ``inline=True``. Jobs then run one after another.
    Those with the same delay, priority and limit keys run in the order in which they were sent.

    Args:
        jobs: The queue, with its tasks.
        concurrency: Number of jobs to run at once, unless ``inline`` is set.
        inline: Run one job at a time, and sync handlers in the test's thread, where they see its
            transaction. ``run_due`` and ``advance`` then end by raising the first exception of a
            job. Such a job cannot wait for another.
    """

    def __init__(self, jobs: Jobs, *, concurrency: int = 10, inline: bool = False) -> None:
        self._jobs = jobs
        self._concurrency = concurrency
        self._inline = _check_inline(inline)

    def run_due(self) -> int:
        """Run the due jobs and the jobs that they send, and return the number of attempts."""
        if self._inline:
            with raising_first_failure() as failures:
                return run_inline(self._jobs, failures)
        worker = self._jobs.worker(concurrency=self._concurrency)
        worker.run(burst=True, signals=False)
        return worker.counts["begun"]

    def advance(
        self, seconds: Duration = 0, *, minutes: float = 0, hours: float = 0, days: float = 0
    ) -> int:
        """Advance the queue's time, run each job when it is due, and return the number of attempts."""

        async def run_due() -> int:
            return run_inline(self._jobs, failures) if self._inline else self.run_due()

        delay = total_delay(seconds, minutes, hours, days)
        with raising_first_failure() as failures:
            return run_sync(_advance(self._jobs.binding, delay, run_due))
