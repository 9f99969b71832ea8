"""Ask the database whether another session is waiting for a connection's transaction.

Even a plain read keeps a lock on its table. A migration waits for that lock, and every later query
of the table waits for the migration. The query uses the driver's own cursor, because it reads none
of the application's rows and must not count as one of a loader's queries.
"""

from __future__ import annotations

import contextlib
from typing import Any, Final

_POSTGRES: Final = (
    "SELECT 1 FROM pg_catalog.pg_locks "
    "WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid)) LIMIT 1"
)
# Finding the holder needs a privilege. A user can always see its own sessions, such as the loaders.
_MYSQL: Final = (
    "SELECT 1 FROM information_schema.processlist "
    "WHERE state = 'Waiting for table metadata lock' AND db = DATABASE() LIMIT 1"
)
_IDLE_IN_TRANSACTION: Final = 2  # This is libpq's PQTRANS_INTRANS.


def blocks_others(connection: Any) -> bool:
    """Return whether a session may be waiting for an open transaction, or true if the query fails."""
    driver = connection.connection
    if driver is None or connection.vendor not in ("postgresql", "mysql"):
        return False
    try:
        if connection.vendor == "postgresql":
            return _blocks_on_postgres(driver)
        with contextlib.closing(driver.cursor()) as cursor:
            cursor.execute(_MYSQL)
            return bool(cursor.fetchall())
    except connection.Database.Error:
        return True


def _blocks_on_postgres(driver: Any) -> bool:
    status = getattr(getattr(driver, "info", None), "transaction_status", None)
    if status != _IDLE_IN_TRANSACTION:  # It has failed, or it is still sending rows.
        return True
    with driver.cursor() as cursor:
        cursor.execute("SAVEPOINT fencepost_blocking")  # An error must not abort the transaction.
        try:
            cursor.execute(_POSTGRES)
            return bool(cursor.fetchall())
        finally:
            cursor.execute("ROLLBACK TO SAVEPOINT fencepost_blocking")
            cursor.execute("RELEASE SAVEPOINT fencepost_blocking")
