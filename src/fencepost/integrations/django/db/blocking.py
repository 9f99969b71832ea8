"""Ask the database whether another session is waiting for a connection's transaction.

Even a plain read keeps a lock on its table. A migration waits for that lock, and every later query
of the table waits for the migration. The query uses the driver's own cursor, because it reads none
of the application's rows and must not count as one of a loader's queries.
"""

from __future__ import annotations

import contextlib
from typing import Any, Final

from fencepost.wire.tcp import readable

_BLOCKED: Final = (
    "SELECT 1 FROM pg_catalog.pg_locks "
    "WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid)) LIMIT 1"
)
_ACTIVE: Final = 1  # This is libpq's PQTRANS_ACTIVE.
_IDLE_IN_TRANSACTION: Final = 2  # This is libpq's PQTRANS_INTRANS.


def may_block_others(connection: Any, has_snapshot: bool) -> bool:
    """Return whether a session waits for an open transaction, or true if it is not safe to ask.

    Raises:
        django.db.OperationalError: The query lost the connection, and the transaction with it.
    """
    if connection.vendor != "postgresql":
        # On MySQL, a query would silently discard the rows that the application has not fetched.
        return bool(connection.vendor == "mysql")
    driver = connection.connection
    if not _is_ready(driver):
        return True
    try:
        with connection.wrap_database_errors:
            if has_snapshot:
                return _ask(driver)
            _keep_alive(driver)  # The question would take the transaction's snapshot too early.
            return True
    finally:
        _discard_reply(driver)


def _is_ready(driver: Any) -> bool:
    """Return whether a connection would answer a query, and lose nothing by it."""
    status = getattr(getattr(driver, "info", None), "transaction_status", None)
    if status != _IDLE_IN_TRANSACTION:  # It has failed, or it is still sending rows.
        return False
    if getattr(getattr(driver, "pgconn", None), "pipeline_status", 0):  # It would only be queued.
        return False
    lock = getattr(driver, "lock", None)
    if lock is not None and lock.locked():  # psycopg 3 holds it for a whole copy() block.
        return False
    return not readable([driver.fileno()])  # If the server ended it, the next query reads why.


def _keep_alive(driver: Any) -> None:
    with driver.cursor() as cursor:
        cursor.execute("SHOW transaction_isolation")


def _ask(driver: Any) -> bool:
    with driver.cursor() as cursor:
        cursor.execute("SAVEPOINT fencepost_blocking")  # An error must not abort the transaction.
        try:
            cursor.execute(_BLOCKED)
            is_blocking = bool(cursor.fetchall())
        except driver.Error:
            if driver.closed:
                raise
            # Only an error rolls back, because psycopg then drops all prepared statements.
            cursor.execute("ROLLBACK TO SAVEPOINT fencepost_blocking")
            is_blocking = True
        cursor.execute("RELEASE SAVEPOINT fencepost_blocking")
    return is_blocking


def _discard_reply(driver: Any) -> None:
    """Keep psycopg 3 usable after an exception from outside, such as a task's time limit."""
    pgconn = getattr(driver, "pgconn", None)
    with contextlib.suppress(driver.Error):
        while pgconn is not None and pgconn.transaction_status == _ACTIVE:
            if pgconn.is_busy():  # get_result() would block all other threads.
                readable([pgconn.socket], 1.0)
                pgconn.consume_input()
            else:
                pgconn.get_result()
