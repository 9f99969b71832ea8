"""Pass the log records of workers and relays to their handlers in a separate thread.

An application's handler or filter may block, raise, or use Django's ORM, which refuses to run on an
event loop. None of that may affect a job. A filter therefore takes each record that is logged under
``deferred()``, and one thread hands the records back to their loggers, in order and with their
context variables. The thread ends soon after the last record.

A job's own thread handles its routine records itself, because there may be several for every job.

A failed attempt waits up to 1 s for its record, so that the record shows the job's local variables and
survives a later job that kills the process. A handler that has spent 5 s on one record counts as
stalled, and only the exit of the process still waits for it.
"""

import asyncio
import contextlib
import contextvars
import logging
import math
import os
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from fencepost._core import forks
from fencepost._core.aio import call_in_worker, clock, running_loop
from fencepost._core.background import BackgroundThread
from fencepost._core.services import Service, Stage, of_process
from fencepost._libraries.django.connections import close_connections
from fencepost.jobs.job import current_job
from fencepost.jobs.logs.log import attempt_log

MAX_BACKLOG: Final = 1000
"""Number of waiting records beyond which new ones are dropped. A job's thread waits at half of it."""
FAILURE_WAIT: Final = 1.0
"""Age in seconds of the oldest waiting record at which a failed attempt stops waiting for its own."""
STALL_TIME: Final = 5.0
"""Seconds on one record after which only the process's exit waits for the thread."""
FLUSH_TIME: Final = 30.0
"""Maximum seconds that a flush waits."""
LINGER_TIME: Final = 1.0
"""Seconds for which the idle thread keeps its database connections for the next record."""
_POLL_INTERVAL: Final = 0.002
# This holds a process id, so that a process that a handler forks logs directly.
_deferring: Final = contextvars.ContextVar("fencepost_deferred_logs", default=0)


@contextlib.contextmanager
def deferred() -> Iterator[None]:
    """Defer the records of watched loggers in this block, and in the tasks that it starts."""
    token = _deferring.set(os.getpid())
    try:
        yield
    finally:
        with contextlib.suppress(ValueError):  # A discarded coroutine is closed in another context.
            _deferring.reset(token)


@dataclass(frozen=True, slots=True, eq=False)
class _Entry:
    """A waiting record, and the circumstances in which it was logged."""

    logger: logging.Logger
    record: logging.LogRecord
    context: contextvars.Context
    loop: asyncio.AbstractEventLoop | None
    logged_at: float


class LogThread(Service, forks.PerProcess):
    """The waiting records of this process. All methods are thread-safe."""

    stage = Stage.SUPPORT

    def __init__(self) -> None:
        super().__init__()
        self._thread = BackgroundThread("fencepost-jobs-log", self._step)

    def _init_process_state(self) -> None:
        self._backlog = deque[_Entry]()  # The first entry stays while it is handled.
        self._busy_since = math.inf
        self._linger_until = -math.inf
        self._deadline = math.inf
        self._dropped = 0
        self._written: set[_Entry] = set()

    def watch(self, *names: str) -> None:
        """Let ``deferred()`` apply to these loggers, ahead of their other filters."""
        for name in names:
            logger = logging.getLogger(name)
            logger.filters.insert(0, partial(self._filter, logger))

    async def wait_briefly(self, deadline: float = math.inf) -> None:
        """Wait for the records that have been logged so far, unless the handlers are behind."""
        if (first := self._first()) is not None:
            for seconds in self._pauses(min(deadline, first.logged_at + FAILURE_WAIT), STALL_TIME):
                await asyncio.sleep(seconds)

    def give_up_at(self, deadline: float) -> None:
        """Let no flush wait beyond ``deadline`` for the present backlog, as a shutdown requires."""
        if self._backlog:
            self._deadline = min(self._deadline, deadline)

    def flush(self) -> None:
        """Wait for the records that have been logged so far, unless a handler hangs."""
        for seconds in self._pauses(clock() + FLUSH_TIME, STALL_TIME):
            time.sleep(seconds)
        self._stop_lingering()

    async def flush_async(self) -> None:
        """Like ``flush``, for an event loop."""
        for seconds in self._pauses(clock() + FLUSH_TIME, STALL_TIME):
            await asyncio.sleep(seconds)
        self._stop_lingering()

    def at_exit(self) -> None:
        """Wait even for a very slow handler, and then write the remaining records to stderr."""
        for seconds in self._pauses(clock() + FLUSH_TIME, math.inf):
            time.sleep(seconds)
        self.give_up_at(clock())
        if remaining := [entry for entry in self._backlog.copy() if entry not in self._written]:
            self._written.update(remaining)
            retire_busy_handlers(remaining[0].logger)
        formatter = logging.Formatter("unfinished log record: %(levelname)s %(name)s %(message)s")
        for entry in remaining:
            with contextlib.suppress(Exception):  # The record is malformed, or stderr is closed.
                sys.stderr.write(formatter.format(entry.record) + "\n")

    def _pauses(self, deadline: float, stall_time: float) -> Iterator[float]:
        forks.notice()
        for entry in self._backlog.copy():
            while self._first() is entry:
                if clock() > min(deadline, self._deadline, self._busy_since + stall_time):
                    return
                yield _POLL_INTERVAL

    def _first(self) -> _Entry | None:
        with contextlib.suppress(IndexError):
            return self._backlog[0]
        return None

    def _stop_lingering(self) -> None:
        self._linger_until = -math.inf
        self._thread.wake()

    def _filter(self, logger: logging.Logger, record: logging.LogRecord) -> bool:
        """Return whether the caller must handle the record itself."""
        if _deferring.get() != os.getpid():
            return True
        loop = running_loop()
        if loop is None and current_job.get(None) is not None:
            if record.levelno < logging.WARNING:
                return True
            while len(self._backlog) > MAX_BACKLOG // 2 and clock() < self._busy_since + STALL_TIME:
                time.sleep(_POLL_INTERVAL)
        # Debug records can be many, and must leave room for errors.
        if len(self._backlog) >= MAX_BACKLOG // (1 if record.levelno > logging.DEBUG else 2):
            self._dropped += 1
            return False
        return not self._submit(_Entry(logger, record, contextvars.copy_context(), loop, clock()))

    def _submit(self, entry: _Entry) -> bool:
        self._backlog.append(entry)
        try:
            self._thread.start()
        except RuntimeError:  # The system cannot start a thread, or the interpreter is exiting.
            with contextlib.suppress(ValueError):  # Another caller has started it after all.
                self._backlog.remove(entry)
                return False
        return True

    def _handle(self, entry: _Entry) -> None:
        _deferring.set(0)
        handle_separately(entry.logger, entry.record, entry.loop)
        if dropped := self._dropped:
            self._dropped = 0
            entry.logger.warning("%d log records were dropped, because a handler was slow", dropped)

    def _step(self) -> float | None:
        while (entry := self._first()) is not None:
            self._busy_since = clock()
            try:
                call_in_worker(partial(entry.context.run, self._handle, entry))
            except BaseException:  # logging reports the errors of its own handlers in the same way.
                with contextlib.suppress(Exception):
                    traceback.print_exc()
            self._busy_since = math.inf
            self._linger_until = clock() + LINGER_TIME
            self._backlog.popleft()
        self._deadline = math.inf
        if (seconds := self._linger_until - clock()) > 0:
            return seconds
        close_connections()
        return None


log_thread: Final = of_process.attach(LogThread())
# These are the loggers of the code that runs on a worker's event loop or in a relay.
log_thread.watch("fencepost", "fencepost.jobs", attempt_log.name, "fencepost.sql", "fencepost.wire")


# -- Call an application's log handlers from the log thread, so that none depends on another.


class _Guard:
    """Stands in for a handler, and contains its exceptions."""

    def __init__(self, handler: logging.Handler, loop: asyncio.AbstractEventLoop | None) -> None:
        self.level = handler.level
        self._handler = handler
        self._loop = loop

    def handle(self, record: logging.LogRecord) -> None:
        handler = self._handler
        report = handler.handleError
        thread = threading.get_ident()

        def handle_error(failed: logging.LogRecord) -> None:
            if not (threading.get_ident() == thread and self._retry_on_loop(failed)):
                report(failed)

        # By convention, a handler catches its exceptions and passes them to handleError().
        attributes = vars(handler)
        was_replaced = "handleError" in attributes
        attributes["handleError"] = handle_error
        try:
            handler.handle(record)
        except BaseException:
            with contextlib.suppress(Exception):  # The loop or stderr is closed.
                if not self._retry_on_loop(record):
                    traceback.print_exc()
        finally:
            if was_replaced:
                attributes["handleError"] = report
            else:
                del attributes["handleError"]

    def _retry_on_loop(self, record: logging.LogRecord) -> bool:
        """Pass a record to the loop if the current exception asks for one, and return whether so."""
        error = sys.exception()
        needs_loop = isinstance(error, RuntimeError) and "event loop" in str(error)
        if not needs_loop or self._loop is None or self._loop.is_closed():
            return False
        self._loop.call_soon_threadsafe(self._handler.handle, record)
        return True


def handle_separately(
    logger: logging.Logger, record: logging.LogRecord, loop: asyncio.AbstractEventLoop | None
) -> None:
    """Like ``logger.handle``, but continue after a handler that raises.

    A handler that fails for lack of an event loop is called again on ``loop``.
    """
    # Error trackers such as Sentry patch the methods of Logger, so a copy of the logger does the work.
    copy: Any = object.__new__(type(logger))
    vars(copy).update(vars(logger))
    copy.handlers = [_Guard(handler, loop) for handler in _handlers_of(logger)]
    copy.propagate = False
    copy.handle(record)


def retire_busy_handlers(logger: logging.Logger) -> None:
    """Disable the handlers that hang, because ``logging`` waits for their locks at exit."""
    for handler in _handlers_of(logger):
        if handler.lock is None:
            continue
        if handler.lock.acquire(blocking=False):
            handler.lock.release()
        else:
            handler.setLevel(logging.CRITICAL + 1)
            handler.createLock()


def _handlers_of(logger: logging.Logger) -> Iterator[logging.Handler]:
    yield from logger.handlers
    if logger.propagate and logger.parent is not None:
        yield from _handlers_of(logger.parent)
