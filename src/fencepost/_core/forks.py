"""Reset per-process state in a forked child.

A child inherits its parent's memory and sockets but none of its other threads. It must therefore
replace locks, which may be held forever, and must not use the parent's connections.
"""

from __future__ import annotations

import inspect
import itertools
import os
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Final

from fencepost.observe import log

_Callback = Callable[[], object]
_callbacks: Final[dict[int, _Callback]] = {}
_ids: Final = itertools.count()
_pid = os.getpid()


def pid() -> int:
    """Return the id of the current process without a system call."""
    return _pid


def after_fork(callback: _Callback) -> None:
    """Call ``callback`` in every forked child, in order of registration.

    A bound method is referenced weakly, so registering it does not keep its object alive.
    """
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


class PerProcess(ABC):
    """Base class for objects whose locks and threads are recreated in a forked child."""

    __slots__ = ("__weakref__",)

    def __init__(self) -> None:
        self._init_process_state()
        after_fork(self._init_process_state)

    @abstractmethod
    def _init_process_state(self) -> None:
        """Create the per-process state. Runs on construction and in each forked child."""


def _run_callbacks() -> None:
    global _pid
    _pid = os.getpid()
    for callback in _callbacks.copy().values():
        try:
            callback()
        except Exception:  # The remaining objects must still be reset.
            log.exception("could not reset state after a fork")


os.register_at_fork(after_in_child=_run_callbacks)
