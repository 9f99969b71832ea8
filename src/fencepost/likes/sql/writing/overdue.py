"""Ends a committed like's single statement, which cannot limit its own wait for a table.

The watchdog closes the connection, but PostgreSQL notices that only after the wait. Until then, the
statement would keep a connection slot and its lock on the item table. Another connection therefore
cancels it. A driver's own cancellation cannot serve: pg8000 has none, and before libpq 17, psycopg
blocks all threads until the server has answered.

That fails if the database has no free connection, or if a listener runs ``SET ROLE``. PostgreSQL then
keeps the old connection until the lock is released.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeVar

from sqlalchemy import Connection, text
from sqlalchemy.exc import DBAPIError

from fencepost._core.sql_limits import Watched, within
from fencepost.errors import OutcomeUnknown
from fencepost.sql import failures
from fencepost.sql.fence import fences
from fencepost.sql.transactions import Work

T = TypeVar("T")
CANCEL_TIME = 1.0
"""The seconds for the cancellation, in addition to the watchdog's grace."""
_CANCEL_ATTEMPTS: Final = (
    10  # A full server needs a moment to free the slot of a closed connection.
)
_QUERY_CANCELED: Final = "57014"
# A pooler hides the id of the server's process, so the statement is found by its text. Another like
# that waits for the same migration can match too, and then continues with a transaction.
_CANCEL: Final = text(
    "SELECT count(pg_cancel_backend(pid)) FROM pg_stat_activity "
    "WHERE datname = current_database() AND usename = session_user "
    "AND wait_event = 'relation' AND query LIKE :statement"
).bindparams(statement=f"%WITH held AS%UPDATE %{fences.name} SET%")


class Abandoned(OutcomeUnknown):
    """The server may still run an overdue statement. Its token and version make that harmless."""


def limited(work: Work[T], deadline: float) -> Work[T]:
    """Make ``work`` raise ``Abandoned`` if the watchdog has to end one of its statements."""

    def run(connection: Connection) -> T:
        with Watched(deadline=deadline) as block:
            try:
                return work(connection)
            except Exception as error:
                if not block.was_overdue:
                    raise
                raise Abandoned(
                    "the database did not answer within commit_wait; a migration may have "
                    "locked a table"
                ) from error

    return run


def was_cancelled(error: Exception) -> bool:
    """Return whether the server has cancelled a statement, as another process's ``cancel`` does."""
    cause = error.__cause__
    return isinstance(cause, DBAPIError) and failures.sqlstate(cause) == _QUERY_CANCELED


async def cancel(run: Callable[[Work[Any]], Awaitable[Any]]) -> None:
    """Try to cancel this role's single statements that are waiting for a table."""
    work = limited(lambda connection: connection.scalar(_CANCEL), time.monotonic() + CANCEL_TIME)
    with within(CANCEL_TIME) as limit:
        for _ in range(_CANCEL_ATTEMPTS):
            with contextlib.suppress(Exception):  # The caller reports the abandoned statement.
                await run(work)
                return
            if limit.is_over:
                return
