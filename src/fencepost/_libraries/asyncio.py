"""Starts tasks whatever the application's task factory and garbage collector do, and uses asyncio's private names."""

# ruff: noqa: SLF001

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

running_loop: Final[Callable[[], asyncio.AbstractEventLoop | None]] = asyncio._get_running_loop
"""Returns the event loop that runs in this thread, or None. The public function would raise."""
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


def close_without_loop(transport: Any) -> None:
    """Close the socket of a transport whose loop is closed, without a ResourceWarning.

    asyncio has no public API for this, because its transports close in a loop callback. uvloop
    closes its transports together with the loop.
    """
    if hasattr(transport, "_ssl_protocol"):
        transport._closed = True
        transport = transport._ssl_protocol._transport
    sock = getattr(transport, "_sock", None)
    if sock is not None:
        transport._sock = None
        sock.close()
