"""The listeners that show a loader's statements to its observer, and date the rows of sessions.

Importing this module adds listeners to all engines and sessions, because a transaction begins before
any cache sees it. One that began before ``fencepost._transactions`` followed it has an unknown age, and
may have changed rows. The first loader that queries it asks the database.
None may use a connection's event on the ``Engine`` class. ``_libraries.sqlalchemy.events`` gives the reason.

The listeners also run for code that uses no cache, so a changed interface must not make them raise.
Every session then counts as a writer, and so bypasses the cache.
"""

import contextlib
import math
import re
from typing import Any, Final

from sqlalchemy import Connection, Pool, event
from sqlalchemy.orm import Session, SessionTransaction

from fencepost._core.aio import clock
from fencepost._libraries.sqlalchemy import events
from fencepost._transactions import sqlalchemy as transactions
from fencepost._transactions.base import NOT_YET, UNKNOWN, State
from fencepost._transactions.sqlalchemy import OfConnection
from fencepost.cache.views.sessions import observers
from fencepost.sql.connections import connecting

_QUERY: Final = re.compile(r"\s*(SELECT|WITH)\b", re.IGNORECASE)  # SET TRANSACTION must come first.


def _on_checkout(_driver: object, _record: object, pooled: object) -> None:
    if (load := observers.loading.get()) is not None:
        load.checked_out(pooled)


def _on_begin(connection: Connection) -> None:
    if (load := observers.loading.get()) is not None:
        observers.fail_safe(load.began)(connection)


def _on_statement(context: Any, sent: str) -> None:
    if (load := observers.loading.get()) is not None:
        _observe(load, context, sent)


@observers.fail_safe
def _observe(load: observers.LoadObserver, context: Any, sent: str) -> None:
    connection = context.root_connection
    if (transaction := transactions.of_connection(connection)) is None:
        return
    if transaction.predates_listeners and _QUERY.match(getattr(context, "statement", sent)):
        _ask_database(connection, transaction)
    load.queried(connection, transaction)
    for session in transaction.sessions:
        load.inspect(session)


def _ask_database(connection: Connection, transaction: OfConnection) -> None:
    transaction.predates_listeners = False
    if (age := age_if_read_only(connection)) is not None:
        transaction.began = clock() - age
        transaction.changed = False


@observers.fail_safe
def _on_session_begin(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:
        state = observers.state_of(session)
        if session.identity_map and observers.keeps_rows(session, state):
            transactions.of_session(session).before_statement = _forget_dropped_rows
        else:
            state.rows_read = NOT_YET
        state.expired = False


@observers.fail_safe
def _forget_dropped_rows(session: Session) -> None:
    if not session.identity_map:
        observers.state_of(session).rows_read = NOT_YET


@observers.fail_safe
def _on_session_end(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None and (own := transactions.current(session)):
        state = observers.state_of(session)
        state.expired = session.expire_on_commit
        for ended in own.connections:
            state.rows_read = min(state.rows_read, ended.began)
            if ended.last_write and ended.state is State.ROLLED_BACK:
                transactions.undone_at[session] = clock()
            # A test suite expects the cache to work until it rolls its transaction back.
            if ended.main_joined is own and not ended.is_real:
                ended.changed = False


@observers.fail_safe
def _on_attach(session: Session, instance: object) -> None:
    state = observers.state_of(session)
    state.rows_read = UNKNOWN  # Another session read this row.
    state.has_attached = True
    if own := transactions.current(session):
        own.before_statement = _forget_dropped_rows


# Another thread may call a listener at once, so all of their helpers must exist first.
connecting.install_on_all_engines()  # For load_timeout.
events.before_statement(_on_statement)
events.before_begin(_on_begin)
event.listen(Pool, "checkout", _on_checkout)
event.listen(Session, "after_transaction_create", _on_session_begin)
# It needs the record of the transaction, which the listener of fencepost._transactions removes.
events.after_session_end(_on_session_end, first=True)
event.listen(Session, "detached_to_persistent", _on_attach)


# -- Ask the database about a transaction that began before fencepost's listeners were added.

_POSTGRESQL_AGE: Final = (
    "SELECT extract(epoch FROM clock_timestamp() - now()) WHERE txid_current_if_assigned() IS NULL"
)
# These count the statements of the whole connection. Those of a transaction need a privilege.
_MYSQL_WRITES: Final = (
    "SHOW SESSION STATUS WHERE Value <> '0' AND "
    "Variable_name REGEXP '^Com_(insert|update|delete|replace|load|call)'"
)


def age_if_read_only(connection: Connection) -> float | None:
    """Return the seconds since a transaction's snapshot, or None if it may have written.

    Only PostgreSQL reports that age. It is ``math.inf`` on MySQL. SQLite's driver knows whether
    it has written, so ``autocommits()`` answers there.
    Call this while the connection executes a statement, because an async driver needs its greenlet.
    """
    dialect = connection.dialect
    with contextlib.suppress(Exception):  # The caller's own statement reports a failure.
        if dialect.name in ("mysql", "mariadb"):
            return None if _rows(connection, _MYSQL_WRITES) else math.inf
        if dialect.name == "postgresql" and (dialect.server_version_info or ()) >= (10,):
            rows = _rows(connection, _POSTGRESQL_AGE)
            return float(rows[0][0]) if rows else None
    return None


def _rows(connection: Connection, statement: str) -> list[tuple[float, ...]]:
    """Use the driver's cursor, so that the application's listeners see no new statement."""
    with contextlib.closing(connection.connection.cursor()) as cursor:
        cursor.execute(statement)
        return [tuple(row) for row in cursor.fetchall()]
