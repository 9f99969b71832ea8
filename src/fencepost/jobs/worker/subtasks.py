"""Keep ``sys.exit()`` in a task that a handler started from ending the application's event loop.

asyncio raises a task's ``SystemExit`` out of the loop, so it must be caught inside that task. Handlers
also start tasks implicitly, for example through ``asyncio.gather()``.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from types import CoroutineType
from typing import Any

from fencepost.jobs.job import current_job


class _TaskFactory:
    """Wraps the tasks of jobs, and creates all other tasks as usual."""

    def __init__(self) -> None:
        self.workers = 0

    def __call__(
        self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any
    ) -> asyncio.Task[Any]:
        if current_job.get(None) is None or not isinstance(coroutine, CoroutineType):
            return asyncio.Task(coroutine, loop=loop, **options)
        task = asyncio.Task(_without_exit(coroutine), loop=loop, **options)
        # A task that is cancelled before its first step never awaits the inner coroutine.
        task.add_done_callback(lambda _: coroutine.close())
        return task


async def _without_exit(coroutine: Any) -> Any:
    try:
        return await coroutine
    except SystemExit as error:
        raise RuntimeError(f"a task of the job raised {error!r}") from error


@contextlib.contextmanager
def contain_exits(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Protect the loop during the block, unless the application has set its own task factory."""
    factory = loop.get_task_factory() or _TaskFactory()
    if not isinstance(factory, _TaskFactory):
        yield
        return
    loop.set_task_factory(factory)
    factory.workers += 1
    try:
        yield
    finally:
        factory.workers -= 1
        if not factory.workers and loop.get_task_factory() is factory:
            loop.set_task_factory(None)
