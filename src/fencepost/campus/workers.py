"""Runs campus in several processes that share one listening socket.

Each worker is a complete campus process. The supervisor replaces workers that die, and workers
stop when the supervisor dies. uvicorn's supervisor is not used because it cannot report a
worker's start-up error or the result of its drain.
"""

from __future__ import annotations

import asyncio
import contextlib
import multiprocessing
import signal
import socket
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

from fencepost._core.background import BackgroundTask
from fencepost.campus import serve
from fencepost.campus.logs import log, rate_limited_logging
from fencepost.campus.metrics.registry import WorkerMetrics
from fencepost.campus.serve import CannotServe
from fencepost.campus.service import Campus
from fencepost.campus.settings import Settings

_READY: Final = "ready"
_POLL_INTERVAL: Final = 0.1
_RESTART_INTERVAL: Final = 3.0


@dataclass(frozen=True)
class _WorkerConfig:
    settings: Settings
    listener: socket.socket
    metrics_dir: Path
    configure_logging: Callable[[], None]


class _Worker:
    """The supervisor's handle on one worker process."""

    def __init__(self, config: _WorkerConfig, index: int) -> None:
        context = multiprocessing.get_context("spawn")
        self._pipe, child_pipe = context.Pipe()
        self.process = context.Process(target=_work, args=(config, index, child_pipe))
        with child_pipe:
            self.process.start()
        self.started_at = time.monotonic()
        self.stopped_at = 0.0
        self.ready = False
        self.error: CannotServe | None = None
        self.unflushed: int | None = None

    def poll(self) -> bool:
        """Read the worker's reports and return whether it is still running."""
        alive = self.process.is_alive()  # Check first, so that no final report is missed.
        with contextlib.suppress(EOFError, OSError):
            while self._pipe.poll():
                report = self._pipe.recv()
                if report == _READY:
                    self.ready = True
                elif isinstance(report, CannotServe):
                    self.error = report
                else:
                    self.unflushed, self.stopped_at = report
        return alive

    def failure(self) -> CannotServe:
        return self.error or CannotServe(f"a worker exited with status {self.process.exitcode}")


def run(
    settings: Settings, echo: Callable[[str], None], configure_logging: Callable[[], None]
) -> None:
    """Supervise ``settings.workers`` processes until SIGTERM or SIGINT.

    Args:
        settings: Settings for every worker.
        echo: Prints a status line.
        configure_logging: A module-level function that each worker calls first.

    Raises:
        CannotServe: A worker failed during the initial start-up, or did not stop cleanly.
    """
    signals: list[int] = []
    workers: list[_Worker] = []
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(serve.listen(settings))
        stack.enter_context(rate_limited_logging())
        metrics_dir = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="campus-")))
        for number in serve.STOP_SIGNALS:
            previous = signal.signal(number, lambda received, _: signals.append(received))
            stack.callback(signal.signal, number, previous)
        config = _WorkerConfig(settings, listener, metrics_dir, configure_logging)
        try:
            workers.extend(_Worker(config, index) for index in range(settings.workers))
            if _wait_until_ready(workers, signals):
                echo(serve.started_message(settings, listener))
            while not signals:
                _replace_dead(workers, config)
                time.sleep(_POLL_INTERVAL)
            echo(serve.STOPPING)
            serving = [worker for worker in workers if worker.poll() and worker.ready]
        finally:
            listener.close()
            _stop(workers, settings.stop_timeout, signals)
    # Only the worker that stopped last has seen the final state of the journal.
    echo(serve.stopped_message(max(workers, key=lambda worker: worker.stopped_at).unflushed))
    for worker in serving:
        if worker.process.exitcode:
            raise worker.failure()


def _wait_until_ready(workers: list[_Worker], signals: list[int]) -> bool:
    while not signals and not all(worker.ready for worker in workers):
        time.sleep(_POLL_INTERVAL)
        for worker in workers:
            if not worker.poll() and not signals:
                raise worker.failure()
    return not signals


def _replace_dead(workers: list[_Worker], config: _WorkerConfig) -> None:
    for index, worker in enumerate(workers):
        if not worker.poll() and time.monotonic() - worker.started_at >= _RESTART_INTERVAL:
            log.warning("restarting worker %d: %s", index, worker.failure())
            workers[index] = _Worker(config, index)


def _stop(workers: list[_Worker], timeout: float, signals: list[int]) -> None:
    """Stop all workers. Kill them after ``timeout`` seconds, or on a second signal."""
    deadline = time.monotonic() + timeout
    for worker in workers:
        worker.process.terminate()
    for worker in workers:
        while worker.poll():
            if len(signals) > 1 or time.monotonic() > deadline:
                worker.process.kill()
            worker.process.join(_POLL_INTERVAL)


def _work(config: _WorkerConfig, index: int, supervisor: Connection) -> None:
    """The main function of a worker process."""

    def report(message: object) -> None:
        with contextlib.suppress(OSError):  # The supervisor has died.
            supervisor.send(message)

    def stop() -> None:
        asyncio.get_running_loop().remove_reader(supervisor.fileno())
        signal.raise_signal(signal.SIGTERM)

    @contextlib.asynccontextmanager
    async def supervised(campus: Campus) -> AsyncIterator[None]:
        # The supervisor never writes, so its pipe becomes readable only when it dies.
        asyncio.get_running_loop().add_reader(supervisor.fileno(), stop)
        combined = WorkerMetrics(campus.metrics.registry, config.metrics_dir, index)
        campus.metrics.exposed = combined
        async with BackgroundTask("campus-metrics", combined.publish):
            report(_READY)
            yield

    config.configure_logging()
    try:
        report((serve.serve_on(config.listener, config.settings, supervised), time.monotonic()))
    except CannotServe as error:
        report(error)
