"""Bound the time for which the checks of a database wait, so that ``doctor`` always ends."""

import contextvars
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent import futures
from functools import partial
from typing import Final

from sqlalchemy import Connection, Table, literal_column, select
from sqlalchemy.exc import DBAPIError

from fencepost._core.threads import settle
from fencepost.sql import dialects, failures

LOCK_WAIT: Final = 5.0  # Seconds.
_MIN_WAIT: Final = 1.0  # MySQL counts whole seconds, and for PostgreSQL 0 means no limit.
_MAX_WAIT: Final = 86_400.0  # The databases reject very large limits.
_SILENCE: Final = 25.0  # Seconds beyond the wait for a lock. They allow for a slow connect.
_PAUSE: Final = 0.1


class Locked(Exception):
    """A step could not use its tables in time."""


class Waits:
    """Runs the steps of one database's checks with a time limit.

    Attributes:
        seconds: How long a step waits for a lock.
        is_monitor: Whether ``--max-late`` has set that time.
        tables: The tables of the latest step.
    """

    def __init__(self, max_late: float | None) -> None:
        self.seconds = LOCK_WAIT if max_late is None else min(max(max_late, _MIN_WAIT), _MAX_WAIT)
        self.is_monitor = max_late is not None
        self.tables: Sequence[str] = ()
        self._started = time.monotonic()

    @property
    def elapsed(self) -> float:
        """Seconds since the latest step began."""
        return time.monotonic() - self._started

    def step[T](
        self, connection: Connection, tables: Sequence[str], read: Callable[[], Iterable[T]]
    ) -> list[T]:
        """Call ``read`` in its own transaction, so that no migration waits for an earlier step.

        The limit stays on a connection to MySQL, which must therefore not be reused.

        Raises:
            Locked: ``read`` has timed out for ``seconds``.
        """
        self._begin(tables)
        connection.rollback()
        while True:
            try:
                _limit_lock_waits(connection, max(self.seconds - self.elapsed, _PAUSE))
                return list(read())
            except DBAPIError as error:
                if not _can_wait(connection, error):
                    raise
                if self.elapsed >= self.seconds:
                    raise Locked from error
            finally:
                connection.rollback()
            time.sleep(_PAUSE)  # The role's statement timeout or a deadlock ended the wait early.

    def shared_step[T](
        self, connection: Connection, tables: Sequence[str], read: Callable[[], Iterable[T]]
    ) -> list[T]:
        """Call ``read`` in the open transaction, and as a ``step`` only if it has to wait.

        Each new transaction queues again at a busy pooler, and a site can have hundreds of tables.
        """
        self._begin(tables)
        try:
            if not connection.in_transaction():
                _limit_lock_waits(connection, _PAUSE)
            return list(read())
        except DBAPIError as error:
            if not _can_wait(connection, error):
                raise
        return self.step(connection, tables, read)

    def _begin(self, tables: Sequence[str]) -> None:
        self.tables = tables
        self._started = time.monotonic()

    def watch(self, check: Callable[[], object], connect_timeout: float = 0) -> bool:
        """Call ``check`` in a thread, and return False if one of its steps gets no answer.

        No setting of the database ends a wait for a frozen server, or in the queue of a pooler.
        """
        self._begin(())
        done: futures.Future[object] = futures.Future()
        run = partial(settle, done, check)
        context = contextvars.copy_context()
        threading.Thread(target=run, name="fencepost-doctor", daemon=True, context=context).start()
        while not futures.wait([done], _PAUSE).done:
            if self.elapsed > self.seconds + max(_SILENCE, connect_timeout):
                return False
        done.result()
        return True


def is_interrupted(error: DBAPIError) -> bool:
    """Return whether a timeout, a deadlock or a lost connection ended the statement."""
    return failures.is_timed_out(error) or failures.is_retryable(error)


def wait_for_table(connection: Connection, table: Table) -> None:
    """Take a table's read lock, so that a later timeout of this transaction means a slow query."""
    connection.execute(select(literal_column("1")).select_from(table).limit(0))


def _can_wait(connection: Connection, error: DBAPIError) -> bool:
    """Return whether to try again. SQLite has waited already, and its lock covers every table."""
    is_usable = connection.dialect.name != "sqlite" and not error.connection_invalidated
    return is_usable and is_interrupted(error)


def _limit_lock_waits(connection: Connection, seconds: float) -> None:
    if connection.dialect.name != "sqlite":
        dialects.limit_lock_waits(connection, seconds, mysql_tables=True)
