"""Start, use, kill and replace the child processes of one or several workers."""

import asyncio
import contextlib
import functools
import logging
import math
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol, Self

import msgspec

from fencepost._core import platforms
from fencepost._core.aio import call_function, clock
from fencepost._core.background import BackgroundTask, FailureLog
from fencepost._core.backoff import Backoff
from fencepost._libraries.asyncio import new_task
from fencepost.jobs.encoding.record import Body
from fencepost.jobs.job import Job
from fencepost.jobs.logs.log import ThrottledLog, log
from fencepost.jobs.options import TaskOptions
from fencepost.jobs.pool import messages
from fencepost.jobs.scripts import Claim, Counts
from fencepost.jobs.task import Task
from fencepost.jobs.worker.outcome import RETURNED, Outcome, crashed, raised
from fencepost.jobs.worker.time_limits import time_limit_error
from fencepost.jobs.worker.tracebacks import shorten

if not platforms.IS_WINDOWS:  # There, a worker refuses --processes.
    from fencepost.jobs.pool import reaper

_EXIT_POLL_INTERVAL: Final = 0.05
_KILL_TIMEOUT: Final = 2.0
_ABORT_TIME: Final = 2.0
_FAILED_START_DELAY: Final = 10.0
INTERRUPT_DELAY: Final = 1.0
"""Seconds after its time limit at which a child is signalled, in case its event loop is blocked."""
KILL_DELAY: Final = 4.0
"""Seconds after its time limit that a child gets to report the timeout itself."""
FLUSH_TIME: Final = 3.0
"""Seconds that a child then gets for its shutdown hooks and exporters, while its job waits."""
EXIT_TIMEOUT: Final = 10.0
"""Seconds that a child gets for its shutdown hooks."""
START_TIMEOUT: Final = 300.0
"""Seconds that a child gets to import the application and run its start-up hooks."""


class MetricsSink(Protocol):
    """Receives the metrics of child processes."""

    def update(self, pid: int, data: bytes) -> None:
        """Replace a child's values."""

    def retire(self, pid: int) -> None:
        """Record that a child has ended."""


class ChildProcess:
    """A child below its reaper, so that killing it also ends the processes of its job.

    Attributes:
        pid: The child's process id, or the reaper's until the child is ready.
        jobs: Number of jobs that were sent to the child.
        queues: The queues whose start-up hooks the child was asked to run.
    """

    def __init__(
        self,
        process: subprocess.Popen[bytes],
        streams: tuple[asyncio.StreamReader, asyncio.StreamWriter],
        stacks: int,
        metrics: MetricsSink | None,
    ) -> None:
        self._process = process
        self._reader, self._writer = streams
        self._stacks = stacks
        self._metrics = metrics
        self._closed = False
        self.pid = process.pid
        self.jobs = 0
        self.queues: set[int] = set()
        self._report = new_task(self._read_report())

    @classmethod
    async def spawn(
        cls, command: Sequence[str], queues: Sequence[int], metrics: MetricsSink | None
    ) -> Self:
        """Start ``command``, with the number of its socket descriptor as the last argument."""
        with contextlib.ExitStack() as always, contextlib.ExitStack() as on_error:
            parent_socket, child_socket = socket.socketpair()
            descriptor = always.enter_context(child_socket).fileno()
            streams = await asyncio.open_connection(sock=parent_socket)
            on_error.callback(streams[1].close)
            stacks, child_stacks = os.pipe()
            on_error.callback(os.close, stacks)
            always.callback(os.close, child_stacks)
            os.set_blocking(stacks, False)
            # A new interpreter is started, because forking a process with threads is unsafe.
            process = subprocess.Popen(  # noqa: ASYNC220, S603  # It returns as soon as exec succeeds.
                [sys.executable, "-P", "-S", reaper.__file__, *command, str(descriptor)],
                stdin=subprocess.DEVNULL,
                pass_fds=[descriptor, child_stacks],
                start_new_session=True,
            )
            on_error.pop_all()
        child = cls(process, streams, stacks, metrics)
        child.send(messages.Setup(child_stacks, metrics is not None, tuple(queues)))
        child.queues.update(queues)
        return child

    @property
    def alive(self) -> bool:
        """Whether the process is running."""
        return not self._closed and self._process.poll() is None

    def send(self, command: messages.Command) -> None:
        """Send a command without waiting."""
        if not self._writer.is_closing():
            self._writer.write(messages.encode(command))

    async def receive(self) -> messages.Report | None:
        """Wait briefly for the next report, and return None if there is none yet.

        Raises:
            ChildProcessError: The child died or closed its connection.
        """
        # The socket can outlive the child if a handler forked, so the process is checked too.
        was_alive = self.alive
        await asyncio.wait([self._report], timeout=_EXIT_POLL_INTERVAL)
        if self._report.done() and (report := self._report.result()) is not None:
            self._report = new_task(self._read_report())
            return report
        if was_alive and not self._report.done():
            return None
        await self.wait(5.0)
        code = self._process.returncode
        if code is None:
            raise ChildProcessError(f"process {self.pid} closed its connection")
        cause = f"exited with status {code}" if code >= 0 else f"was killed by signal {-code}"
        raise ChildProcessError(f"process {self.pid} {cause}")

    async def wait(self, seconds: float) -> None:
        """Wait up to ``seconds`` for the process to exit, and reap it."""
        deadline = clock() + seconds
        while self._process.poll() is None and clock() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    def interrupt(self) -> None:
        """Make the child record its stack, and interrupt a handler that blocks its event loop."""
        self._process.send_signal(reaper.TIME_LIMIT_SIGNAL)

    def read_stack(self) -> str:
        """Return the stack that the child recorded when it was interrupted."""
        try:
            text = os.read(self._stacks, 1 << 16).decode(errors="replace")
        except BlockingIOError:
            return ""
        return shorten(re.split(r"\n(?!    )", text.rstrip()))  # A frame includes its source line.

    async def end(self, seconds: float) -> None:
        """Give the child time to exit. Then kill it, and wait until its subprocesses have ended."""
        try:
            await self.wait(seconds)
            if seconds and not self.alive:  # Read its last metrics.
                await asyncio.wait([self._report], timeout=_EXIT_POLL_INTERVAL)
        finally:
            self.kill()
        await self.wait(_KILL_TIMEOUT)

    async def abort(self) -> None:
        """End the child in the middle of a job, together with its SQL statements."""
        self.send(messages.Abort())
        await self.end(_ABORT_TIME)

    def kill(self) -> None:
        """Kill the child and its subprocesses without waiting, and close the connection."""
        if self._closed:
            return
        self._closed = True
        self._process.send_signal(reaper.KILL_SIGNAL)
        if self._process.returncode == -signal.SIGKILL:  # The reaper itself may have been killed.
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, signal.SIGKILL)
        self._report.cancel()
        self._writer.close()
        os.close(self._stacks)
        if self._metrics is not None:
            self._metrics.retire(self.pid)

    async def _read_report(self) -> messages.Report | None:
        with contextlib.suppress(EOFError, OSError, msgspec.DecodeError):
            while True:
                prefix = await self._reader.readexactly(messages.LENGTH.size)
                [length] = messages.LENGTH.unpack(prefix)
                message = messages.decode_report(await self._reader.readexactly(length))
                if isinstance(message, messages.Report):
                    self.pid = message.pid or self.pid
                    return message
                if self._metrics is not None:
                    self._metrics.update(self.pid, message.data)
        return None


class ProcessPool:
    """Runs one job at a time in each child process. Each queue uses it through a ``PoolExecutor``.

    Args:
        command: Command line of a child. The number of a socket descriptor is appended.
        size: Number of children.
        max_jobs: Number of jobs after which a child is replaced.
        max_memory: Resident bytes above which a child is replaced after its job.
        queues: Number of queues that ``command`` names.
        keep_subprocesses: Let the subprocesses of a successful job run until their child ends.
        metrics: Receives the metrics of the children.
    """

    def __init__(
        self,
        command: Sequence[str],
        size: int,
        max_jobs: int | None = None,
        max_memory: int | None = None,
        *,
        queues: int = 1,
        keep_subprocesses: bool = False,
        metrics: MetricsSink | None = None,
    ) -> None:
        self._queues = range(queues)
        self._users: dict[int, Callable[[], None]] = {}
        self._starting = asyncio.Lock()
        self._started = False
        self._failed_starts: dict[int, float] = {}
        self._command = command
        self._keep_subprocesses = keep_subprocesses
        self._metrics = metrics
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

    async def start(self, queue: int, on_capacity: Callable[[], None]) -> None:
        """Start the children, once. If the first one fails, raise ``ChildProcessError``."""
        self._users[queue] = on_capacity
        try:
            async with self._starting:
                if not self._started:
                    await self._keep_filled(0)
                    self._started = True
                    for monitor in self._monitors:
                        monitor.start()
        except BaseException:
            await self.close(queue)
            raise

    async def close(self, queue: int) -> None:
        """After the last queue, let the idle children run their shutdown hooks, and kill all others."""
        del self._users[queue]
        if self._users:
            return
        try:
            for monitor in self._monitors:
                await monitor.stop()
            for child in self._idle:
                child.send(messages.Exit())
            await asyncio.gather(*[child.end(EXIT_TIMEOUT) for child in self._children.values()])
        finally:
            for child in self._children.values():
                child.kill()

    async def execute(self, queue: int, job: Job, task: Task[..., Any]) -> Outcome:
        """Run one attempt in an idle child. Cancelling the call kills that child."""
        alive = (child for child in self._idle if child.alive)
        prepared = (child for child in self._idle if queue in child.queues and child.alive)
        child = next(prepared, None) or next(alive, None)
        if child is None:  # A child died after the job was claimed.
            self._wake_monitors()
            return RETURNED
        self._idle.remove(child)
        self._busy.add(child)
        try:
            if queue not in child.queues and not await self._start_queue(child, queue, job):
                return RETURNED
            report = await _run_job(child, queue, job, task.options)
            await self._after_job(child, job, report)
            return report.outcome or RETURNED
        except ChildProcessError as error:
            await child.end(0)
            return crashed(job, task.options, str(error))
        except BaseException:
            await child.abort()
            raise
        finally:
            self._busy.remove(child)
            if child not in self._idle:
                self._wake_monitors()

    async def _start_queue(self, child: ChildProcess, queue: int, job: Job) -> bool:
        """Run a queue's start-up hooks. Neither their time nor their failure counts for the job."""
        child.queues.add(queue)
        child.send(messages.StartQueue(queue))
        try:
            await _wait_until_ready(child)
        except ChildProcessError as error:
            message = "the start-up hooks of queue %s failed, so job %s is postponed: %s"
            self._log.write(logging.ERROR, message, job.queue, job.id, str(error))
            self._failed_starts[queue] = clock()
            return False
        return True

    def is_failing(self, queue: int) -> bool:
        """Return whether a queue must pause, so that its hooks do not end every shared child."""
        return clock() < self._failed_starts.get(queue, -math.inf) + _FAILED_START_DELAY

    async def _after_job(self, child: ChildProcess, job: Job, report: messages.Report) -> None:
        """Reuse or end a child. Work that the job left running ends before a retry can start."""
        succeeded = report.outcome is not None and report.outcome.name == "done"
        if report.subprocesses and not (report.exiting or (succeeded and self._keep_subprocesses)):
            # The whole child is replaced, because it may have cached a pool of those processes.
            self._log.warning(
                "job %s left %d subprocesses running, so they and process %d are ended; start "
                "long-lived helpers in on_startup, or pass --keep-subprocesses",
                *(job.id, report.subprocesses, child.pid),
            )
            report.exiting = True
        if report.exiting:
            child.send(messages.Exit())
            with contextlib.suppress(asyncio.CancelledError):  # The job's outcome is already known.
                await child.end(FLUSH_TIME)
        elif child.jobs >= self._max_jobs or report.memory > self._max_memory:
            message = "replacing process %d, which has run %d jobs and uses %d MiB"
            self._log.write(logging.INFO, message, child.pid, child.jobs, report.memory >> 20)
            child.send(messages.Exit())
        else:
            self._idle.append(child)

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
                await child.end(EXIT_TIMEOUT)
            # The first child runs all hooks, so that a broken one stops the worker at start-up.
            queues = () if self._started and len(self._queues) > 1 else self._queues
            child = await ChildProcess.spawn(self._command, queues, self._metrics)
            self._children[slot] = child
            await _wait_until_ready(child)
            self._idle.append(child)
            for on_capacity in self._users.values():
                on_capacity()
        return 1.0


class PoolExecutor:
    """Runs the jobs of one of a pool's queues, in at most ``limit`` children at once."""

    kills_handlers = True

    def __init__(self, pool: ProcessPool, queue: int, limit: int) -> None:
        self.abandoned: set[Job] = set()  # It stays empty, because a process can always be killed.
        self._pool = pool
        self._queue = queue
        self._limit = limit

    @property
    def capacity(self) -> int:
        """The number of jobs that can run at once, if the pool's other queues are idle."""
        return 0 if self._pool.is_failing(self._queue) else min(self._limit, self._pool.capacity)

    async def start(self, on_capacity: Callable[[], None]) -> None:
        """Wait until the pool has a child."""
        await self._pool.start(self._queue, on_capacity)

    async def execute(self, job: Job, task: Task[..., Any], body: Body) -> Outcome:
        """Run one attempt in a child."""
        return await self._pool.execute(self._queue, job, task)

    async def in_thread(self, function: Callable[[], Any]) -> Any:
        """Call a function in a thread of the supervisor."""
        return await asyncio.to_thread(call_function, function)

    async def close(self) -> None:
        """Stop using the pool."""
        await self._pool.close(self._queue)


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


async def _run_job(
    child: ChildProcess, queue: int, job: Job, options: TaskOptions
) -> messages.Report:
    """Send a job to a child, and forward its lease renewals until it reports or times out."""
    deadline = clock() + (options.time_limit or math.inf)
    counts = Counts(job.tries, job.crashes)
    claim = Claim(job.stored, job.fence, counts, job.record, round(job.late * 1000))
    renewed_at = job.renewed_at
    child.jobs += 1
    child.send(messages.RunJob(claim, renewed_at, queue))
    interrupted = False
    while (report := await child.receive()) is None:
        if not interrupted and clock() > deadline + INTERRUPT_DELAY:
            interrupted = True
            child.interrupt()
        elif clock() > deadline + KILL_DELAY:
            outcome = raised(job, options, time_limit_error(options))
            outcome.traceback = child.read_stack()
            await child.abort()
            return messages.Report(outcome, exiting=True)
        if job.renewed_at != renewed_at:
            renewed_at = job.renewed_at
            child.send(messages.LeaseRenewed(renewed_at))
    report.exiting |= interrupted  # The signal must not reach the child's next job.
    return report
