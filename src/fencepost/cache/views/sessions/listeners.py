"""The listeners that follow SQLAlchemy's transactions and sessions.

Importing this module adds listeners to all engines and sessions, because a transaction begins
before any cache sees it. A transaction that began before the import has an unknown age, and
may have changed rows. The first loader that queries it asks the database.

The listeners also run for code that uses no cache, so a changed interface must not make them raise.
Every session then counts as a writer, and so bypasses the cache.
"""

from __future__ import annotations

import functools
import re
from typing import Any, Final
from weakref import ref

from sqlalchemy import Connection, Engine, event
from sqlalchemy.engine import Dialect, ExceptionContext
from sqlalchemy.orm import Session, SessionTransaction

from fencepost._core import undocumented
from fencepost._core.aio import clock
from fencepost.cache.views.sessions import unseen
from fencepost.cache.views.sessions.observers import (
    follow_change,
    is_saving,
    loading,
    saving,
)
from fencepost.cache.views.sessions.state import (
    NOT_YET,
    UNKNOWN,
    SessionState,
    Transaction,
    by_connection,
    claim,
    fail_safe,
    is_claimed_here,
    keeps_rows,
    note_used,
    session_of,
    state_of,
    transaction_of,
    undone_at,
)
from fencepost.cache.views.statements import changed_table, changes_rows, may_lock, may_write
from fencepost.sql.connections import driver_calls

_MAX_CACHED_STATEMENT: Final = 8192  # Longer ones have lists of values, and rarely recur.
_ROLLBACK: Final = re.compile(r"\s*(/\*.*?\*/\s*)?ROLLBACK\b", re.IGNORECASE)
_QUERY: Final = re.compile(r"\s*(SELECT|WITH)\b", re.IGNORECASE)  # SET TRANSACTION must come first.
_cached_may_lock: Final = functools.lru_cache(maxsize=256)(may_lock)


@event.listens_for(Engine, "engine_connect")
def _on_checkout(connection: Connection) -> None:
    if (load := loading.get()) is not None:
        load.opened(connection)


@event.listens_for(Engine, "begin")
@event.listens_for(Engine, "begin_twophase")
@fail_safe
def _on_begin(connection: Connection, *_: object) -> None:
    by_connection[connection] = Transaction()


@event.listens_for(Engine, "before_cursor_execute")
@fail_safe
def _on_statement(connection: Connection, cursor: object, statement: str, *_: object) -> None:
    for save in saving.get():
        if save.is_active and may_write(statement):
            user = session_of(connection) or connection
            save.written[connection] = user, user.get_transaction()
    transaction = by_connection.get(connection) or transaction_of(connection)
    if transaction.is_unseen and loading.get() is not None and _QUERY.match(statement):
        transaction.is_unseen = False
        if (age := unseen.age_if_read_only(connection)) is not None:
            transaction.began = clock() - age
            transaction.changed = False
    transaction.began = min(transaction.began, clock())
    transaction.written = transaction.written or may_write(statement)
    if transaction.written or _may_lock(statement):
        transaction.holder = ref(connection)
        note_used(connection)
    if transaction.written and _ROLLBACK.match(statement):
        transaction.in_doubt = True
    if (transaction.saved_tables or saving.get()) and changes_rows(statement):
        follow_change(transaction, changed_table(statement))
    if transaction.written and not transaction.changed:
        transaction.changed = changes_rows(statement)
    if (load := loading.get()) is not None:
        load.queried(connection, transaction)
    if session := transaction.session and transaction.session():
        state = state_of(session)
        if not is_claimed_here(state):
            _claim(session, state)
        if not session.identity_map:
            state.rows_read = NOT_YET
        if load is not None:
            load.inspect(session)


@event.listens_for(Engine, "after_cursor_execute")
@fail_safe
def _on_result(connection: Connection, cursor: Any, statement: str, *_: object) -> None:
    """Notice a save whose statement has changed no row, such as an update with an unknown id."""
    if saving.get() and is_saving() and changes_rows(statement) and cursor.rowcount == 0:
        # SQLite counts the rows of RETURNING only when they are fetched, and the ORM inserts so.
        is_uncounted = connection.dialect.name == "sqlite" and cursor.description is not None
        if not (is_uncounted and statement.startswith("INSERT")):
            transaction_of(connection).in_doubt = True


driver_calls.install_on_all_engines()  # For load_timeout.


@event.listens_for(Engine, "rollback")
@fail_safe
def _on_rollback(connection: Connection) -> None:
    if (transaction := by_connection.get(connection)) is not None and transaction.written:
        transaction.undone, undone_at[connection] = True, clock()


@event.listens_for(Dialect, "handle_error")
@fail_safe
def _on_error(context: ExceptionContext) -> None:
    # PostgreSQL now answers COMMIT with a rollback, and nothing raises.
    transaction_of(context.connection).in_doubt = True


# A listener of the application that raises its own error ends the chain.
undocumented.move_listener_first(Dialect, "handle_error", _on_error)


@event.listens_for(Session, "after_transaction_create")
@fail_safe
def _on_session_begin(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:
        state = state_of(session)
        if not keeps_rows(session):
            state.rows_read = NOT_YET
        state.expired = False
        note_used(session)
        _claim(session, state)


@event.listens_for(Session, "after_begin")
@fail_safe
def _on_connect(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    if transaction.parent is None:
        _join(session, connection)


def _claim(session: Session, state: SessionState) -> None:
    claim(state)
    for save in saving.get():
        if save.is_active:
            save.claimed.append(session)


def _join(session: Session, connection: Connection) -> None:
    transaction = transaction_of(connection)
    transaction.session = ref(session)
    state_of(session).transactions.append(transaction)


@event.listens_for(Session, "after_transaction_end")
@fail_safe
def _on_session_end(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:
        state = state_of(session)
        state.rows_read = min([state.rows_read, *(ended.began for ended in state.transactions)])
        if any(ended.undone for ended in state.transactions):
            undone_at[session] = clock()
        # Only a transaction that the session had joined goes on. A test suite rolls that one back
        # at its end, and expects the cache to work until then.
        for ended in state.transactions:
            ended.changed = False
        state.transactions, state.expired = [], session.expire_on_commit


@event.listens_for(Session, "detached_to_persistent")
@fail_safe
def _on_attach(session: Session, instance: object) -> None:
    state = state_of(session)
    state.rows_read = UNKNOWN  # Another session read this row.
    state.has_attached = True


@fail_safe
def _adopt_open_sessions() -> None:
    """Follow the sessions that began before the listeners, as that of a process's first request may."""
    for session, connection in undocumented.open_session_connections():
        _join(session, connection)


_adopt_open_sessions()


def _may_lock(statement: str) -> bool:
    is_short = len(statement) <= _MAX_CACHED_STATEMENT
    return _cached_may_lock(statement) if is_short else may_lock(statement)
