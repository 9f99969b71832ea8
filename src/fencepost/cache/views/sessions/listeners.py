"""The listeners that follow SQLAlchemy's transactions and sessions.

Importing this module adds listeners to all engines and sessions, because a transaction begins
before any cache sees it. A transaction that began before the import has an unknown age, and
may have changed rows. The first loader that queries it asks the database.
None may use a connection's event on the ``Engine`` class. ``sql.connections.events`` gives the reason.

The listeners also run for code that uses no cache, so a changed interface must not make them raise.
Every session then counts as a writer, and so bypasses the cache.
"""

from __future__ import annotations

import functools
import re
from typing import Any, Final
from weakref import ref

from sqlalchemy import Connection, Pool, event
from sqlalchemy.engine import Dialect, ExceptionContext
from sqlalchemy.orm import Session, SessionTransaction

from fencepost._core import undocumented
from fencepost._core.aio import clock
from fencepost._transactions.statements import changed_table, changes_rows, may_lock, may_write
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
from fencepost.sql.connections import driver_calls, events

_MAX_CACHED_STATEMENT: Final = 8192  # Longer ones have lists of values, and rarely recur.
_ROLLBACK: Final = re.compile(r"\s*(/\*.*?\*/\s*)?ROLLBACK\b", re.IGNORECASE)
_QUERY: Final = re.compile(r"\s*(SELECT|WITH)\b", re.IGNORECASE)  # SET TRANSACTION must come first.
_CONDITIONAL: Final = re.compile(r"\b(NOTHING|IGNORE|WHERE)\b", re.IGNORECASE)


def _on_checkout(_driver: object, _record: object, pooled: object) -> None:
    if (load := loading.get()) is not None:
        load.checked_out(pooled)


@fail_safe
def _on_begin(connection: Connection) -> None:
    by_connection[connection] = Transaction()
    if (load := loading.get()) is not None:
        load.began(connection)


@fail_safe
def _on_statement(context: Any, sent: str) -> None:
    connection = context.root_connection
    # A listener may have added a comment that is unique, or that hides where the statement ends.
    statement = getattr(context, "statement", sent)
    transaction = by_connection.get(connection) or transaction_of(connection)
    if (load := loading.get()) is not None:
        if transaction.is_unseen and _QUERY.match(statement):
            _ask_database(connection, transaction)
        load.queried(connection, transaction)
    if transaction.began == NOT_YET:
        transaction.began = clock()
    if transaction.written or len(statement) > _MAX_CACHED_STATEMENT or not _only_reads(statement):
        _note_work(context, transaction, statement)
    if session := transaction.session and transaction.session():
        state = state_of(session)
        if not is_claimed_here(state):
            _claim(session, state)
        if state.rows_read != NOT_YET and not session.identity_map:
            state.rows_read = NOT_YET
        if load is not None:
            load.inspect(session)


def _ask_database(connection: Connection, transaction: Transaction) -> None:
    transaction.is_unseen = False
    if (age := unseen.age_if_read_only(connection)) is not None:
        transaction.began = clock() - age
        transaction.changed = False


@functools.lru_cache(maxsize=256)
def _only_reads(statement: str) -> bool:
    return not (may_write(statement) or may_lock(statement))


def _note_work(context: Any, transaction: Transaction, statement: str) -> None:
    """Record a statement that may write or lock, or that follows a write."""
    connection = context.root_connection
    if saving.get() and is_saving() and may_write(statement):
        _note_save(context, transaction, statement)
    if not transaction.written and may_write(statement):
        transaction.written = True
        transaction.first_write = statement
    if transaction.written or may_lock(statement):
        transaction.holder = ref(connection)
        note_used(connection)
    if transaction.written and _ROLLBACK.match(statement):
        transaction.in_doubt = True
    if (transaction.saved_tables or saving.get()) and changes_rows(statement):
        follow_change(transaction, changed_table(statement))
    if transaction.written and not transaction.changed:
        transaction.changed = changes_rows(statement)


def _note_save(context: Any, transaction: Transaction, statement: str) -> None:
    connection = context.root_connection
    user = session_of(connection) or connection
    for save in saving.get():
        if save.is_active:
            save.written[connection] = user, user.get_transaction()
    if transaction.counts_rows:
        return
    transaction.counts_rows = True
    events.listen_on(connection, "after_cursor_execute", _on_result)
    # A bulk insert has already looked for listeners, so it could skip every row unseen.
    if context.execute_style.name == "INSERTMANYVALUES" and _CONDITIONAL.search(statement):
        transaction.in_doubt = True


@fail_safe
def _on_result(connection: Connection, cursor: Any, statement: str, *_: object) -> None:
    """Notice a save whose statement has changed no row, such as an update with an unknown id."""
    if saving.get() and is_saving() and changes_rows(statement) and cursor.rowcount == 0:
        # SQLite counts the rows of RETURNING only when they are fetched, and the ORM inserts so.
        is_uncounted = connection.dialect.name == "sqlite" and cursor.description is not None
        if not (is_uncounted and statement.startswith("INSERT")):
            transaction_of(connection).in_doubt = True


@fail_safe
def _on_rollback(connection: Connection) -> None:
    if (transaction := by_connection.get(connection)) is not None and transaction.written:
        transaction.undone = True
        undone_at[connection] = clock()


@fail_safe
def _on_error(context: ExceptionContext) -> None:
    # PostgreSQL now answers COMMIT with a rollback, and nothing raises.
    transaction_of(context.connection).in_doubt = True


@fail_safe
def _on_session_begin(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:
        state = state_of(session)
        if not keeps_rows(session, state):
            state.rows_read = NOT_YET
        state.expired = False
        note_used(session)
        _claim(session, state)


@fail_safe
def _on_connect(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    if transaction.parent is None:
        _join(session, connection)


def _claim(session: Session, state: SessionState) -> None:
    claim(state)
    for save in saving.get():
        if save.is_active:
            save.claimed.append(session)


def _join(session: Session, connection: Connection, *, owns_unseen: bool = False) -> None:
    transaction = transaction_of(connection)
    if transaction.is_unseen and not (owns_unseen or transaction.written):
        # This is an outer transaction, as of a test suite. _on_session_end has missed its set-up.
        transaction.changed = False
    transaction.session = ref(session)
    state_of(session).transactions.append(transaction)


@fail_safe
def _on_session_end(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:
        state = state_of(session)
        for ended in state.transactions:
            state.rows_read = min(state.rows_read, ended.began)
            if ended.undone:
                undone_at[session] = clock()
            # Only a transaction that the session had joined goes on. A test suite rolls that one
            # back at its end, and expects the cache to work until then.
            ended.changed = False
        state.transactions = []
        state.expired = session.expire_on_commit


@fail_safe
def _on_attach(session: Session, instance: object) -> None:
    state = state_of(session)
    state.rows_read = UNKNOWN  # Another session read this row.
    state.has_attached = True


@fail_safe
def _adopt_open_sessions() -> None:
    """Follow the sessions that began before the listeners, as that of a process's first request may."""
    for session, connection, commits in undocumented.open_session_connections():
        _join(session, connection, owns_unseen=commits)


# Another thread may call a listener at once, so all of their helpers must exist first.
driver_calls.install_on_all_engines()  # For load_timeout.
events.before_statement(_on_statement)
# In this order: a transaction that begins between the two counts as unseen, and hides no write.
events.before_begin(_on_begin)
events.before_rollback(_on_rollback)
event.listen(Pool, "checkout", _on_checkout)
event.listen(Session, "after_transaction_create", _on_session_begin)
event.listen(Session, "after_begin", _on_connect)
event.listen(Session, "after_transaction_end", _on_session_end)
event.listen(Session, "detached_to_persistent", _on_attach)
event.listen(Dialect, "handle_error", _on_error)
# A listener of the application that raises its own error ends the chain.
undocumented.move_listener_first(Dialect, "handle_error", _on_error)
_adopt_open_sessions()
