"""Start, use, kill and replace the child processes of one worker."""

from __future__ import annotations

import asyncio
import functools
import logging
import math
from collections.abc import Callable, Sequence
from typing import Any, Final

from fencepost._core.aio import clock
from fencepost._core.background import BackgroundTask, FailureLog
from fencepost._core.backoff import Backoff
from fencepost.jobs.job import Job
from fencepost.jobs.log import ThrottledLog, log
from fencepost.jobs.options import TaskOptions, as_seconds
from fencepost.jobs.pool.messages import Exit, LeaseRenewed, Report, RunJob
from fencepost.jobs.pool.process import ChildProcess
from fencepost.jobs.record import Body
from fencepost.jobs.scripts import Claim, Counts
from fencepost.jobs.task import Task
from fencepost.jobs.worker.outcome import RETURNED, Outcome, crashed, raised
from fencepost.jobs.worker.time_limits import time_limit_error

KILL_DELAY: Final = 1.0
"""Seconds after its time limit that a child gets to report the timeout itself."""
EXIT_TIMEOUT: Final = 10.0
"""Seconds that a child gets for its shutdown hooks."""
START_TIMEOUT: Final = 300.0
"""Seconds that a child gets to import the application and run its start-up hooks."""


class ProcessPool:
    """An executor that runs one job at a time in each child process.

    Args:
        command: Command line of a child. The number of a socket descriptor is appended.
        size: Number of children.
        max_jobs: Number of jobs after which a child is replaced.
        max_memory: Resident bytes above which a child is replaced after its job.
    """

    cleanup_time = KILL_DELAY

    def __init__(
        self,
        command: Sequence[str],
        size: int,
        max_jobs: int | None = None,
        max_memory: int | None = None,
    ) -> None:
        self.abandoned: set[Job] = set()  # It stays empty, because a process can always be killed.
        self._command = command
        self._max_jobs = max_jobs or math.inf
        self._max_memory = max_memory or math.inf
        self._children: dict[int, ChildProcess] = {}
        self._idle: list[ChildProcess] = []
        self._busy: set[ChildProcess] = set()
        self._log = ThrottledLog()
        self._monitors = [
            BackgroundTask(
                "fencepost-jobs-pool",
                functools.partial(self._keep_filled, slot),
                failure_log=FailureLog("starting a child process", log),
                backoff=Backoff(0.5, 5.0),
            )
            for slot in range(size)
        ]

    @property
    def capacity(self) -> int:
        """The number of children that are idle or running a job."""
        return len(self._idle) + len(self._busy)

    async def start(self, on_capacity: Callable[[], None]) -> None:
        """Start the children. If the first one fails, raise ``ChildProcessError``."""
        self._on_capacity = on_capacity
        await self._keep_filled(0)
        for monitor in self._monitors:
            monitor.start()

    async def close(self) -> None:
        """Let the idle children run their shutdown hooks, and kill all others."""
        try:
            for monitor in self._monitors:
                await monitor.stop()
            for child in self._idle:
                child.send(Exit())
            await asyncio.gather(*map(_reap, self._children.values()))
        finally:
            for child in self._children.values():
                child.kill()

    async def execute(self, job: Job, task: Task[..., Any], body: Body) -> Outcome:
        """Run one attempt in an idle child. Cancelling the call kills that child."""
        child = next((child for child in self._idle if child.alive), None)
        if child is None:  # A child died after the job was claimed.
            self._wake_monitors()
            return RETURNED
        self._idle.remove(child)
        self._busy.add(child)
        report = Report(must_kill=True)
        try:
            report = await _run_job(child, job, task.options)
            return report.outcome or RETURNED
        except ChildProcessError as error:
            return crashed(job, task.options, str(error))
        finally:
            self._release(child, report)

    def _release(self, child: ChildProcess, report: Report) -> None:
        self._busy.remove(child)
        if report.must_kill:
            child.kill()
        elif child.jobs >= self._max_jobs or report.memory > self._max_memory:
            message = "replacing process %d, which has run %d jobs and uses %d MiB"
            self._log.write(logging.INFO, message, child.pid, child.jobs, report.memory >> 20)
            child.send(Exit())
        else:
            self._idle.append(child)
            return
        self._wake_monitors()

    def _wake_monitors(self) -> None:
        for monitor in self._monitors:
            monitor.wake()

    async def _keep_filled(self, slot: int) -> float:
        """Replace the slot's child if necessary, and return the seconds until the next check."""
        child = self._children.get(slot)
        if child is not None and child in self._idle and not child.alive:
            self._log.warning("idle process %d died, and is being replaced", child.pid)
            self._idle.remove(child)
        if child not in self._idle and child not in self._busy:
            if child is not None:
                await _reap(child)
            child = self._children[slot] = await ChildProcess.spawn(self._command)
            await _wait_until_ready(child)
            self._idle.append(child)
            self._on_capacity()
        return 1.0


async def _wait_until_ready(child: ChildProcess) -> None:
    deadline = clock() + START_TIMEOUT
    try:
        while await child.receive() is None:
            if clock() > deadline:
                raise ChildProcessError(
                    f"process {child.pid} was not ready after {START_TIMEOUT:g} s"
                )
    except BaseException:
        child.kill()
        raise


async def _run_job(child: ChildProcess, job: Job, options: TaskOptions) -> Report:
    """Send a job to a child, and forward its lease renewals until it reports or times out."""
    deadline = clock() + as_seconds(options.time_limit or math.inf) + KILL_DELAY
    claim = Claim(
        job.stored, job.fence, Counts(job.tries, job.crashes), job.record, round(job.late * 1000)
    )
    renewed_at = job.renewed_at
    child.jobs += 1
    child.send(RunJob(claim, renewed_at))
    while (report := await child.receive()) is None:
        if clock() > deadline:
            return Report(raised(job, options, time_limit_error(options)), must_kill=True)
        if job.renewed_at != renewed_at:
            renewed_at = job.renewed_at
            child.send(LeaseRenewed(renewed_at))
    return report


async def _reap(child: ChildProcess) -> None:
    """Wait for a child that was asked to exit, and kill it if it does not."""
    await child.wait(EXIT_TIMEOUT)
    if child.alive:
        child.kill()
        await child.wait(EXIT_TIMEOUT)
    child.close()
