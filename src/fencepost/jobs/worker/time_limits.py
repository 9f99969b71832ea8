"""Stop a handler at its time limit, find out where it was, and report a blocked event loop."""

import asyncio
import contextlib
import logging
import math
import sys
import threading
import traceback
from collections.abc import Awaitable
from types import FrameType, TracebackType
from typing import Any, Final
from weakref import WeakValueDictionary

from fencepost._core.aio import clock
from fencepost.jobs.job import Job
from fencepost.jobs.logs.log import ThrottledLog
from fencepost.jobs.options import TaskOptions
from fencepost.jobs.task import Task


class Interrupted(BaseException):
    """Unwinds a handler at its time limit. Like a cancellation, it passes ``except Exception``."""


def time_limit_error(options: TaskOptions, where: TracebackType | None = None) -> TimeoutError:
    """Return the exception for an attempt that exceeded its time limit."""
    message = f"the job exceeded its time_limit of {options.time_limit or 0:g} s"
    return TimeoutError(message).with_traceback(where)


async def with_time_limit(call: Awaitable[Any], options: TaskOptions) -> Any:
    """Await a handler, and raise ``TimeoutError`` with the handler's frames at the time limit."""
    try:
        async with asyncio.timeout(options.time_limit or 0) as timeout:
            return await call
    except Interrupted as error:
        raise time_limit_error(options, error.__traceback__) from None
    except TimeoutError as error:
        if timeout.expired():
            # The cancellation has the handler's frames.
            raise time_limit_error(options, (error.__cause__ or error).__traceback__) from None
        raise


def call_handler(job: Job, task: Task[..., Any]) -> Any:
    """Call a sync handler. Its middleware sees an interruption as ``TimeoutError``."""
    try:
        return task.function(*job.args, **job.kwargs)
    except Interrupted as error:
        raise time_limit_error(task.options, error.__traceback__) from None


def can_interrupt(frame: FrameType | None) -> bool:
    """Return whether a signal handler at ``frame`` may raise ``Interrupted``."""
    codes = {caller.f_code for caller, _ in traceback.walk_stack(frame)}
    if with_time_limit.__code__ in codes:
        task = asyncio.current_task()
        return task is not None and not task.cancelling()  # A cancelled handler is cleaning up.
    return call_handler.__code__ in codes


def thread_traceback(frame: FrameType | None) -> TracebackType | None:
    """Return the frames from a running sync handler down to ``frame``."""
    where = None
    while frame is not None and frame.f_code is not call_handler.__code__:
        where, frame = TracebackType(where, frame, frame.f_lasti, frame.f_lineno or 0), frame.f_back
    return where


def coroutine_traceback(coroutine: Any) -> TracebackType | None:
    """Return the frames of a suspended coroutine and of the coroutines that it awaits."""
    if (frame := getattr(coroutine, "cr_frame", None)) is None:
        return None
    inner = coroutine_traceback(coroutine.cr_await)
    return TracebackType(inner, frame, frame.f_lasti, frame.f_lineno or 0)


# -- Report a call that blocks the workers' event loop.
#
# Time limits are timers of that loop, so they cannot fire. The renewers' threads check instead. They only
# log, because the call may still return and its job must not run twice at once.

PROBE_TIMEOUT: Final = 1.0
"""Seconds that the loop gets to run a callback. The whole process may just have been paused."""
_MESSAGE: Final = (
    "job %s of %s is hung after %.0f s, because the call below blocks the event loop and so stops "
    "every queue of this process; declare a job that blocks with def instead of async def, or use "
    "--processes"
)


class LoopMonitor:
    """Logs each blockage of one event loop once, however many workers share that loop.

    Attributes:
        hangs_at: The running coroutines that have a time limit, and when each counts as hung.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.hangs_at: dict[Job, float] = {}
        self._loop = loop
        self._thread_id = threading.get_ident()
        self._lock = threading.Lock()
        self._report_at: float | None = None  # None unless a probe is waiting for the loop.
        self._log = ThrottledLog()

    def check(self) -> None:
        """Log the loop's stack if a job is hung and the loop cannot notice. Call this from a thread."""
        now = clock()
        jobs = self.hangs_at.copy()
        overdue = [job for job in jobs if jobs[job] <= now and not (job.hung or job.ended)]
        if not overdue or not self._is_newly_blocked(now):
            return
        blocking = asyncio.current_task(self._loop)
        job = next((job for job in jobs if job.task is blocking), overdue[0])
        frame = sys._current_frames().get(self._thread_id)  # noqa: SLF001
        stack = "".join(traceback.format_stack(frame)).rstrip() if frame else ""
        args = (job.id, job.name, now - job.started_at)
        self._log.write(logging.ERROR, _MESSAGE, *args, traceback=stack)

    def _is_newly_blocked(self, now: float) -> bool:
        with self._lock:
            if self._report_at is None:
                with contextlib.suppress(RuntimeError):  # The event loop is closed.
                    self._loop.call_soon_threadsafe(self._answer_probe)
                    self._report_at = now + PROBE_TIMEOUT
                return False
            if now < self._report_at:
                return False
            self._report_at = math.inf
            return True

    def _answer_probe(self) -> None:
        with self._lock:
            self._report_at = None


_monitors: Final = WeakValueDictionary[int, LoopMonitor]()


def loop_monitor() -> LoopMonitor:
    """Return the monitor of the running event loop."""
    loop = asyncio.get_running_loop()
    return _monitors.setdefault(id(loop), LoopMonitor(loop))
