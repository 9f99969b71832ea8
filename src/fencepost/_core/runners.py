"""Identify the task that runs the calling code, or else the thread.

FastAPI runs each sync dependency, route and background task of a request in some thread of AnyIO's
pool, with its own copy of the context. These calls count as the request's task, which awaits each of them.
"""

import asyncio
import itertools
import sys
import threading
import weakref
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final

from fencepost._libraries import anyio
from fencepost._libraries.asyncio import running_loop

_MAX_RECENT: Final = 16
_numbers: Final = itertools.count(1)
_request: Final = ContextVar("fencepost_request", default=0)


class Runner:
    """A task, or a thread in one context. A pool's thread is thus a new runner for each job.

    Attributes:
        number: Identifies it without keeping it alive.
        request: The number of the first task that has called AnyIO's threads, among itself and the
            tasks that it descends from, or 0. All parts of a FastAPI request have the same.
        recent: The last SQLAlchemy transactions that it has used.
        read_watches: The watches of its open blocks that check their reads.
    """

    __slots__ = ("__weakref__", "number", "read_watches", "recent", "request")

    def __init__(self) -> None:
        self.number = next(_numbers)
        self.request = _request.get()
        self.recent: deque[weakref.ref[Any]] = deque(maxlen=_MAX_RECENT)
        self.read_watches: set[weakref.ref[Any]] = set()


_of_task: Final = weakref.WeakKeyDictionary[asyncio.Task[Any], Runner]()
_of_thread: Final[ContextVar[tuple[int, Runner]]] = ContextVar("fencepost_runner")
watching: Final[ContextVar[tuple[Any, ...]]] = ContextVar("fencepost_watches", default=())
"""The blocks that watch for writes. A sync dependency may begin one that surrounds the route."""
in_loader: Final = ContextVar("fencepost_in_loader", default=False)
"""Whether a loader is running that has no ``sql_limits.Watched`` block, such as a local cache's."""


def runner() -> Runner:
    """Return the caller's runner."""
    if task := running_loop() and asyncio.current_task():
        return _runner_of(task)
    thread, known = threading.get_ident(), _of_thread.get(None)
    if known is None or known[0] != thread:
        # The call in which a first request creates the client began without the wrapper.
        task = anyio.task_of_anyio_thread()
        _of_thread.set(known := (thread, _runner_of(task) if task else Runner()))
    return known[1]


def _runner_of(task: asyncio.Task[Any]) -> Runner:
    return _of_task.get(task) or _of_task.setdefault(task, Runner())


def note_loader(loader: object) -> list[set[object]]:
    """Tell the blocks that check reads about a loader. It must leave the returned sets at its end."""
    noted = [usage.loaders for usage in watching.get() if usage.before_read is not None]
    for loaders in noted:
        loaders.add(loader)
    return noted


class loading:
    """Sets ``in_loader`` for a block. A generator would cost a tenth of a local miss."""

    def __enter__(self) -> None:
        self._was_set = in_loader.get()
        in_loader.set(True)
        self._noted = note_loader(self)

    def __exit__(self, *_: object) -> None:
        for loaders in self._noted:
            loaders.discard(self)
        if in_loader.get():  # The garbage collector closes a coroutine in any context.
            in_loader.set(self._was_set)


def follow_anyio() -> None:
    """Wrap AnyIO's ``run_sync``, if the process has imported AnyIO."""
    if sys.modules.get("anyio"):
        anyio.wrap_run_sync(_run_for_caller)


async def _run_for_caller(run_sync: Any, function: Callable[[], Any]) -> Any:
    """Give a call in AnyIO's pool the caller's runner, and the caller the watches that it begins."""
    caller, watches = runner(), watching.get()
    if not caller.request:
        caller.request = caller.number
        _request.set(caller.number)

    def work() -> Any:
        nonlocal watches
        _of_thread.set((threading.get_ident(), caller))
        result = function()
        watches = watching.get()
        return result

    result = await run_sync(work)
    watching.set(watches)
    return result
