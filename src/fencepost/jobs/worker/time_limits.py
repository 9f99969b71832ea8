"""Stop a handler at its time limit, and find out where it was."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Awaitable
from types import FrameType, TracebackType
from typing import Any

from fencepost.jobs.job import Job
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
            # The cancellation has the handler's frames. Python 3.11.2 does not make it the cause.
            raise time_limit_error(options, (error.__context__ or error).__traceback__) from None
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
