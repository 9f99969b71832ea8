"""Pass the log records of workers and relays to their handlers in a separate thread.

An application's handler or filter may block, raise, or use Django's ORM, which refuses to run on an
event loop. None of that may affect a job. A filter therefore takes each record that is logged under
``deferred()``, and one thread hands the records back to their loggers, in order and with their
context variables. The thread exists only while records are waiting.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import contextvars
import logging
import math
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from fencepost._core import forks
from fencepost._core.aio import clock, close_connections
from fencepost._core.background import BackgroundThread

MAX_BACKLOG: Final = 1000
"""Number of waiting records beyond which new ones are dropped."""
MAX_CLEANUP_BACKLOG: Final = 100
"""Number of waiting records beyond which a traceback no longer keeps its local variables."""
STALL_TIME: Final = 5.0
"""Seconds on one record after which nobody waits for the thread."""
FLUSH_TIME: Final = 30.0
"""Maximum seconds that a flush waits for handlers that are slow, but make progress."""
_FLUSH_INTERVAL: Final = 0.002
# This holds a process id, so that a process that a handler forks logs directly.
_deferring: Final = contextvars.ContextVar("fencepost_deferred_logs", default=0)


@contextlib.contextmanager
def deferred() -> Iterator[None]:
    """Defer the records of watched loggers in this block, and in the tasks that it starts."""
    token = _deferring.set(forks.pid())
    try:
        yield
    finally:
        with contextlib.suppress(ValueError):  # A discarded coroutine is closed in another context.
            _deferring.reset(token)


class LogThread(forks.PerProcess):
    """The waiting records of this process. All methods are thread-safe."""

    def __init__(self) -> None:
        super().__init__()
        self._thread = BackgroundThread("fencepost-jobs-log", self._step)

    def _init_process_state(self) -> None:
        self._backlog = deque[Callable[[], object]]()  # The first entry stays while it runs.
        self._busy_since = math.inf
        self._logger: logging.Logger | None = None
        self._dropped = 0

    def watch(self, *names: str) -> None:
        """Let ``deferred()`` apply to these loggers, ahead of their other filters."""
        for name in names:
            logger = logging.getLogger(name)
            logger.filters.insert(0, partial(self._filter, logger))

    def after_backlog(self, cleanup: Callable[[], object]) -> None:
        """Call ``cleanup`` after the waiting records, or now if there are none or very many."""
        if not (0 < len(self._backlog) < MAX_CLEANUP_BACKLOG and self._submit(cleanup)):
            cleanup()

    def flush(self) -> None:
        """Wait for the records that have been logged so far, unless a handler hangs."""
        for seconds in self._pauses():
            time.sleep(seconds)

    async def flush_async(self) -> None:
        """Like ``flush``, for an event loop."""
        for seconds in self._pauses():
            await asyncio.sleep(seconds)

    def flush_at_exit(self) -> None:
        """Flush, and retire a handler that hangs, because ``logging`` waits for its lock at exit."""
        self.flush()
        logger = self._logger
        while logger is not None:
            for handler in logger.handlers:
                if handler.lock is None:
                    continue
                if handler.lock.acquire(blocking=False):
                    handler.lock.release()
                else:
                    handler.setLevel(logging.CRITICAL + 1)
                    handler.createLock()
            logger = logger.parent

    def _pauses(self) -> Iterator[float]:
        forks.notice()
        deadline = clock() + FLUSH_TIME
        for entry in self._backlog.copy():
            while self._is_first(entry):
                if clock() > min(deadline, self._busy_since + STALL_TIME):
                    return
                yield _FLUSH_INTERVAL

    def _is_first(self, entry: Callable[[], object]) -> bool:
        try:
            return self._backlog[0] is entry
        except IndexError:
            return False

    def _filter(self, logger: logging.Logger, record: logging.LogRecord) -> bool:
        """Return whether the caller must handle the record itself."""
        if _deferring.get() != forks.pid():
            return True
        if len(self._backlog) >= MAX_BACKLOG:
            self._dropped += 1
            return False
        return not self._submit(
            partial(contextvars.copy_context().run, self._handle, logger, record)
        )

    def _submit(self, entry: Callable[[], object]) -> bool:
        self._backlog.append(entry)
        try:
            self._thread.start()
        except RuntimeError:  # The system cannot start a thread, or the interpreter is exiting.
            with contextlib.suppress(ValueError):  # Another caller has started it after all.
                self._backlog.remove(entry)
                return False
        return True

    def _handle(self, logger: logging.Logger, record: logging.LogRecord) -> None:
        _deferring.set(0)
        self._logger = logger
        try:
            logger.handle(record)
            if dropped := self._dropped:
                self._dropped = 0
                logger.warning("%d log records were dropped, because a handler was slow", dropped)
        finally:
            self._logger = None
            close_connections()

    def _step(self) -> None:
        while self._backlog:
            self._busy_since = clock()
            try:
                self._backlog[0]()
            except BaseException:  # logging reports the errors of its own handlers in the same way.
                with contextlib.suppress(Exception):
                    traceback.print_exc()
            self._busy_since = math.inf
            self._backlog.popleft()


log_thread: Final = LogThread()
# These are the loggers of the code that runs on a worker's event loop or in a relay.
log_thread.watch("fencepost", "fencepost.jobs", "fencepost.sql", "fencepost.wire")
atexit.register(log_thread.flush_at_exit)  # This runs before the earlier hook of logging.
