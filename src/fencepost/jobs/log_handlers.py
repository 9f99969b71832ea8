"""Call an application's log handlers from the log thread, so that none depends on another."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import traceback
from collections.abc import Iterator
from typing import Any


class _Guard:
    """Stands in for a handler, and contains its exceptions."""

    def __init__(self, handler: logging.Handler, loop: asyncio.AbstractEventLoop | None) -> None:
        self.level = handler.level
        self._handler = handler
        self._loop = loop

    def handle(self, record: logging.LogRecord) -> None:
        try:
            self._handler.handle(record)
        except BaseException as error:
            with contextlib.suppress(Exception):  # The loop or stderr is closed.
                needs_loop = isinstance(error, RuntimeError) and "event loop" in str(error)
                if needs_loop and self._loop is not None and not self._loop.is_closed():
                    self._loop.call_soon_threadsafe(self._handler.handle, record)
                else:
                    traceback.print_exc()


def handle_separately(
    logger: logging.Logger, record: logging.LogRecord, loop: asyncio.AbstractEventLoop | None
) -> None:
    """Like ``logger.handle``, but continue after a handler that raises.

    A handler that fails for lack of an event loop is called again on ``loop``.
    """
    # Error trackers such as Sentry patch the methods of Logger, so a copy of the logger does the work.
    copy: Any = object.__new__(type(logger))
    vars(copy).update(vars(logger))
    copy.handlers = [_Guard(handler, loop) for handler in _handlers_of(logger)]
    copy.propagate = False
    copy.handle(record)


def retire_busy_handlers(logger: logging.Logger) -> None:
    """Disable the handlers that hang, because ``logging`` waits for their locks at exit."""
    for handler in _handlers_of(logger):
        if handler.lock is None:
            continue
        if handler.lock.acquire(blocking=False):
            handler.lock.release()
        else:
            handler.setLevel(logging.CRITICAL + 1)
            handler.createLock()


def _handlers_of(logger: logging.Logger) -> Iterator[logging.Handler]:
    yield from logger.handlers
    if logger.propagate and logger.parent is not None:
        yield from _handlers_of(logger.parent)
