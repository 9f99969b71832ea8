"""A worker process, which ``fencepost jobs work`` and Django's ``fencepost_worker`` both run."""

import asyncio
import contextlib
import logging
import os
import re
import sys
import threading
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final, NoReturn, Protocol, TextIO

from fencepost._core import option, platforms, validate
from fencepost._core.outage import RefusedAsUnsafe
from fencepost._core.text import parse_duration
from fencepost.errors import Refused
from fencepost.jobs.base import QueueBase
from fencepost.jobs.cron.schedule import describe_trigger
from fencepost.jobs.hooks import call_sync_or_async
from fencepost.jobs.logs.log import attempt_log
from fencepost.jobs.logs.log_thread import log_thread
from fencepost.jobs.options import MAX_CONCURRENCY
from fencepost.jobs.pool.supervisor import MetricsSink, PoolExecutor, ProcessPool
from fencepost.jobs.worker.api import AsyncWorker
from fencepost.jobs.worker.execution import Executor, HandlerThreads, LocalExecutor
from fencepost.jobs.worker.restart import Restart
from fencepost.jobs.worker.slots import SharedSlots

_RELAY_HEAD_START: Final = 1.0
_FORCED_EXIT_DELAY: Final = 3.0
_GRACEFUL_EXIT_DELAY: Final = 60.0


FLAGS: Final[dict[str, tuple[type, str]]] = {
    "concurrency": (int, "Jobs to run at once per queue (default: --total-concurrency, or 10)."),
    "total-concurrency": (int, "Jobs to run at once in all queues together."),
    "processes": (
        int,
        "Run jobs in this many supervised child processes per queue, one job in each. With "
        "--total-concurrency, the queues share that many children, unless one has a start-up hook.",
    ),
    "share-children": (bool, "Share children even if queues have start-up hooks."),
    "max-jobs": (int, "Replace a child after this many jobs."),
    "max-memory": (str, "Replace a child that uses more than this after a job, such as 500M."),
    "keep-subprocesses": (bool, "Let a successful job's subprocesses run until their child ends."),
    "metrics-port": (int, "Serve Prometheus metrics, also those of children, on this port."),
    "metrics-host": (str, "Their address (default: 127.0.0.1). Use 0.0.0.0 in a container."),
    "grace": (str, "Time that running jobs get to finish on shutdown (default: 20s)."),
    "restart-on-hang": (
        bool,
        "Replace this process when a thread has run for ten times its time limit, and at least "
        "30 s. Running jobs first get up to ten minutes to finish.",
    ),
    "name": (str, "Name of the workers (default: host:pid)."),
    "burst": (bool, "Exit as soon as no job is ready."),
}
"""The type and the help text of each flag that both commands have."""


def _size(name: str, value: object) -> int | None:
    """Convert a size such as ``500M`` to bytes. A number without a unit is in MiB."""
    if value is None:
        return None
    match = re.fullmatch(r"(\d{1,9}(?:\.\d+)?) ?(?:([KMG])I?B?)?", str(value).upper())
    if match is None or not float(match[1]):
        raise Refused(f"{name} must be a size such as 500M or 2G, got {value!r}")
    return int(float(match[1]) * {"K": 2**10, "M": 2**20, "G": 2**30}[match[2] or "M"])


def _grace(name: str, value: object) -> float:
    try:
        return validate.seconds(name, parse_duration(str(value)), 0, 86_400)
    except ValueError:
        raise Refused(
            f"{name} must be a duration of up to a day, such as 90s, got {value!r}"
        ) from None


@option.group
class ServiceOptions:
    """The values of ``FLAGS``."""

    concurrency: int | None = option.integer(None, minimum=1, maximum=MAX_CONCURRENCY)
    total_concurrency: int | None = option.integer(None, minimum=1, maximum=MAX_CONCURRENCY)
    processes: int | None = option.integer(None, minimum=1, maximum=MAX_CONCURRENCY)
    max_jobs: int | None = option.integer(None, minimum=1)
    max_memory: int | None = option.checked(None, _size)
    keep_subprocesses: bool = False
    metrics_port: int | None = option.integer(None, minimum=1, maximum=65535)
    metrics_host: str = "127.0.0.1"
    grace: float = option.checked(20.0, _grace)
    name: str | None = None
    burst: bool = False
    restart_on_hang: bool = False
    share_children: bool = False

    @classmethod
    def from_flags(cls, parsed: Mapping[str, Any]) -> ServiceOptions:
        """Take the flags from a command's parsed arguments, in which None means the default."""
        names = [flag.replace("-", "_") for flag in FLAGS]
        return cls(**{name: parsed[name] for name in names if parsed[name] is not None})

    def __post_init__(self) -> None:
        if self.processes:
            platforms.require_unix("--processes", "use threads with --concurrency")
        if self.restart_on_hang:
            platforms.require_unix("--restart-on-hang", "leave it out")
        if self.share_children and not (self.processes and self.total_concurrency):
            raise Refused("--share-children needs --processes and --total-concurrency")
        if (self.max_jobs or self.max_memory) and not self.processes:
            raise Refused("--max-jobs and --max-memory require --processes")


class AnyRelay(Protocol):
    """A sync or async outbox relay."""

    _in_first_round: bool

    def once(self) -> object:
        """Deliver one batch."""

    def run(self) -> object:
        """Deliver rows until the relay is stopped."""

    def stop(self) -> None:
        """Make ``run`` return."""


class WorkerService:
    """Runs the workers of several queues, and outbox relays, on one event loop."""

    def __init__(self, options: ServiceOptions) -> None:
        self.options = options
        self.workers: list[AsyncWorker] = []
        self.stopping = False
        self._watchdogs: list[threading.Timer] = []
        self._restart = Restart(self._stop_workers) if options.restart_on_hang else None

    @property
    def abandoned(self) -> int:
        """The number of timed-out or cancelled handlers that are still running."""
        return sum(worker.abandoned for worker in self.workers)

    def counts(self, queue: QueueBase) -> Counter[str]:
        """Return the counters of a queue's workers in the latest ``run``."""
        workers = [each for each in self.workers if each._queue is queue]  # noqa: SLF001
        return sum((each.counts for each in workers), Counter[str]())

    async def run(
        self,
        queues: Mapping[QueueBase, Sequence[str]],
        relays: Sequence[AnyRelay],
        metrics: MetricsSink | None = None,
    ) -> None:
        """Work until ``stop`` is called, or a burst has no ready job. One failure stops all.

        Args:
            queues: Each queue, with the interpreter's arguments for a child process that serves it.
                They are ``-m``, a module, and arguments that can be repeated for further queues.
            relays: The relays to run.
            metrics: Receives the metrics of child processes.
        """
        self.workers = self._create_workers(queues, metrics)
        if self.options.burst:
            for relay in relays:
                # The rows wait in SQL, and the queued jobs still run.
                with contextlib.suppress(RefusedAsUnsafe):
                    while await call_sync_or_async(relay.once):
                        pass
            relays = ()
        try:
            if not self.stopping:
                await self._run_until_stopped(relays)
            if self.options.burst:
                await self._finish_chains(queues, metrics)
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        if self._restart and self._restart.pending:
            await self._restart.hand_over()

    def restart_if_hung(self) -> None:
        """Replace the process if ``run`` has returned because of a hung job."""
        if self._restart and self._restart.pending:
            self._restart.replace_process()

    def stop(self, force: bool = False) -> None:
        """Stop the workers from any thread, and end the process if that takes too long."""
        if self._restart:
            self._restart.cancelled = True
        self._stop_workers(force)

    def _stop_workers(self, force: bool = False) -> None:
        self.stopping = True
        for worker in self.workers:
            worker.stop(force)
        # A handler or a hook that blocks the event loop must not prevent the exit.
        delay = _FORCED_EXIT_DELAY if force else self.options.grace + _GRACEFUL_EXIT_DELAY
        watchdog = threading.Timer(delay, exit_now, (1, "the shutdown timed out"))
        watchdog.daemon = True
        watchdog.start()
        self._watchdogs.append(watchdog)

    def keep_process(self) -> None:
        """Let the process continue after a completed shutdown."""
        for watchdog in self._watchdogs:
            watchdog.cancel()

    def _create_workers(
        self,
        queues: Mapping[QueueBase, Sequence[str]],
        metrics: MetricsSink | None,
        has_schedules: bool = True,
    ) -> list[AsyncWorker]:
        options = self.options
        slots = options.concurrency or options.total_concurrency or 10
        total = options.total_concurrency
        processes = options.processes
        shared = SharedSlots(lambda: total) if total else None
        children = list(queues.values())
        # A start-up hook may set state of its whole process, such as a tenant or a directory.
        has_hooks = any(queue.binding.hooks.startup for queue in queues)
        may_share = options.share_children or not has_hooks or len(queues) == 1
        executors: list[Executor]
        if not processes:
            threads = HandlerThreads()
            executors = [LocalExecutor(queue.binding, slots, threads) for queue in queues]
        elif may_share and total and total < processes * len(queues):  # Sharing must save a child.
            pool = self._create_pool(children, total, metrics)
            shared = SharedSlots(lambda: pool.capacity)
            executors = [PoolExecutor(pool, index, processes) for index in range(len(queues))]
        else:
            pools = [self._create_pool([child], processes, metrics) for child in children]
            executors = [PoolExecutor(pool, 0, processes) for pool in pools]
        return [
            AsyncWorker(
                queue,
                slots,
                options.grace,
                options.name,
                executor,
                shared,
                self._restart,
                has_schedules,
            )
            for queue, executor in zip(queues, executors, strict=True)
        ]

    def _create_pool(
        self, children: Sequence[Sequence[str]], size: int, metrics: MetricsSink | None
    ) -> ProcessPool:
        arguments = [argument for child in children for argument in child[2:]]
        return ProcessPool(
            [sys.executable, *children[0][:2], *arguments],
            size,
            self.options.max_jobs,
            self.options.max_memory,
            queues=len(children),
            keep_subprocesses=self.options.keep_subprocesses,
            metrics=metrics,
        )

    async def _run_until_stopped(self, relays: Sequence[AnyRelay]) -> None:
        burst = self.options.burst
        async with asyncio.TaskGroup() as group:
            for relay in relays:
                group.create_task(call_sync_or_async(relay.run))
            try:
                await _wait_for_first_round(relays)
                workers = [] if self.stopping else self.workers
                runs = [group.create_task(each.run(burst=burst, signals=False)) for each in workers]
                if runs:
                    await asyncio.wait(runs)
                while not (runs or burst or self.stopping):  # noqa: ASYNC110 - Any thread may stop it.
                    await asyncio.sleep(0.1)
            finally:
                for relay in relays:
                    relay.stop()

    async def _finish_chains(
        self, queues: Mapping[QueueBase, Sequence[str]], metrics: MetricsSink | None
    ) -> None:
        """Continue a burst in the queues to which a chain has given work, perhaps after their end.

        Only chains cause a further round. Schedules do not run again, because they could keep
        sending chains. Nor does a queue with start-up or shutdown hooks, which may not be repeatable.
        """
        workers = self.workers
        queues = {
            queue: child
            for queue, child in queues.items()
            if not (queue.binding.hooks.startup or queue.binding.hooks.shutdown)
        }
        while not self.stopping:
            names = {name for each in workers for name in each._woken_queues}  # noqa: SLF001
            woken = {queue: child for queue, child in queues.items() if queue.name in names}
            if not woken:
                return
            workers = self._create_workers(woken, metrics, has_schedules=False)
            self.workers = [*self.workers, *workers]
            async with asyncio.TaskGroup() as group:
                for each in [] if self.stopping else workers:
                    group.create_task(each.run(burst=True, signals=False))


async def _wait_for_first_round(relays: Sequence[AnyRelay]) -> None:
    """Let the relays go first, because a debounced row yields only to a job that has not started."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_RELAY_HEAD_START):
            while any(relay._in_first_round for relay in relays):  # noqa: ASYNC110, SLF001 - A relay may run in a thread.
                await asyncio.sleep(0.005)


def describe_queues(queues: Iterable[QueueBase]) -> Iterator[str]:
    """Yield the lines with which a worker starts: its queues, their tasks and their next runs."""
    now = datetime.now(UTC)
    for queue in queues:
        yield f"working on {queue.name}: {', '.join(sorted(queue.tasks.names())) or 'no tasks'}"
        for schedule in queue.tasks.schedules:
            [run] = schedule.cron.preview(1, now)
            trigger = describe_trigger(schedule.cron.key)
            yield f"  schedule {schedule.name} ({trigger}): next run at {run:%Y-%m-%d %H:%M:%S %Z}"


@contextlib.contextmanager
def showing_attempts(stream: TextIO) -> Iterator[None]:
    """Write a line to ``stream`` for each attempt that ends, however logging is configured."""
    handler = logging.StreamHandler(stream)
    handler.setFormatter(logging.Formatter("%(asctime)s %(message)s"))
    level, propagate = attempt_log.level, attempt_log.propagate
    attempt_log.setLevel(logging.DEBUG)
    attempt_log.propagate = attempt_log.disabled = False
    attempt_log.addHandler(handler)
    try:
        yield
    finally:
        log_thread.flush()
        attempt_log.removeHandler(handler)
        attempt_log.setLevel(level)
        attempt_log.propagate = propagate


def exit_now(status: int, reason: str) -> NoReturn:
    """Exit without waiting for the handlers that are still running."""
    try:
        sys.stderr.write(f"exiting with running handlers: {reason}\n")
        sys.stderr.flush()
    finally:
        os._exit(status)
