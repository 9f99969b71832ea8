"""Run a function in a transaction, and distinguish "not applied" from "outcome unknown".

The function takes a plain ``Connection``, so sync and async engines share it. It must have no side
effects outside the transaction, because it is called again after a deadlock or a lost connection.
"""

import asyncio
import contextlib
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection, Engine
from sqlalchemy.exc import DBAPIError
from sqlalchemy.exc import TimeoutError as PoolTimeout
lazy from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from fencepost._core.backoff import Backoff, jitter
from fencepost._core.sql_limits import Watched
from fencepost._libraries import drivers
from fencepost._libraries.sqlalchemy import undocumented
from fencepost.errors import OutcomeUnknown, Unavailable
from fencepost.sql import dialects, failures
from fencepost.sql.connections import engines

type Work[T] = Callable[[Connection], T]
type _Run[T] = Callable[[Connection, Work[T]], T]
type _AsyncWork[T] = Callable[[AsyncConnection], Awaitable[T]]
_STATEMENT_EVENTS: Final = ("before_execute", "before_cursor_execute")
_TRIES: Final = 4
_CANCEL_GRACE: Final = 1.0  # Seconds in which a cancelled SQLite transaction may end by itself.
_BACKOFF: Final = Backoff(0.01, 0.2)


def transact[T](engine: Engine, work: Work[T], *, write: bool) -> T:
    """Run ``work`` in one transaction.

    Args:
        engine: The engine to take a connection from.
        work: Called with the connection, and again after a retryable failure.
        write: If true, take SQLite's write lock first, or use READ COMMITTED on other databases.
            If false, read a single snapshot.

    Raises:
        Unavailable: Nothing was applied. The database is unreachable, locked or read-only, or it
            cancelled the transaction.
        Refused: Nothing was applied, because ``create_tables`` has not been called.
        DBAPIError: Nothing was applied, because the database rejected a row.
        OutcomeUnknown: The reply to COMMIT was lost.
    """
    return _repeat(engine, lambda db: _run_transaction(db, work, write))


async def transact_async[T](engine: AsyncEngine, work: Work[T], *, write: bool) -> T:
    """Run ``work`` in one transaction on an async engine, with the errors of ``transact``."""
    return await _run_async(engine, partial(_run_transaction, write=write), work)


def read_committed[T](engine: Engine, work: Work[T]) -> T:
    """Run ``work``, whose queries need no common snapshot, with the errors of a ``transact`` that reads.

    This saves the statements that begin, limit and end a transaction. On MySQL, the driver's implicit
    transaction lasts until the pool takes the connection back, as for a query of the application.
    """
    return _repeat(engine, lambda db: _run_queries(db, work))


async def read_committed_async[T](engine: AsyncEngine, work: Work[T]) -> T:
    """Do what ``read_committed`` does on an async engine."""
    return await _run_async(engine, _run_queries, work)


@contextlib.contextmanager
def reading(engine: Engine) -> Iterator[Connection]:
    """Open a read transaction for a block. It is not repeated, and its errors are the driver's."""
    with Watched(), engine.connect() as connection:
        transaction = dialects.begin(connection, write=False)
        try:
            yield transaction.connection
        finally:
            dialects.try_rollback(transaction.rollback)


def _repeat[T](engine: Engine, attempt: Work[T], *, autocommits: bool = False) -> T:
    """Call ``attempt`` with a connection, until it succeeds or its error is final."""
    tries = _Attempts()
    while True:
        engines.prepare(engine)
        try:
            with Watched(), _connect(engine) as connection:
                tries.sent = autocommits
                return attempt(connection)
        except (DBAPIError, PoolTimeout) as error:
            time.sleep(tries.retry_delay(error))


async def _repeat_async[T](
    engine: AsyncEngine, attempt: _AsyncWork[T], *, autocommits: bool = False
) -> T:
    tries = _Attempts()
    while True:
        engines.prepare(engine)
        try:
            with Watched():
                async with _connected(engine) as connection:
                    tries.sent = autocommits
                    return await attempt(connection)
        except (DBAPIError, PoolTimeout) as error:
            await asyncio.sleep(tries.retry_delay(error))


async def _run_async[T](engine: AsyncEngine, run: _Run[T], work: Work[T]) -> T:
    if engine.dialect.name == "sqlite":
        return await _repeat_async(engine, lambda db: _run_on_sqlite(db, run, work))
    return await _repeat_async(engine, lambda db: db.run_sync(run, work))


async def _run_on_sqlite[T](connection: AsyncConnection, run: _Run[T], work: Work[T]) -> T:
    """Run a transaction that a cancellation rolls back after its statements, not during one.

    SQLAlchemy closes the connection of an interrupted statement. Before version 2.1.10, it leaves the
    cursor open, so SQLite keeps the connection's locks until the garbage collector frees that.
    """
    cancelled = False

    def unless_cancelled(plain: Connection) -> T:
        if not cancelled:
            result = work(plain)
        if cancelled:
            raise asyncio.CancelledError
        return result

    task = asyncio.create_task(connection.run_sync(run, unless_cancelled))
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        cancelled = True
        try:
            await asyncio.wait([task], timeout=_CANCEL_GRACE)
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        raise


def _connect(engine: Engine) -> Connection:
    """Connect, and turn the socket errors of pg8000's TLS handshake into ``Unavailable``."""
    try:
        return engine.connect()
    except (ConnectionError, TimeoutError, ssl.SSLEOFError, ssl.SSLZeroReturnError) as error:
        raise _unreachable(error) from error


def _unreachable(error: Exception) -> Unavailable:
    return Unavailable(f"the database is unreachable, so nothing was sent: {error}")


@contextlib.asynccontextmanager
async def _connected(engine: AsyncEngine) -> AsyncIterator[AsyncConnection]:
    """Connect, and turn the driver errors that SQLAlchemy does not wrap into ``Unavailable``."""
    async with contextlib.AsyncExitStack() as stack:
        try:
            connection = await stack.enter_async_context(engine.connect())
        except Exception as error:
            if failures.is_unwrapped_connect_error(error):
                raise _unreachable(error) from error
            raise
        yield connection


def autocommit[T](engine: Engine, work: Work[T]) -> T:
    """Run ``work``, which sends one idempotent statement, without a separate COMMIT.

    The statement is repeated after a deadlock or a lost connection.

    Raises:
        Unavailable: Nothing was applied.
        OutcomeUnknown: The statement was sent, but its reply was lost.
    """
    return _repeat(engine, lambda db: _run_autocommit(db, work), autocommits=True)


async def autocommit_async[T](engine: AsyncEngine, work: Work[T]) -> T:
    """Run one idempotent statement on an async engine, with the errors of ``autocommit``."""
    return await _repeat_async(
        engine, lambda db: db.run_sync(_run_autocommit, work), autocommits=True
    )


@contextlib.contextmanager
def discarding_if_read_only(connection: Connection) -> Iterator[None]:
    """Replace the pool's connections if the block finds that its server is read-only.

    Connections to the former primary survive a switchover, and they pass ``pool_pre_ping``.
    """
    try:
        yield
    except DBAPIError as error:
        if failures.is_read_only(error) and not connection.invalidated:
            undocumented.invalidate_pool(connection, error)  # Those in use finish their work.
        raise


def _run_queries[T](connection: Connection, work: Work[T]) -> T:
    if connection.dialect.name == "postgresql":
        # Such a listener may choose the tenant with a setting that lasts for one transaction.
        if undocumented.has_application_listeners(connection, *_STATEMENT_EVENTS):
            return in_bare_transaction(connection, work)
        return _run_autocommit(connection, work)
    if dialects.has_plain_reads(connection):
        return work(connection)
    return _run_transaction(connection, work, write=False)


def _run_autocommit[T](connection: Connection, work: Work[T]) -> T:
    if _needs_transaction(connection):
        return in_bare_transaction(connection, work)
    if connection.dialect.driver == "pg8000":
        return _run_on_pg8000(connection, work)
    return work(connection.execution_options(isolation_level="AUTOCOMMIT"))


def _run_on_pg8000[T](connection: Connection, work: Work[T]) -> T:
    """Run one statement in a transaction, at the session's isolation level as autocommit would.

    pg8000 sends a statement in three parts. Outside a transaction, a migration between them would
    hang the connection, and a pooler could mix them with those of another client.
    """
    driver: Any = connection.connection.driver_connection
    was_autocommit = driver.autocommit
    try:
        driver.autocommit = False
        result = work(connection)
        if drivers.pg8000_in_transaction(driver):
            connection.exec_driver_sql("COMMIT")  # The driver's commit() takes three round trips.
    except BaseException:
        dialects.try_rollback(connection.rollback)
        raise
    finally:
        driver.autocommit = was_autocommit
    return result


def in_bare_transaction[T](connection: Connection, work: Work[T]) -> T:
    """Run ``work`` between BEGIN and COMMIT, without the statement that limits its waits."""
    transaction = dialects.begin_postgres(connection, "READ COMMITTED")
    try:
        result = work(connection)
    except BaseException:
        dialects.try_rollback(transaction.rollback)
        raise
    transaction.commit()
    return result


def _needs_transaction(connection: Connection) -> bool:
    """Return whether even a single statement must be sent between BEGIN and COMMIT."""
    if connection.dialect.name != "postgresql":
        return False
    # A listener may choose the tenant, the role or the schema with SET LOCAL.
    if undocumented.has_application_listeners(connection, "begin"):
        return True
    # Its pre-ping leaves a transaction open, whose snapshot may be older than the statement.
    if connection.dialect.driver == "pg8000":
        return drivers.pg8000_in_transaction(connection.connection.driver_connection)
    if connection.dialect.driver != "asyncpg":
        return False
    # asyncpg sends a statement and its parameters separately. Outside a transaction, PgBouncer in
    # transaction mode could route them to different server connections. An application that keeps
    # prepared statements has no such pooler.
    keeps_statements = drivers.keeps_prepared_statements(connection.connection)
    return not keeps_statements or undocumented.has_application_listeners(
        connection, *_STATEMENT_EVENTS
    )


class _Attempts:
    """Counts attempts, and remembers whether any may have been applied.

    Attributes:
        sent: Whether the current attempt has begun to send a statement that commits by itself.
    """

    def __init__(self) -> None:
        self.sent = False
        self._unknown = False
        self._count = 0

    def retry_delay(self, error: DBAPIError | PoolTimeout) -> float:
        """Return the seconds to wait before the next attempt, or raise if there is none."""
        self._count += 1
        if self.sent and isinstance(error, DBAPIError):
            # Only an error reply from the server proves that nothing was applied.
            self._unknown = self._unknown or not failures.is_not_committed(error)
        self.sent = False
        if isinstance(error, DBAPIError):
            if self._count < _TRIES and failures.is_retryable(error):
                return _BACKOFF.delay(self._count, jitter())
            if failures.is_row_error(error):
                raise error
            failures.raise_if_table_missing(error)
        if self._unknown:
            cause = getattr(error, "orig", None) or error
            raise OutcomeUnknown(
                f"the reply was lost, so it was applied once or not at all: {cause}"
            ) from error
        raise not_applied(error) from error


def _run_transaction[T](connection: Connection, work: Work[T], write: bool) -> T:
    connection, commit, rollback = dialects.begin(connection, write=write)
    try:
        with discarding_if_read_only(connection):
            result = work(connection)
    except BaseException:
        dialects.try_rollback(rollback)
        raise
    try:
        commit()
    except DBAPIError as error:
        if failures.is_not_committed(error):
            # SQLite leaves the transaction open after a failed COMMIT.
            dialects.try_rollback(rollback)
            raise
        raise OutcomeUnknown(
            f"the reply to COMMIT was lost, so it was applied once or not at all: {error.orig}"
        ) from error
    return result


def not_applied(error: Exception) -> Unavailable:
    """Return the exception for a transaction that ``error`` has rolled back."""
    advice = error.detail if isinstance(error, DBAPIError) else []
    reason = "\n".join([failures.message(error), *advice])
    return Unavailable(f"the database transaction failed, and nothing was applied: {reason}")
