"""Bounds the time for which a frozen process can hold SQL locks.

PostgreSQL, MySQL and MariaDB end one of fencepost's transactions when its client has sent nothing for
``LIMIT`` seconds. The setting ends with the transaction. A stricter setting of the application is kept.

The database cannot distinguish a frozen process from application code that is slow, such as a hook
that calls another service. Such code therefore has an ``Allowance``, which follows its running time.
If it loses its transaction, it runs again with enough time.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Hashable, Iterator
from typing import Final
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Dialect
from sqlalchemy.exc import OperationalError, SQLAlchemyError

from fencepost.sql.types import MYSQL

LIMIT = 10.0
_MAX_GROWTH: Final = 8  # A process that resumes after an hour must not get a limit of hours.
_POSTGRES_SETTING: Final = "'idle_in_transaction_session_timeout'"
_POSTGRES_MS: Final = f"CAST(extract(epoch FROM CAST(current_setting({_POSTGRES_SETTING}) AS interval)) * 1000 AS int)"
MYSQL_RESTORE: Final = "@@session.wait_timeout = @fencepost_idle"
"""The assignment that undoes ``mysql_limit``. MySQL has no settings per transaction."""


class IdleTimeout(OperationalError):
    """The database ended a transaction while application code ran. No change is at fault."""


def postgres_limit(seconds: float) -> str:
    """Return the expression that limits the current transaction's idle time."""
    value = f"least(nullif({_POSTGRES_MS}, 0), {math.ceil(seconds * 1000)})"
    return f"set_config({_POSTGRES_SETTING}, CAST({value} AS text), true)"


def mysql_limit(seconds: float) -> str:
    """Return the assignments that limit the session's idle time until ``MYSQL_RESTORE``."""
    setting = "@@session.wait_timeout"
    value = f"CAST(LEAST({setting}, {math.ceil(seconds)}) AS UNSIGNED)"
    return f"@fencepost_idle = {setting}, {setting} = {value}"


class Allowance:
    """The idle time that one piece of application code needs: twice its recent running time."""

    def __init__(self) -> None:
        self._needed = 0.0

    @property
    def seconds(self) -> float:
        """The limit for the next run."""
        return max(LIMIT, self._needed)

    def record(self, elapsed: float) -> None:
        """Record the duration of a run. Quick runs let the limit fall again."""
        self._needed = max(min(2 * elapsed, _MAX_GROWTH * self.seconds), self._needed * 0.9)


class Run:
    """One run of the application code ``name`` on the engine that has ``dialect``.

    Attributes:
        limit: The seconds for which its transaction may be idle.
    """

    def __init__(self, dialect: Dialect, name: Hashable) -> None:
        self._allowance = _allowances.setdefault(dialect, {}).setdefault(name, Allowance())
        self._started = time.monotonic()
        self.limit = self._allowance.seconds

    def finish(self) -> bool:
        """Record the running time. Return whether the database may have ended the transaction."""
        elapsed = time.monotonic() - self._started
        self._allowance.record(elapsed)
        return elapsed >= 0.9 * self.limit  # The database's timer started a little earlier.


_allowances: Final[WeakKeyDictionary[Dialect, dict[Hashable, Allowance]]] = WeakKeyDictionary()


@contextlib.contextmanager
def application_code(connection: Connection, name: str) -> Iterator[None]:
    """Give a block the time that it needs inside one of fencepost's transactions.

    Raises:
        IdleTimeout: The block has lost the transaction. ``transact`` repeats it.
    """
    if connection.dialect.name == "sqlite":
        yield
        return
    run = Run(connection.dialect, name)
    if run.limit > LIMIT:
        _extend(connection, run.limit)
    try:
        yield
    finally:
        if run.finish() and _is_disconnected(connection):
            cause = TimeoutError(f"{name} sent no statement for {run.limit:.0f} s")
            raise IdleTimeout(None, None, cause, connection_invalidated=True)


def _extend(connection: Connection, seconds: float) -> None:
    if connection.dialect.name in MYSQL:
        value = f"CAST(LEAST(@fencepost_idle, {math.ceil(seconds)}) AS UNSIGNED)"
        connection.exec_driver_sql(f"SET @@session.wait_timeout = {value}")
    else:
        connection.exec_driver_sql(
            f"SELECT set_config({_POSTGRES_SETTING}, '{math.ceil(seconds * 1000)}', true) "
            f"WHERE {_POSTGRES_MS} >= {math.ceil(LIMIT * 1000)}"
        ).close()


def _is_disconnected(connection: Connection) -> bool:
    with contextlib.suppress(SQLAlchemyError):
        connection.exec_driver_sql("SELECT 1").close()
    return connection.invalidated


def limit_transaction(connection: Connection, seconds: float) -> None:
    """Limit the idle time of a transaction that the application has opened and will end."""
    if connection.dialect.name == "postgresql":
        connection.exec_driver_sql(f"SELECT {postgres_limit(seconds)}").close()
    elif connection.dialect.name in MYSQL and not connection.info.get(MYSQL_RESTORE):
        connection.exec_driver_sql(f"SET {mysql_limit(seconds)}")
        connection.info[MYSQL_RESTORE] = True


def restore_session(connection: Connection) -> None:
    """Undo ``limit_transaction`` as its transaction ends."""
    if connection.dialect.name not in MYSQL or connection.closed or connection.invalidated:
        return
    if connection.info.pop(MYSQL_RESTORE, False):
        connection.exec_driver_sql(f"SET {MYSQL_RESTORE}")
