"""Limits the wait for a new database connection.

A driver does not expose its socket until it has connected, and few drivers limit the whole handshake.
The attempt therefore runs in a thread or a task that the caller can leave behind.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import contextvars
import math
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from sqlalchemy.util import greenlet_spawn

from fencepost._core import uwsgi
from fencepost._core.aio import new_task
from fencepost.sql import watchdog

TIMEOUT = 25
"""The seconds for connecting. A suspended database needs some of them to resume."""
_POLL: Final = 0.1


def apply_timeout(driver: str, arguments: Sequence[Any], parameters: dict[str, Any]) -> float:
    """Return the time for an attempt. It is infinite if the driver's ``parameters`` now limit it."""
    if "connect_timeout" in parameters or "timeout" in parameters:
        return math.inf
    if not driver.startswith("psycopg"):
        return TIMEOUT
    # libpq's own timeout applies per host, so it goes on to the next one. A service file may set it.
    given = " ".join(map(str, (*arguments, *parameters)))
    in_environment = "PGCONNECT_TIMEOUT" in os.environ or "PGSERVICE" in os.environ
    if not (in_environment or "connect_timeout" in given or "service" in given):
        parameters["connect_timeout"] = TIMEOUT
    return math.inf


def connect(open_connection: Callable[[], Any], timeout: float, error: type[Exception]) -> Any:
    """Return a sync driver's connection. Raise ``error`` after ``timeout`` or the caller's limit."""
    attempt: concurrent.futures.Future[Any] = concurrent.futures.Future()
    context = contextvars.copy_context()

    def run() -> None:
        try:
            attempt.set_result(context.run(open_connection))
        except BaseException as failure:
            attempt.set_exception(failure)

    if not _start_thread(run):
        return open_connection()
    try:
        with watchdog.Wait(None) as wait:
            for seconds in _polls(wait, timeout, error):
                if concurrent.futures.wait([attempt], seconds).done:
                    break
    except BaseException:
        attempt.add_done_callback(_close)
        raise
    return attempt.result()


async def connect_async(
    open_connection: Callable[[], Any], timeout: float, error: type[Exception]
) -> Any:
    """Return SQLAlchemy's adapter for an async driver's connection, with the limits of ``connect``."""
    attempt = new_task(greenlet_spawn(open_connection))
    try:
        with watchdog.Wait(None, task=asyncio.current_task()) as wait:
            for seconds in _polls(wait, timeout, error):
                await asyncio.wait([attempt], timeout=seconds)
                if attempt.done():
                    break
    except (Exception, asyncio.CancelledError):
        attempt.cancel()
        await asyncio.wait([attempt])
        if not attempt.cancelled():
            await greenlet_spawn(_close, attempt)
        raise
    return attempt.result()


def _start_thread(run: Callable[[], None]) -> bool:
    if uwsgi.is_loading():
        return False
    try:
        threading.Thread(target=run, name="fencepost-sql-connect", daemon=True).start()
    except RuntimeError:
        return False
    return True


def _polls(wait: watchdog.Wait, timeout: float, error: type[Exception]) -> Iterator[float]:
    """Yield times to wait, and then raise. A blocked loop or a frozen process uses up only one."""
    waited = 0.0
    while waited < timeout:
        yield _POLL
        waited += _POLL
        limit = wait.expired_limit()
        # A brief attempt follows a cut, because a gateway may have dropped only that connection.
        if limit and waited >= (watchdog.GRACE / 2 if limit.has_cut else watchdog.CONNECT_GRACE):
            limit.has_cut = True
            break
    raise error(f"the database has not responded to a new connection for {waited:.1f} s")


def _close(attempt: concurrent.futures.Future[Any] | asyncio.Task[Any]) -> None:
    with contextlib.suppress(Exception):
        attempt.result().close()
