"""The main function of a child process."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import resource
import signal
import socket
import sys
from pathlib import Path
from typing import Final

import msgspec

from fencepost._core.aio import clock, new_task
from fencepost._core.background import BackgroundThread
from fencepost.jobs.base import QueueBase
from fencepost.jobs.job import Job
from fencepost.jobs.options import as_seconds
from fencepost.jobs.pool import messages
from fencepost.jobs.pool.messages import LENGTH, LeaseRenewed, Report, RunJob
from fencepost.jobs.record import Unreadable, parse_header, unpack
from fencepost.jobs.worker.execution import LocalExecutor
from fencepost.jobs.worker.outcome import unreadable
from fencepost.jobs.worker.signals import run_event_loop, stop_on_signals

_PR_SET_PDEATHSIG: Final = 1


def serve(queue: QueueBase, descriptor: int) -> None:
    """Run the jobs that the supervisor sends over the socket ``descriptor``."""
    os.set_inheritable(descriptor, False)
    if sys.platform == "linux":
        # The kernel then ends this process with the supervisor, even if a handler holds the GIL.
        with contextlib.suppress(OSError, AttributeError):
            ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL))
    with socket.socket(fileno=descriptor) as connection:
        run_event_loop(_Child(queue, connection).run())


class _Child:
    def __init__(self, queue: QueueBase, connection: socket.socket) -> None:
        self._queue = queue
        self._connection = connection
        self._executor = LocalExecutor(queue.binding, capacity=1)
        self._jobs = asyncio.Queue[Job | None]()

    async def run(self) -> None:
        self._loop = asyncio.get_running_loop()
        # A thread reads the commands, so renewals arrive while a handler blocks the event loop.
        BackgroundThread("fencepost-jobs-child", self._read_commands).start()
        # systemd signals every process of a service, but the supervisor controls the shutdown.
        with stop_on_signals(lambda _force: None):
            await self._executor.start(lambda: None)
            self._send(Report())
            while (job := await self._jobs.get()) is not None:
                self._send(await new_task(self._execute(job)))  # A new task has its own context.
            await self._executor.close()

    async def _execute(self, job: Job) -> Report:
        try:
            body = unpack(job.record)
            task = self._queue.tasks.find(body.task)
        except Unreadable as error:  # The code on disk changed after the supervisor started.
            return Report(unreadable(error))
        job.name, started, limit = task.name, clock(), task.options.time_limit
        outcome = await self._executor.execute(job, task, body)
        outcome.error = None
        timed_out = limit is not None and clock() - started >= as_seconds(limit)
        return Report(outcome, _resident_bytes(), timed_out or bool(self._executor.abandoned))

    def _send(self, report: Report) -> None:
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()  # A later kill must not discard this job's output.
        self._connection.sendall(messages.encode(report))

    def _read_commands(self) -> None:
        job = None
        with (
            contextlib.suppress(OSError, msgspec.DecodeError),
            self._connection.makefile("rb") as stream,
        ):
            while len(prefix := stream.read(LENGTH.size)) == LENGTH.size:
                match messages.decode_command(stream.read(*LENGTH.unpack(prefix))):
                    case RunJob(claim, renewed_at):
                        header = parse_header(claim.record)
                        job = Job(
                            self._queue.name, claim, header.lease, header.result_ttl_ms, renewed_at
                        )
                        self._loop.call_soon_threadsafe(self._jobs.put_nowait, job)
                    case LeaseRenewed(renewed_at) if job is not None:
                        job.renewed(renewed_at)
                    case _:
                        self._loop.call_soon_threadsafe(self._jobs.put_nowait, None)
                        return
        # The supervisor died, so the claim is no longer renewed and the job will run elsewhere.
        os.killpg(os.getpid(), signal.SIGKILL)


def _resident_bytes() -> int:
    """Return the current resident memory on Linux, and the peak on other systems."""
    try:
        return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()
    except OSError:
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak if sys.platform == "darwin" else peak * 1024
