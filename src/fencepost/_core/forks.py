"""Reset per-process state in a forked child.

A child inherits its parent's memory and sockets but none of its other threads. It must therefore
replace locks, which may be held forever, and must not use the parent's connections.

``os.fork()`` runs the reset at once. A server such as uWSGI forks from C, without Python's hooks. Code
therefore calls ``notice()`` at the start of an operation, and again before it takes a connection.
"""

import contextlib
import inspect
import itertools
import os
import queue
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Final, NoReturn, Self

from fencepost import _lazy
from fencepost._core import platforms, uwsgi
from fencepost.errors import Refused
from fencepost.observe import log

_Callback = Callable[[], object]
_callbacks: Final[dict[int, _Callback]] = {}
_ids: Final = itertools.count()
_pid = os.getpid()
_resetting_pid = _pid
_postponed: Final[dict[_Callback, None]] = {}
_reset_locks: Final[dict[int, threading.RLock]] = {}  # By pid, so that a child never inherits one.
_thread_local = threading.local


def notice() -> None:
    """Reset the inherited state if this process was forked without Python's hooks."""
    if (current := os.getpid()) == _pid:
        if _postponed and not uwsgi.is_loading():
            _run_postponed()
        return
    # Other threads wait here until the reset is complete. A callback's own call returns at once.
    with _reset_locks.setdefault(current, threading.RLock()):
        if current != _resetting_pid:
            _run_callbacks()


def after_fork(callback: _Callback) -> None:
    """Call ``callback`` in every forked child, in order of registration.

    A bound method is referenced weakly, so registering it does not keep its object alive.
    """
    notice()  # A later reset would take what this process creates for its parent's.
    key = next(_ids)
    if not inspect.ismethod(callback):
        _callbacks[key] = callback
        return
    # weakref.WeakMethod prints an error if the object and its class die together at exit.
    unregister, function = _callbacks.pop, callback.__func__
    reference = weakref.ref(callback.__self__, lambda _: unregister(key, None))

    def call_if_alive() -> None:
        if (instance := reference()) is not None:
            function(instance)

    _callbacks[key] = call_if_alive


def postpone(start: _Callback) -> None:
    """Call ``start`` if this process, uWSGI's loader, uses fencepost again after the import."""
    _postponed[start] = None


def _run_postponed() -> None:
    with contextlib.suppress(KeyError):  # Another thread may take the last one.
        while True:
            start, _ = _postponed.popitem()
            with contextlib.suppress(RuntimeError):  # No thread is available.
                start()


class PerProcess(ABC):
    """Base class for objects whose locks and threads are recreated in a forked child."""

    __slots__ = ("__weakref__",)

    def __init__(self) -> None:
        self._init_process_state()
        after_fork(self._init_process_state)

    @abstractmethod
    def _init_process_state(self) -> None:
        """Create the per-process state. Runs on construction and in each forked child."""


class Unpicklable(Refused, TypeError):
    """Also a ``TypeError``, which callers of pickle expect."""


class ProcessBound:
    """An object with connections or threads, which pickle must not take to another process."""

    def __reduce__(self) -> NoReturn:
        raise Unpicklable(
            f"a {type(self).__name__} object cannot be pickled or passed to another process, because "
            "its connections and threads belong to this one; create it at module level, and import "
            "it in the other process"
        )

    def __copy__(self) -> Self:
        return shallow_copy(self)


def shallow_copy[T](original: T) -> T:
    """Copy an object without its ``__reduce__``, which ``copy.copy`` would call."""
    clone = object.__new__(type(original))
    vars(clone).update(vars(original))
    return clone


def _run_callbacks() -> None:
    global _pid, _resetting_pid
    _resetting_pid = os.getpid()
    try:
        for callback in _callbacks.copy().values():
            try:
                callback()
            except Exception:  # The remaining objects must still be reset.
                log.exception("could not reset state after a fork")
    except BaseException:
        _resetting_pid = _pid  # A signal has interrupted the reset, so the next call repeats it.
        raise
    _pid = _resetting_pid
    _reset_locks.clear()


def patched_late() -> bool:
    """Return whether gevent or eventlet patched threads after our locks and sockets were created."""
    return threading.local is not _thread_local


def adopt_patch() -> None:
    """After a late patch, recreate all per-process state from the patched classes.

    Call this between operations. With ``--preload``, gunicorn patches each worker after the fork.
    """
    global _thread_local
    if threading.local is not _thread_local:
        _thread_local = threading.local
        _run_callbacks()


def simple_queue() -> queue.SimpleQueue[Any]:
    """Return a ``SimpleQueue``, or a ``Queue`` for greenlets.

    An unpatched ``SimpleQueue`` blocks all greenlets. eventlet's replacement raises if a call that
    does not block has a timeout.
    """
    is_native = threading.local.__module__ == "_thread"
    return queue.SimpleQueue() if is_native else queue.Queue()  # type: ignore[return-value]


def repatched[T](local: T) -> T:
    """Return a thread-local object, or an empty replacement if its class predates a patch."""
    replacement: Any = local
    if not isinstance(local, threading.local):
        defaults = {name: value for name, value in vars(type(local)).items() if name[0] != "_"}
        replacement = type(type(local).__name__, (threading.local,), defaults)()
    return replacement  # type: ignore[no-any-return]


after_fork(_postponed.clear)
# The latest hook runs first. The wait must precede logging's hook, whose lock an import may need.
platforms.register_at_fork(before=_lazy.wait_for_imports, after_in_child=_run_callbacks)
