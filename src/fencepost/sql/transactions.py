"""Transactions whose failures are told apart: nothing applied, or unknown.

One function a transaction, over a plain ``Connection``; a sync engine calls it, an async engine
runs the same function through ``run_sync``. It may be called again, so it keeps nothing: the victim
of a deadlock, and whoever was given a connection that had died idle, is tried anew at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING, Final, TypeVar

from sqlalchemy import (
    Connection,
    Engine,
    MetaData,
    delete,
    false,
    inspect,
    literal_column,
    select,
)
from sqlalchemy.exc import DBAPIError, InvalidRequestError
from sqlalchemy.exc import TimeoutError as PoolTimeout

from fencepost._core.backoff import Backoff
from fencepost.errors import OutcomeUnknown, Refused, Unavailable
from fencepost.sql import dialects, engines, failures

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

T = TypeVar("T")
Work = Callable[[Connection], T]
_TRIES: Final = 4
_AGAIN: Final = Backoff(0.01, 0.2)


def create_tables(engine: Engine, tables: MetaData) -> None:
    """Create tables where they are missing, also beside other processes that start at the same moment.

    Raises:
        Refused: One is there as an older version made it, and holds rows.
    """
    engines.prepare(engine)
    with engine.connect() as connection:
        _create(connection, tables)


async def create_tables_async(engine: AsyncEngine, tables: MetaData) -> None:
    """The same on an async engine."""
    engines.prepare(engine)
    async with engine.connect() as connection:
        await connection.run_sync(_create, tables)


def _create(connection: Connection, tables: MetaData) -> None:
    # Who finds a table missing may meet another one who makes it: then there is one less to make.
    for left in reversed(range(len(tables.tables) + 1)):
        try:
            with connection.begin():
                _drop_outgrown(connection, tables)
                tables.create_all(connection)
            return
        except DBAPIError:
            if not left:
                raise


def _drop_outgrown(connection: Connection, tables: MetaData) -> None:
    """A table of fencepost's own that an older version made with fewer columns, and that is empty."""
    known = inspect(connection)
    for table in tables.tables.values():
        if not (table.name.startswith("fencepost_") and known.has_table(table.name)):
            continue
        if {*table.columns.keys()} <= {column["name"] for column in known.get_columns(table.name)}:
            continue
        # First the lock: what an older process commits between the look and the end would be gone.
        if connection.dialect.name == "postgresql":
            connection.exec_driver_sql(f"LOCK TABLE {table.name} IN ACCESS EXCLUSIVE MODE")
        else:
            connection.execute(delete(table).where(false()))
        if connection.scalar(select(select(literal_column("1")).select_from(table).exists())):
            raise Refused(
                f"{table.name} is of an older version of fencepost and not empty: let that one finish first. "
                "Nothing was changed"
            )
        table.drop(connection)


def transact(engine: Engine, work: Work[T], *, write: bool) -> T:
    """Run ``work`` in one transaction.

    Args:
        engine: Where.
        work: Called with the connection; once more where its transaction was undone in passing.
        write: Takes the write lock first (SQLite), reads what is committed (PostgreSQL); else one
            consistent snapshot is read.

    Raises:
        Unavailable: Nothing was applied: the database can't be reached, is locked, cancelled it,
            undid it time and again, or does not let us do it.
        Refused: Nothing was applied: ``create_tables`` was never called.
        DBAPIError: Nothing was applied: it objects to a row.
        OutcomeUnknown: COMMIT was sent and its reply was lost.
    """
    tries = 0
    while True:
        engines.prepare(engine)
        try:
            with engine.connect() as connection:
                return _within(connection, work, write)
        except (DBAPIError, PoolTimeout) as error:
            tries += 1
            time.sleep(_pause(error, tries))


async def transact_async(engine: AsyncEngine, work: Work[T], *, write: bool) -> T:
    """The same on an async engine."""
    tries = 0
    while True:
        engines.prepare(engine)
        try:
            async with _connected(engine) as connection:
                return await connection.run_sync(_within, work, write)
        except (DBAPIError, PoolTimeout) as error:
            tries += 1
            await asyncio.sleep(_pause(error, tries))


@contextlib.asynccontextmanager
async def _connected(engine: AsyncEngine) -> AsyncIterator[AsyncConnection]:
    """Its connection; what SQLAlchemy lets through of a driver that can't connect is ``Unavailable``."""
    async with contextlib.AsyncExitStack() as stack:
        try:
            connection = await stack.enter_async_context(engine.connect())
        except Exception as error:
            if failures.is_unwrapped_connect_error(error):
                raise Unavailable(
                    f"the database can't be reached, nothing was sent: {error}"
                ) from error
            raise
        yield connection


def autocommit(engine: Engine, work: Work[T]) -> T:
    """Run ``work``, one statement that commits by itself and may be sent twice.

    Args:
        engine: Where.
        work: Called with the connection; once more where its statement was undone in passing, or
            its connection broke.

    Raises:
        Unavailable: Nothing was applied.
        OutcomeUnknown: It was sent, and its last reply was lost.
    """
    tries = _Tries()
    while True:
        engines.prepare(engine)
        try:
            with engine.connect() as connection:
                tries.sent = True
                return _alone(connection, work)
        except (DBAPIError, PoolTimeout) as error:
            time.sleep(tries.pause(error))


async def autocommit_async(engine: AsyncEngine, work: Work[T]) -> T:
    """The same on an async engine."""
    tries = _Tries()
    while True:
        engines.prepare(engine)
        try:
            async with _connected(engine) as connection:
                tries.sent = True
                return await connection.run_sync(_alone, work)
        except (DBAPIError, PoolTimeout) as error:
            await asyncio.sleep(tries.pause(error))


def _alone(connection: Connection, work: Work[T]) -> T:
    if connection.dialect.driver != "asyncpg":
        return work(connection.execution_options(isolation_level="AUTOCOMMIT"))
    # It sends a statement and its values apart. Outside a transaction a PgBouncer that pools those may
    # give the two to different servers.
    done = work(connection.execution_options(isolation_level="READ COMMITTED"))
    connection.commit()
    return done


class _Tries:
    """How often one statement was tried, and whether it may have been applied without a word."""

    def __init__(self) -> None:
        self.sent = False
        self._unknown = False
        self._count = 0

    def pause(self, error: DBAPIError | PoolTimeout) -> float:
        """Seconds until the next try; the error, if there is none."""
        self._count += 1
        if self.sent and isinstance(error, DBAPIError):
            # Who was told by the server knows; who was cut off does not.
            self._unknown = self._unknown or not failures.is_not_committed(error)
        self.sent = False
        try:
            return _pause(error, self._count)
        except Unavailable:
            if self._unknown:
                cause = getattr(error, "orig", None) or error
                raise OutcomeUnknown(
                    f"the reply was lost: it was applied once or not at all: {cause}"
                ) from error
            raise


def _within(connection: Connection, work: Work[T], write: bool) -> T:
    connection, commit, rollback = dialects.begin(connection, write=write)
    try:
        result = work(connection)
    except BaseException:
        _undo(rollback)
        raise
    try:
        commit()
    except DBAPIError as error:
        if failures.is_not_committed(error):
            _undo(rollback)  # SQLite keeps what it could not commit, for another try
            raise
        raise OutcomeUnknown(
            f"the reply to COMMIT was lost: it was applied once or not at all: {error.orig}"
        ) from error
    return result


def _undo(rollback: Callable[[], object]) -> None:
    # The error before it is the one to tell; who was cancelled in the middle of a statement has no
    # connection any more, which is refused in SQLAlchemy's own way.
    with contextlib.suppress(DBAPIError, InvalidRequestError):
        rollback()


def _pause(error: DBAPIError | PoolTimeout, tries: int) -> float:
    """Seconds until the next try of a transaction that was undone; the error, if there is none."""
    if isinstance(error, DBAPIError):
        if tries < _TRIES and failures.is_retryable(error):
            return _AGAIN.delay(tries, random.random())
        if failures.is_row_error(error):
            raise error
        failures.raise_if_table_missing(error)
    cause = getattr(error, "orig", None) or error
    raise Unavailable(f"the database did not do it, nothing was applied there: {cause}") from error
