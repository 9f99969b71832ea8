"""What differs between SQLite and PostgreSQL, and what each error means: all of it stands here.

An error that the server itself reports, before COMMIT or as its answer to COMMIT, undid everything.
A connection that ends during COMMIT says nothing: the row may be there or not.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from sqlalchemy import ColumnElement, Connection, Dialect, Engine, Table, case, func, select
from sqlalchemy.dialects import postgresql, sqlite
from sqlalchemy.exc import DataError, DBAPIError, IntegrityError
from sqlalchemy.pool import Pool, SingletonThreadPool, StaticPool

from fencepost._core.forks import PerProcess
from fencepost.errors import Refused, Unavailable

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

_SERIALIZATION: Final = ("40001", "40P01")  # could not serialize; deadlock: this one was the victim
# Of what a server may say to COMMIT these leave it open whether it was done: the connection broke,
# the server shuts down, and "statement completion unknown".
_OPEN: Final = ("08", "57P", "40003", "XX", "58")
# The disk took no more before the commit was all there; others were reading all the time that it waited.
_NOT_COMMITTED: Final = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_BUSY)
# How long we wait for a row that somebody else has locked: it may be our own caller, who waits for us.
LOCK_WAIT = "5s"
# A trigger of the application's (RAISE), a view's CHECK OPTION: about the row, like integrity and data.
_OF_THE_ROW: Final = ("P0001", "44000")


def known(dialect: Dialect) -> None:
    """Refuse a database whose ways are not known here."""
    if dialect.name not in ("sqlite", "postgresql"):
        raise Refused(f"databases known are SQLite and PostgreSQL, got {dialect.name}")


def insert_into(connection: Connection, table: Table) -> Any:
    """``INSERT`` with ``ON CONFLICT`` in the connection's dialect."""
    known(connection.dialect)
    return (sqlite if connection.dialect.name == "sqlite" else postgresql).insert(table)


class _Engines(PerProcess):
    """Those that we have used. What their pools hold at a fork is the parent's: two that read from one
    connection get each other's rows."""

    __slots__ = ("_of_the_parent", "used")

    def __init__(self) -> None:
        self.used: WeakSet[Engine] = WeakSet()
        self._of_the_parent: list[Pool] = []  # kept, so that nobody closes them here
        super().__init__()

    def _begin(self) -> None:
        for engine in list(self.used):
            if not isinstance(engine.pool, StaticPool | SingletonThreadPool):  # it may be in memory
                self._of_the_parent.append(engine.pool)
                engine.dispose(close=False)


_engines: Final = _Engines()


def leave_alone(engine: Engine | AsyncEngine) -> None:
    """See to it that what we begin and end is ours: a pool of one connection gives it to all at once.

    To be asked before it is taken: who gives it back rolls back whatever is on it.

    Raises:
        Refused: Tasks share it, and their transactions would mix.
        Unavailable: It is in the middle of somebody's transaction.
    """
    _engines.used.add(engine if isinstance(engine, Engine) else engine.sync_engine)
    if engine.dialect.name != "sqlite" or not isinstance(engine.pool, StaticPool):
        return
    only = "this SQLite in memory has one connection for all (StaticPool)"
    if engine.dialect.is_async:
        raise Refused(f"{only}, and transactions of several tasks would mix: take a file")
    driver: Any = engine.pool.connection.dbapi_connection
    if driver is not None and driver.in_transaction:
        raise Unavailable(
            f"{only}, which is in the middle of another transaction; nothing was applied. Commit first, or take a file"
        )


def begin(
    connection: Connection, *, write: bool
) -> tuple[Connection, Callable[[], Any], Callable[[], Any]]:
    """Begin a transaction: one that may write, or one that reads a single snapshot.

    Returns:
        The connection to use, and how to commit and to roll back.
    """
    if connection.dialect.name == "sqlite":
        # The driver's own BEGIN comes late and is deferred: two writers would then meet half-way.
        connection = connection.execution_options(isolation_level="AUTOCOMMIT")
        say = connection.exec_driver_sql
        connection.begin()
        # BEGIN was said by now where the application has SQLAlchemy's recipe for SQLite, a listener, or a driver
        # with ``autocommit=False`` (Python 3.12): that one is never without a transaction, and can't end none.
        begun = connection.connection.driver_connection.in_transaction  # type: ignore[union-attr]
        if begun:
            say("ROLLBACK")
        say("BEGIN IMMEDIATE" if write else "BEGIN")

        def end(word: str) -> None:
            say(word)
            if begun:
                say("BEGIN")

        return connection, partial(end, "COMMIT"), partial(end, "ROLLBACK")
    # A writer reads what is committed *now*: it waits for its fence row, and must then see what
    # those before it did. A reader's statements must all see one moment.
    level = "READ COMMITTED" if write else "REPEATABLE READ"
    connection = connection.execution_options(isolation_level=level)
    if write:
        connection.execute(select(wait_timeout()))
    return connection, connection.commit, connection.rollback


def commits_each(connection: Connection) -> bool:
    """Whether each statement is committed by itself: the application wants it so, and has said no BEGIN."""
    level = connection.get_execution_options().get("isolation_level")
    level = level or getattr(connection.dialect, "_on_connect_isolation_level", None)
    if level != "AUTOCOMMIT":
        return False
    driver: Any = connection.connection.driver_connection
    return connection.dialect.name != "sqlite" or not driver.in_transaction


def wait_timeout() -> ColumnElement[str]:
    """On PostgreSQL: bounds the waits for locks of this transaction, unless the engine does."""
    set_already = func.current_setting("lock_timeout")
    wait = case((set_already == "0", LOCK_WAIT), else_=set_already)
    return func.set_config("lock_timeout", wait, True)


def state_of(error: DBAPIError) -> str:
    """The error's SQLSTATE; '' where there is none. psycopg2 and pg8000 have other names for it."""
    told = error.orig
    state = getattr(told, "sqlstate", None) or getattr(told, "pgcode", None)
    if not state and told is not None and told.args and isinstance(told.args[0], dict):
        state = told.args[0].get("C")
    return state or ""


def undone(error: DBAPIError) -> bool:
    """Whether this answer to COMMIT says for sure that nothing was applied."""
    if isinstance(error, IntegrityError | DataError):
        return True  # a deferred constraint
    if getattr(error.orig, "sqlite_errorcode", 0) in _NOT_COMMITTED:
        return True
    state = state_of(error)
    return bool(state) and not state.startswith(_OPEN)


def passing(error: DBAPIError) -> bool:
    """Whether the same transaction may well succeed at once: it was a victim of somebody else's.

    A connection that was lost before COMMIT counts: a pool hands out connections that died idle.
    """
    return error.connection_invalidated or state_of(error) in _SERIALIZATION


def of_the_driver(error: Exception) -> bool:
    """Whether asyncpg could not connect: only there SQLAlchemy leaves its errors as they are."""
    return isinstance(error, OSError) or type(error).__module__.startswith("asyncpg.")


def of_the_row(error: DBAPIError) -> bool:
    """Whether a row is what the database objects to, so that other rows may pass."""
    if isinstance(error, IntegrityError | DataError) or state_of(error) in _OF_THE_ROW:
        return True
    # A policy's WITH CHECK has the same code as a table that we may not write at all.
    return state_of(error) == "42501" and "row-level security" in str(error.orig)


def refuse_without_tables(error: DBAPIError) -> None:
    """Tell what to do where a table of fencepost's is not there.

    Raises:
        Refused: It is not.
    """
    words = str(error.orig)
    if "fencepost_" in words and ("no such table" in words or state_of(error) == "42P01"):
        raise Refused(
            "this database lacks tables of fencepost's own: call create_tables() once, of the store, gate, guards "
            "or outbox that uses them (a SQLite in memory is another one in each thread: take a file). "
            f"Nothing was applied: {error.orig}"
        ) from error


def check_at_once(connection: Connection) -> None:
    """Let deferred constraints of this transaction object now, and not at COMMIT."""
    if connection.dialect.name == "postgresql":
        connection.exec_driver_sql("SET CONSTRAINTS ALL IMMEDIATE")
