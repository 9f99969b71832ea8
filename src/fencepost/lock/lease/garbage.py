"""Run the garbage collector for a lease whose holder may have been abandoned.

When a visitor leaves a streamed response, Starlette drops its generator in a reference cycle. Only
a full collection closes it and releases its lock, and a quiet process may never run one.
"""

from __future__ import annotations

import gc
import time
from inspect import CO_ASYNC_GENERATOR, CO_GENERATOR
from types import FrameType
from typing import Final

from fencepost._core.aio import clock
from fencepost._core.background import BackgroundThread

_GENERATOR: Final = CO_GENERATOR | CO_ASYNC_GENERATOR
_CPU_SHARE: Final = 0.01
_not_before = 0.0


def is_stream(frame: FrameType | None) -> bool:
    """Return whether the code that called fencepost is a generator, other than a context manager."""
    while frame is not None:
        if frame.f_code.co_flags & _GENERATOR:
            caller = frame.f_back
            if caller is None or caller.f_globals.get("__name__") != "contextlib":
                return True
        elif not frame.f_globals.get("__name__", "").startswith(("fencepost.", "contextlib")):
            return False
        frame = frame.f_back
    return False


def collect_if_due() -> None:
    """Start a collection, unless the last one was too recent or the application has disabled them."""
    if gc.isenabled() and clock() >= _not_before:
        _thread.start()


def _collect() -> None:
    global _not_before
    started = time.thread_time()
    gc.collect()
    _not_before = clock() + (time.thread_time() - started) / _CPU_SHARE


# Closing a generator runs the application's code, which must not delay any renewal.
_thread: Final = BackgroundThread("fencepost-lease-collector", _collect)
