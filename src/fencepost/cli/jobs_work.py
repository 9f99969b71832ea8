"""``fencepost jobs work``: run the workers and outbox relays of an application."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import sys
import threading
from typing import TYPE_CHECKING, Final, NoReturn

import click

from fencepost import AsyncClient, Client
from fencepost.cli.log import log_to_stderr
from fencepost.cli.output import echo, reported
from fencepost.cli.params import DURATION, load_object
from fencepost.jobs import AsyncJobs, AsyncWorker, Jobs
from fencepost.jobs.hooks import call_sync_or_async
from fencepost.jobs.options import MAX_CONCURRENCY
from fencepost.jobs.pool.supervisor import MetricsSink, ProcessPool
from fencepost.jobs.worker.signals import run_event_loop, stop_on_signals

if TYPE_CHECKING:
    from fencepost.jobs.outbox import AsyncRelay, Relay

_FORCED_EXIT_DELAY: Final = 3.0
_GRACEFUL_EXIT_DELAY: Final = 60.0


def _parse_size(_context: click.Context, _option: click.Parameter, value: str | None) -> int | None:
    if value is None:
        return None
    match = re.fullmatch(r"(\d{1,9}(?:\.\d+)?) ?(?:([KMG])I?B?)?", value.upper())
    if match is None or not float(match[1]):
        raise click.BadParameter(f"{value!r} is not a size such as 500M or 2G")
    return int(float(match[1]) * {"K": 2**10, "M": 2**20, "G": 2**30}[match[2] or "M"])


@click.command()
@click.argument("apps", nargs=-1, required=True, metavar="MODULE:QUEUE...")
@click.option(
    "--concurrency", type=int, help="Jobs to run at once per queue, in this process.  [default: 10]"
)
@click.option(
    "--processes",
    type=click.IntRange(1, MAX_CONCURRENCY),
    help="Run jobs in this many supervised child processes per queue, one job in each.",
)
@click.option("--max-jobs", type=click.IntRange(1), help="Replace a child after this many jobs.")
@click.option(
    "--max-memory",
    callback=_parse_size,
    metavar="SIZE",
    help="Replace a child that uses more than this after a job, such as 500M or 2G.",
)
@click.option(
    "--keep-subprocesses",
    is_flag=True,
    help="Let the subprocesses of a successful job run until their child process ends.",
)
@click.option(
    "--metrics-port",
    type=click.IntRange(1, 65535),
    help="Serve the Prometheus metrics of the worker and its children on this port.",
)
@click.option(
    "--metrics-host",
    default="127.0.0.1",
    help="Address for --metrics-port. Use 0.0.0.0 in a container.",
)
@click.option(
    "--relay",
    "relay_paths",
    multiple=True,
    metavar="MODULE:RELAY",
    help="Also run this outbox Relay or AsyncRelay.",
)
@click.option(
    "--grace", type=DURATION, default=20.0, help="Time that running jobs get to finish on shutdown."
)
@click.option("--name", help="Name of the workers.  [default: host:pid]")
@click.option("--burst", is_flag=True, help="Exit as soon as no job is due.")
def work(
    apps: tuple[str, ...],
    concurrency: int | None,
    processes: int | None,
    max_jobs: int | None,
    max_memory: int | None,
    keep_subprocesses: bool,
    metrics_port: int | None,
    metrics_host: str,
    relay_paths: tuple[str, ...],
    grace: float,
    name: str | None,
    burst: bool,
) -> None:
    """Run jobs. Each argument names the result of a client.jobs() call, such as app:mail.

    With an application factory, write 'app:create_app().mail'.

    Each queue uses the server of its own client. SIGTERM and Ctrl-C stop the workers gracefully. A
    second Ctrl-C returns the running jobs to the queue and exits at once.

    With --metrics-port, children report their values every second. Their counters and histograms
    are added up, and their gauges get a pid label.
    """
    if (max_jobs or max_memory) and not processes:
        raise click.UsageError("--max-jobs and --max-memory require --processes")
    if processes and concurrency not in (None, 1):
        echo("Warning: --concurrency is ignored, because each process runs one job.", err=True)
    queues = [_load_queue(app) for app in apps]
    relays = [_load_relay(path) for path in relay_paths]
    log_to_stderr()  # This comes after the imports, which may configure logging themselves.
    with reported(ChildProcessError), _serve_metrics(queues, metrics_host, metrics_port) as sink:
        workers, slots = [], 10 if concurrency is None else concurrency
        for app, queue in zip(apps, queues, strict=True):
            pool = None
            if processes:
                pool = ProcessPool(
                    [sys.executable, "-m", "fencepost.cli.jobs_child", app],
                    processes,
                    max_jobs,
                    max_memory,
                    keep_subprocesses=keep_subprocesses,
                    metrics=sink,
                )
            workers.append(AsyncWorker(queue, slots, grace, name, pool))
        run_event_loop(_run(queues, workers, relays, grace, burst))


def _serve_metrics(
    queues: list[Jobs | AsyncJobs], host: str, port: int | None
) -> contextlib.AbstractContextManager[MetricsSink | None]:
    if port is None:
        return contextlib.nullcontext()
    try:
        from fencepost.integrations._metrics.workers import serve_metrics
    except ImportError as error:
        raise click.UsageError(f"--metrics-port needs the `prometheus` extra: {error}") from error
    return serve_metrics([queue.binding.client for queue in queues], host, port)


def _load_queue(path: str) -> Jobs | AsyncJobs:
    queue = load_object(path)
    if not isinstance(queue, Jobs | AsyncJobs):
        raise click.BadParameter(f"{path!r} must be a job queue, got {type(queue).__name__}")
    return queue


def _load_relay(path: str) -> Relay | AsyncRelay:
    relay = load_object(path)
    from fencepost.jobs.outbox import AsyncRelay, Relay  # SQLAlchemy is an optional dependency.

    if not isinstance(relay, Relay | AsyncRelay):
        raise click.BadParameter(f"{path!r} must be an outbox relay, got {type(relay).__name__}")
    return relay


async def _run(
    queues: list[Jobs | AsyncJobs],
    workers: list[AsyncWorker],
    relays: list[Relay | AsyncRelay],
    grace: float,
    burst: bool,
) -> None:
    def stop(force: bool) -> None:
        for worker in workers:
            worker.stop(force)
        # A handler or a hook that blocks the event loop must not prevent the exit.
        delay = _FORCED_EXIT_DELAY if force else grace + _GRACEFUL_EXIT_DELAY
        watchdog = threading.Timer(delay, _exit_now, (1, "the shutdown timed out"))
        watchdog.daemon = True
        watchdog.start()

    with stop_on_signals(stop):
        for queue in queues:
            echo(f"working on {queue.name}: {', '.join(sorted(queue.tasks.by_name)) or 'no tasks'}")
        try:
            await _run_until_stopped(workers, relays, burst)
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
    for queue, worker in zip(queues, workers, strict=True):
        client, counts = queue.binding.client, worker.counts
        if isinstance(client, AsyncClient):
            await client.aclose()
        elif isinstance(client, Client):
            client.close()
        echo(
            f"{queue.name}: {counts['done']} done, {counts['failed']} failed, {counts['crashed']} crashed, "
            f"{counts['lost']} claims lost, {counts['refused']} acknowledgements refused"
        )
    if abandoned := sum(worker.abandoned for worker in workers):
        _exit_now(0, f"{abandoned} could not be stopped")


async def _run_until_stopped(
    workers: list[AsyncWorker], relays: list[Relay | AsyncRelay], burst: bool
) -> None:
    for relay in relays if burst else ():
        while await call_sync_or_async(relay.once):
            pass
    async with asyncio.TaskGroup() as group:
        for relay in () if burst else relays:
            group.create_task(call_sync_or_async(relay.run))
        try:
            await asyncio.wait(
                [group.create_task(worker.run(burst=burst, signals=False)) for worker in workers]
            )
        finally:
            for relay in relays:
                relay.stop()


def _exit_now(status: int, reason: str) -> NoReturn:
    """Exit without waiting for the handlers that are still running."""
    try:
        echo(f"exiting with running handlers: {reason}", err=True)
    finally:
        os._exit(status)
