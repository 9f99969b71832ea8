"""Postpone a warning until its caller's cache loads have ended.

A log filter or handler may read the cache, for example to name the signed-in user. Inside a load of
the same key, it would wait for that load forever.
"""

import logging
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import Final

log = logging.getLogger("fencepost")
_outermost: Final[ContextVar[LoadWarnings]] = ContextVar("fencepost_load_warnings")


class LoadWarnings:
    """The block around a load. The outermost one logs the warnings at its end."""

    pending: list[Callable[[], None]] | None = None

    def __enter__(self) -> None:
        if _pending() is None:
            self.pending = []
            _outermost.set(self)

    def __exit__(self, *_: object) -> None:
        warnings = self.pending
        self.pending = None  # Unlike a reset, this also reaches the copies of the context.
        for warning in warnings or ():
            warning()


def warn_after_load(
    message: str, *args: object, logger: logging.Logger = log, exc_info: Exception | None = None
) -> None:
    """Log a warning once the caller is in no load. Mark it as logged first: a filter can re-enter."""
    # The error may lose its traceback in the meantime.
    details = None if exc_info is None else (type(exc_info), exc_info, exc_info.__traceback__)
    warning = partial(logger.warning, message, *args, exc_info=details)
    if (pending := _pending()) is None:
        warning()
    else:
        pending.append(warning)


def _pending() -> list[Callable[[], None]] | None:
    block = _outermost.get(None)
    return None if block is None else block.pending
