"""Call an application's log handlers from the log thread, so that none depends on another."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
import threading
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
        handler = self._handler
        report = handler.handleError
        thread = threading.get_ident()

        def handle_error(failed: logging.LogRecord) -> None:
            if not (threading.get_ident() == thread and self._retry_on_loop(failed)):
                report(failed)

        # By convention, a handler catches its exceptions and passes them to handleError().
        attributes = vars(handler)
        was_replaced = "handleError" in attributes
        attributes["handleError"] = handle_error
        try:
            handler.handle(record)
        except BaseException:
            with contextlib.suppress(Exception):  # The loop or stderr is closed.
                if not self._retry_on_loop(record):
                    traceback.print_exc()
        finally:
            if was_replaced:
                attributes["handleError"] = report
            else:
                del attributes["handleError"]

    def _retry_on_loop(self, record: logging.LogRecord) -> bool:
        """Pass a record to the loop if the current exception asks for one, and return whether so."""
        error = sys.exception()
        needs_loop = isinstance(error, RuntimeError) and "event loop" in str(error)
        if not needs_loop or self._loop is None or self._loop.is_closed():
            return False
        self._loop.call_soon_threadsafe(self._handler.handle, record)
        return True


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
