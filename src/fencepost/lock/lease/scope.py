"""Detect that the ``with`` statement, thread, task or job that holds a lease has ended.

A statement can end without running ``__exit__``. Task queues enforce time limits by raising from a
signal handler. That exception can arrive at the end of ``__enter__`` or at the start of ``__exit__``,
where no ``try`` can catch it. Garbage collection does not help if the lock object or a traceback
still refers to the lease.

A ``with`` statement looks up ``__exit__`` before it calls ``__enter__``, and holds the result until
the statement ends. A weak reference to that result therefore shows whether the statement is running.
"""

import asyncio
import contextlib
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from functools import partial
from opcode import opmap
from typing import Any, Final, cast

from fencepost._core import forks
from fencepost._core.aio import running_loop

Scope = Callable[[], object]
"""Returns a true value for as long as the code that holds a lease is running."""

_LOAD_SPECIAL: Final = opmap["LOAD_SPECIAL"]
"""The instruction with which a ``with`` statement looks up its exit method."""


class _ThreadMarker:
    """An object that only thread-local storage refers to, so it ends with its thread or greenlet."""


class _ThreadState(threading.local):
    marker: _ThreadMarker | None = None
    last_exit: weakref.ref[partial[Any]] | None = None


_thread = _ThreadState()
_job: Final[ContextVar[Scope | None]] = ContextVar("fencepost_job_scope", default=None)
_context_marker: Final[ContextVar[_ThreadMarker]] = ContextVar("fencepost_context_marker")


def _follow_patch() -> None:
    global _thread
    _thread = forks.repatched(_thread)


forks.after_fork(_follow_patch)


class _TrackedExit:
    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method

    def __get__(self, manager: object, owner: type | None = None) -> Callable[..., Any]:
        if manager is None:
            return self._method
        # Unlike a bound method, a partial stays alive until its call has returned.
        bound = partial(self._method, manager)
        # A lookup such as `stack.callback(lock.__exit__, ...)` belongs to no statement. If the next
        # caller took it for its scope, that caller's lease would end with the other's callback.
        frame = sys._getframe().f_back  # noqa: SLF001
        if frame is not None and frame.f_code.co_code[frame.f_lasti] == _LOAD_SPECIAL:
            _thread.last_exit = weakref.ref(bound)
        return bound


def tracked_exit[F: Callable[..., Any]](method: F) -> F:
    """Decorate ``__exit__`` or ``__aexit__`` so that ``statement_scope()`` works."""
    return cast("F", _TrackedExit(method))


def statement_scope(manager: object) -> Scope:
    """Return the scope of the statement that is entering ``manager``. Call this before any I/O.

    If ``__enter__`` was called directly, as by ``ExitStack``, the scope never ends.
    """
    reference, _thread.last_exit = _thread.last_exit, None
    # The partial must not be stored in a local variable, where a traceback would keep it alive.
    if reference is not None and getattr(reference(), "args", None) == (manager,):
        return reference
    return _unlimited


def begin_job() -> None:
    """Declare the current task a job, whose leases must not last as long as the worker's threads."""
    _job.set(_scope_of(asyncio.current_task()))


@contextlib.contextmanager
def as_own_thread() -> Iterator[None]:
    """Let a sync handler count as a thread that ends with the block."""
    outer = _thread.marker
    _thread.marker = None
    try:
        yield
    finally:
        _thread.marker = outer


def thread_scope() -> Scope:
    """Return a scope that ends with the current thread, or with the job that has borrowed it."""
    if _thread.marker is None:
        _thread.marker = _ThreadMarker()
    return _within_job(weakref.ref(_thread.marker))


def task_scope() -> Scope:
    """Return a scope that ends with the current task."""
    task = asyncio.current_task()
    # gather(), shield() and wait_for() run acquire() in a task of its own, which ends at once. The
    # task that awaits it is unknown, so the event loop stands in for that task.
    frame = task and getattr(task.get_coro(), "cr_frame", None)
    if task is None or (frame and frame.f_globals.get("__package__") == "fencepost.lock"):
        loop = asyncio.get_running_loop()
        return _within_job(lambda: not loop.is_closed())
    return _scope_of(task)


def _within_job(shared: Scope) -> Scope:
    """End the scope of a thread or a loop once the caller's job and the caller have both ended."""
    if (job := _job.get()) is None or not job():
        return shared
    if task := running_loop() and asyncio.current_task():
        caller = _scope_of(task)
    else:  # A pool's thread drops its copy of the context when the call returns.
        _context_marker.set(marker := _context_marker.get(None) or _ThreadMarker())
        caller = weakref.ref(marker)
    return lambda: shared() and (job() or caller())


def _scope_of(task: Any) -> Scope:
    return partial(_is_running, weakref.ref(task))


def _is_running(reference: weakref.ref[asyncio.Task[Any]]) -> bool:
    task = reference()
    return task is not None and not task.done() and not task.get_loop().is_closed()


def is_statement(scope: Scope | None) -> bool:
    """Return whether ``scope`` is that of a ``with`` statement, which refers to its own lease."""
    return type(scope) is weakref.ref


def _unlimited() -> bool:
    return True
