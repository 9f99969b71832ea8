"""The main function of a child process.

Sync handlers run in the main thread, where a signal can interrupt a blocking call. The event loop
normally runs in the main thread too. It moves to a second thread for the duration of a sync
handler, so that its timers and background tasks continue.
"""

import asyncio
import contextlib
import faulthandler
import math
import os
import resource
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Callable, Coroutine, Sequence
from types import FrameType
from typing import Any, Final

import msgspec

from fencepost._core import platforms
from fencepost._core.aio import clock
from fencepost._core.background import BackgroundThread
from fencepost._libraries.asyncio import new_task
from fencepost._libraries.atexit import run_exit_hooks
from fencepost._libraries.queries import cancel_queries
from fencepost.jobs.base import QueueBase
from fencepost.jobs.cron.schedule import Schedule
from fencepost.jobs.encoding.record import Unreadable, parse_header, unpack
from fencepost.jobs.job import Job
from fencepost.jobs.logs.log import log
from fencepost.jobs.logs.log_thread import deferred, log_thread
from fencepost.jobs.pool import messages, reaper
from fencepost.jobs.pool.reaper import TIME_LIMIT_SIGNAL
from fencepost.jobs.pool.supervisor import EXIT_TIMEOUT, FLUSH_TIME
from fencepost.jobs.worker.execution import CallResult, HandlerThreads, LocalExecutor
from fencepost.jobs.worker.outcome import unreadable
from fencepost.jobs.worker.signals import stop_on_signals
from fencepost.jobs.worker.time_limits import Interrupted, can_interrupt, coroutine_traceback
from fencepost.jobs.worker.tracebacks import shorten

_METRICS_INTERVAL: Final = 1.0
_SIGNAL_TIME: Final = 0.1  # A handler that takes longer to notice a signal is in C code.
_EXPORT_TIME: Final = 1.5  # The part of an exit that the log leaves to other exit hooks.
# multiprocessing starts these once, and uses them for the rest of the process's life.
_HELPERS: Final = (b"multiprocessing.resource_tracker", b"multiprocessing.forkserver")

MetricsSource = Callable[[], Callable[[], bytes]]
UNWIND_TIME: Final = 3.0
"""Seconds that an interrupted handler gets for its ``finally`` blocks and sync middleware."""


def serve(
    queues: Sequence[QueueBase], descriptor: int, metrics: MetricsSource | None = None
) -> None:
    """Run the jobs that the supervisor sends over the socket ``descriptor``.

    If the supervisor serves metrics, ``metrics()`` provides the function that encodes their values.
    """
    os.set_inheritable(descriptor, False)
    reaper.signal_on_parent_death(signal.SIGKILL)
    tasks = [task for queue in queues for task in queue.tasks.by_name.values()]
    main = MainThread(any(task.options.time_limit and not task._is_async for task in tasks))
    with deferred(), socket.socket(fileno=descriptor) as connection:
        main.run(_Child(queues, connection, main).run(metrics))


def _report_schedule(schedule: Schedule) -> None:
    log.warning(
        "schedule %r is declared in a child of --processes, but only the main process runs "
        "schedules; import its module before the worker starts (in Django, from an app's tasks.py)",
        schedule.name,
    )


class _Child:
    def __init__(
        self, queues: Sequence[QueueBase], connection: socket.socket, main: MainThread
    ) -> None:
        self._queues = queues
        self._main = main
        self._connection = connection
        self._sending = threading.Lock()
        self._executors: dict[int, LocalExecutor] = {}
        self._jobs = asyncio.Queue[tuple[int, Job] | messages.StartQueue | None]()
        self._attempt: asyncio.Task[messages.Report] | None = None
        self._final_error: BaseException | None = None
        self._read_metrics: Callable[[], bytes] | None = None
        self._metrics_thread = BackgroundThread("fencepost-jobs-metrics", self._send_metrics)
        self._known_processes: set[int] = set()

    async def run(self, metrics: MetricsSource | None) -> None:
        self._loop = asyncio.get_running_loop()
        self._setup: asyncio.Future[messages.Setup] = self._loop.create_future()
        # A thread reads the commands, so renewals arrive while a handler blocks the event loop.
        BackgroundThread("fencepost-jobs-child", self._read_commands).start()
        # systemd signals every process of a service, but the supervisor controls the shutdown.
        with stop_on_signals(lambda _force: None):
            await self._start(await self._setup, metrics)
            while (work := await self._jobs.get()) is not None:
                if isinstance(work, messages.StartQueue):
                    await self._start_queue(work.queue)
                    self._count_new_processes()
                    self._send(messages.Report())
                    continue
                self._attempt = new_task(self._execute(*work))  # A new task has its own context.
                report = await self._attempt
                _flush_output()  # A later kill must not discard this job's output.
                self._send(report)
                if report.exiting:
                    cancel_queries()  # The handler may have left them to other threads.
                    await self._close(FLUSH_TIME)
                    # Exporters flush at exit. A normal exit would first wait for hung threads.
                    run_exit_hooks()
                    _flush_output()
                    os._exit(0)
            await self._close(EXIT_TIMEOUT)

    async def _start(self, setup: messages.Setup, metrics: MetricsSource | None) -> None:
        os.set_inheritable(setup.stack_descriptor, False)
        signal.signal(TIME_LIMIT_SIGNAL, self._on_time_limit)
        # faulthandler writes the stack even while C code holds the GIL.
        faulthandler.register(
            TIME_LIMIT_SIGNAL, setup.stack_descriptor, all_threads=False, chain=True
        )
        signal.siginterrupt(TIME_LIMIT_SIGNAL, True)
        for queue in setup.queues:
            await self._start_queue(queue)
        if setup.sends_metrics and metrics is not None:
            self._read_metrics = metrics()
        self._count_new_processes()  # Those of the start-up hooks belong to no job.
        self._send(messages.Report(pid=os.getpid()))
        if self._read_metrics is not None:
            self._metrics_thread.start()

    async def _start_queue(self, queue: int) -> None:
        self._queues[queue].tasks.schedule_listeners.add(_report_schedule)
        self._executors[queue] = LocalExecutor(self._queues[queue].binding, 1, self._main)
        await self._executors[queue].start(lambda: None)

    async def _close(self, timeout: float) -> None:
        """Run the shutdown hooks. The supervisor kills the process after ``timeout`` seconds."""
        deadline = clock() + timeout - _EXPORT_TIME
        self._metrics_thread.close(timeout=1.0)
        with contextlib.suppress(Exception):  # The thread has logged a collector that fails.
            self._send_metrics()
        for executor in reversed(self._executors.values()):
            await executor.close()
        log_thread.give_up_at(deadline)

    async def _execute(self, queue: int, job: Job) -> messages.Report:
        executor = self._executors[queue]
        try:
            body = unpack(job.record)
            task = await self._queues[queue].tasks.load(body.task)
        except Unreadable as error:  # The code on disk changed after the supervisor started.
            return messages.Report(unreadable(error))
        task = task._for_job(body)
        job.name, deadline = task.name, clock() + (task.options.time_limit or math.inf)
        outcome = await executor.execute(job, task, body)
        exiting = clock() >= deadline or self._main.interrupted or bool(executor.abandoned)
        if outcome.failed:
            await log_thread.wait_briefly(deadline)
        if exiting:  # Its frames keep the connections that cancel_queries() must find.
            self._final_error = outcome.error
            outcome.error = None
        outcome.release_error()
        return messages.Report(outcome, _resident_bytes(), exiting, self._count_new_processes())

    def _on_time_limit(self, _number: int, frame: FrameType | None) -> None:
        if self._main.interrupted or self._attempt is None:
            return
        self._main.interrupted = True
        if can_interrupt(frame):
            cancel_queries()  # This comes first, because unwinding closes the connections.
            raise Interrupted
        frames = traceback.format_tb(coroutine_traceback(self._attempt.get_coro()))
        text = shorten(["Awaiting (most recent call first):", *reversed(frames)])
        os.write(self._setup.result().stack_descriptor, text.encode())

    def _count_new_processes(self) -> int:
        """Count the running subprocesses that the previous call did not see."""
        current = reaper.children_and_siblings()
        new, self._known_processes = current - self._known_processes, current
        return sum(map(_is_left_running, new))

    def _send_metrics(self) -> float:
        if self._read_metrics is not None:
            self._send(messages.Metrics(self._read_metrics()))
        return _METRICS_INTERVAL

    def _send(self, message: messages.Report | messages.Metrics) -> None:
        with self._sending:
            self._connection.sendall(messages.encode(message))

    def _read_commands(self) -> None:
        job = None
        with (
            contextlib.suppress(OSError, msgspec.DecodeError),
            self._connection.makefile("rb") as stream,
        ):
            while len(prefix := stream.read(messages.LENGTH.size)) == messages.LENGTH.size:
                match messages.decode_command(stream.read(*messages.LENGTH.unpack(prefix))):
                    case messages.Setup() as setup:
                        self._loop.call_soon_threadsafe(self._setup.set_result, setup)
                    case messages.RunJob(claim, renewed_at, queue):
                        header = parse_header(claim.record)
                        name = self._queues[queue].name
                        job = Job(name, claim, header.lease, header.result_ttl_ms, renewed_at)
                        self._loop.call_soon_threadsafe(self._jobs.put_nowait, (queue, job))
                    case messages.StartQueue() as start:
                        self._loop.call_soon_threadsafe(self._jobs.put_nowait, start)
                    case messages.Abort():
                        break
                    case messages.LeaseRenewed(renewed_at) if job is not None:
                        job.renewed(renewed_at)
                    case _:
                        self._loop.call_soon_threadsafe(self._jobs.put_nowait, None)
                        return
        # The supervisor has ended the attempt or has died, so the job may run elsewhere.
        if job is not None:
            job.lose("its process is being ended")
            cancel_queries()
        os.killpg(os.getpid(), signal.SIGKILL)


def _is_left_running(pid: int) -> bool:
    state = reaper.read_proc(f"{pid}/stat").rpartition(b")")[2][1:2]
    command = reaper.read_proc(f"{pid}/cmdline")
    return state not in (b"", b"Z") and not any(helper in command for helper in _HELPERS)


def _flush_output() -> None:
    with contextlib.suppress(OSError, ValueError):
        sys.stdout.flush()


def _resident_bytes() -> int:
    """Return the current resident memory on Linux, and the peak on other systems."""
    if pages := reaper.read_proc("self/statm").split():
        return int(pages[1]) * resource.getpagesize()
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else peak * 1024


class MainThread(HandlerThreads):
    """Runs one sync handler at a time.

    Args:
        needed: Whether any sync task has a time limit. All handlers share one thread, because they
            may share objects that are bound to it. Without time limits, that is an ordinary thread.
    """

    can_interrupt = True

    def __init__(self, needed: bool) -> None:
        super().__init__()
        self._needed = needed
        self.interrupted = False
        self._pending: tuple[Callable[[], Any], asyncio.Future[CallResult]] | None = None

    def submit(
        self, function: Callable[[], Any], *, interruptible: bool = False
    ) -> asyncio.Future[CallResult]:
        """Call ``function`` soon. The future gets its value and its exception, if any."""
        self._needed |= interruptible  # A task may be registered on first use.
        if not self._needed:
            return super().submit(function)
        future = self._loop.create_future()
        self._pending = function, future
        self._loop.stop()
        return future

    async def interrupt(self, future: asyncio.Future[CallResult]) -> None:
        """Interrupt the handler, and wait briefly for it to end."""
        signal.pthread_kill(threading.main_thread().ident or 0, TIME_LIMIT_SIGNAL)
        await asyncio.wait([future], timeout=_SIGNAL_TIME)
        if not self.interrupted:  # A driver such as psycopg2 returns only when its statement ends.
            cancel_queries()
        await asyncio.wait([future], timeout=UNWIND_TIME - _SIGNAL_TIME)

    def run(self, main: Coroutine[Any, Any, None]) -> None:
        """Run ``main`` like ``asyncio.run``, together with the handlers that it submits."""
        with platforms.new_runner() as runner:
            self._loop = loop = runner.get_loop()
            asyncio.set_event_loop(None)  # A sync handler must not find a loop that runs elsewhere.
            task = loop.create_task(main)
            task.add_done_callback(lambda _: loop.stop())
            while not task.done():
                self._run_loop()
                if self._pending is not None:
                    self._call_beside_loop(*self._pending)
                    self._pending = None
            task.result()

    def _call_beside_loop(
        self, function: Callable[[], Any], future: asyncio.Future[CallResult]
    ) -> None:
        finished = self._loop.create_future()

        def run_loop() -> None:
            while not finished.done():
                self._run_loop()

        def stop_loop() -> None:
            finished.set_result(None)
            self._loop.stop()

        thread = threading.Thread(target=run_loop, name="fencepost-jobs-loop", daemon=True)
        thread.start()
        result: CallResult
        try:
            result = function(), None
        except BaseException as error:
            result = None, error
        self._loop.call_soon_threadsafe(stop_loop)
        thread.join()
        future.set_result(result)

    @deferred()
    def _run_loop(self) -> None:
        try:
            self._loop.run_forever()
        except (SystemExit, KeyboardInterrupt) as error:
            log.warning("a task raised %r, which does not stop the worker", error)
