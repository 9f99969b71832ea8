"""Start asyncio tasks, whatever the application's task factory and garbage collector do."""

import asyncio
from collections.abc import Coroutine
from typing import Any, Final

_tasks: Final[set[asyncio.Task[None]]] = set()  # An event loop references its tasks weakly.


def new_task[T](work: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
    """Create a task that starts in the next loop iteration, even with an eager task factory.

    Callers rely on being able to record the task before it runs.
    """
    return asyncio.Task(work, loop=asyncio.get_running_loop(), name=name)


def detach(task: asyncio.Task[None]) -> asyncio.Task[None]:
    """Let a task run to its end even if nobody awaits it, and return it."""
    _tasks.add(task)
    task.add_done_callback(_tasks.discard)
    return task
