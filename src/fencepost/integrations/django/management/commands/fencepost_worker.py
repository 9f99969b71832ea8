"""``manage.py fencepost_worker``: all background work of a project in one process."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
from argparse import ArgumentParser
from concurrent.futures import ThreadPoolExecutor, as_completed
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError
from django.utils import autoreload
from django.utils.module_loading import autodiscover_modules

from fencepost.errors import FencepostError
from fencepost.integrations.django.clients import project_settings
from fencepost.jobs import Jobs, Worker


class Command(BaseCommand):
    """Runs workers, the outbox relay and the like flushers."""

    help = (
        "Run tasks, relay the outbox and flush likes. Any number of processes may run this. "
        "SIGTERM and Ctrl-C stop it gracefully, and a second Ctrl-C stops it at once."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Declare the command's options."""
        add = parser.add_argument
        add("--backend", help="An alias in TASKS (default: every fencepost backend).")
        add("--queue", action="append", help="A queue to serve; repeatable (default: all QUEUES).")
        add("--concurrency", type=int, default=10, help="Threads per queue (default: 10).")
        add("--grace", type=float, default=20, help="Seconds to finish on shutdown (default: 20).")
        add("--burst", action="store_true", help="Exit as soon as no task is due.")
        add("--reload", action="store_true", help="Restart when the code changes (development).")

    def handle(self, *args: str, **options: Any) -> None:
        """Work until a signal arrives or, with ``--burst``, until nothing is due."""
        if not options["reload"]:
            self._run(options, _Shutdown())
        elif options["burst"]:
            raise CommandError("--reload cannot be combined with --burst")
        else:
            self._run_with_reloader(options)

    def execute(self, *args: str, **options: Any) -> Any:
        """With ``--reload``, postpone the system checks, so that a typo does not end the command."""
        options["check_later"] = options["reload"] and not options["skip_checks"]
        options["skip_checks"] |= options["reload"]
        return super().execute(*args, **options)

    def _run_with_reloader(self, options: dict[str, Any]) -> None:
        shutdown, running = _Shutdown(), threading.Lock()

        def run() -> None:
            with running:
                if options["check_later"]:
                    self.check()
                self._run(options, shutdown)

        try:
            autoreload.run_with_reloader(run)
        finally:  # The reloader exits to restart, so let the running tasks finish first.
            code = getattr(sys.exception(), "code", 0)
            shutdown.exit_code = code if isinstance(code, int) else 0
            shutdown.request()
            running.acquire()

    def _run(self, options: dict[str, Any], shutdown: _Shutdown) -> None:
        autodiscover_modules("tasks")  # These modules may register schedules and middleware.
        try:
            self._work(_queues(options["backend"], options["queue"] or []), options, shutdown)
        except (FencepostError, ImproperlyConfigured) as error:
            raise CommandError(str(error)) from error

    def _work(self, queues: list[Jobs], options: dict[str, Any], shutdown: _Shutdown) -> None:
        config = project_settings()
        services = [f"queue {queue.name}" for queue in queues]
        services += ["the outbox"] if config.get("OUTBOX") else []
        services += [f"likes {name}" for name in config.get("LIKES", ())]
        if not services:
            raise CommandError("nothing to run; configure TASKS, or OUTBOX or LIKES in FENCEPOST")
        with contextlib.ExitStack() as stack:
            shutdown.handle_signals(stack)
            _start_flushers(stack)
            if options["verbosity"]:
                self.stdout.write(f"Serving {', '.join(services)}")
                self.stdout.flush()
            if options["burst"]:
                _drain_outbox()
                # A task may have enqueued others, through the outbox or on a finished queue.
                while _run_workers(queues, options, shutdown) and not shutdown.requested.is_set():
                    _drain_outbox()
            else:
                _start_relay(stack)
                _run_workers(queues, options, shutdown)
                if not queues:
                    shutdown.requested.wait()
        if shutdown.requested.is_set() and any(worker.abandoned for worker in shutdown.workers):
            self.stderr.write("Exiting with unfinished tasks; another worker will run them again.")
            self.stdout.flush()
            os._exit(shutdown.exit_code)  # A normal exit could wait for their threads.


class _Shutdown:
    """Passes a stop request to every worker."""

    def __init__(self) -> None:
        self.requested = threading.Event()
        self.exit_code = 0
        self.workers: list[Worker] = []

    def request(self, number: int = signal.SIGTERM, _frame: object = None) -> None:
        force = self.requested.is_set() and number == signal.SIGINT
        self.requested.set()
        for worker in self.workers:
            worker.stop(force)

    def handle_signals(self, stack: contextlib.ExitStack) -> None:
        if threading.current_thread() is threading.main_thread():
            for number in (signal.SIGTERM, signal.SIGINT):
                stack.callback(signal.signal, number, signal.signal(number, self.request))


def _queues(alias: str | None, names: list[str]) -> list[Jobs]:
    """Return the selected queues. A backend with empty ``QUEUES`` accepts any name."""
    backends = []
    if getattr(settings, "TASKS", None):  # Otherwise no task framework needs to be installed.
        from fencepost.integrations.django.tasks import FencepostBackend, framework

        backends = [
            backend
            for backend in framework.task_backends.all()
            if isinstance(backend, FencepostBackend) and alias in (None, backend.alias)
        ]
    if alias and not backends:
        raise CommandError(f"TASKS has no fencepost backend named {alias!r}")
    selected = [
        (backend, name)
        for backend in backends
        for name in sorted(backend.queues or set(names) or ["default"])
        if not names or name in names
    ]
    if unknown := set(names) - {name for _, name in selected}:
        raise CommandError(f"unknown queue {min(unknown)!r}; add it to QUEUES in TASKS")
    return [backend.queue(name) for backend, name in selected]


def _run_workers(queues: list[Jobs], options: dict[str, Any], shutdown: _Shutdown) -> int:
    """Run one worker per queue, and return their number of attempts. One failure stops them all."""
    workers = shutdown.workers = [
        queue.worker(concurrency=options["concurrency"], grace=options["grace"]) for queue in queues
    ]
    if not workers or shutdown.requested.is_set():
        return 0
    with ThreadPoolExecutor(len(workers), "fencepost-worker") as threads:
        runs = [
            threads.submit(worker.run, burst=options["burst"], signals=False) for worker in workers
        ]
        try:
            for run in as_completed(runs):
                run.result()
        except BaseException:
            shutdown.request()
            raise
    return sum(worker.counts["begun"] for worker in workers)


# The following functions import SQL support on demand, because the sql extra is optional.


def _start_flushers(stack: contextlib.ExitStack) -> None:
    for name in project_settings().get("LIKES", ()):
        from fencepost.integrations.django.likes import get_likes

        stack.enter_context(get_likes(name).flusher())


def _start_relay(stack: contextlib.ExitStack) -> None:
    if project_settings().get("OUTBOX"):
        from fencepost.integrations.django import outbox

        relay = outbox.relay()
        stack.enter_context(ThreadPoolExecutor(1, "fencepost-relay")).submit(relay.run)
        stack.callback(relay.stop)


def _drain_outbox() -> None:
    if project_settings().get("OUTBOX"):
        from fencepost.integrations.django import outbox

        relay = outbox.relay()
        while relay.once():
            pass
