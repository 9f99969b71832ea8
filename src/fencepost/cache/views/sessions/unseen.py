"""Ask the database about a transaction that began before fencepost's listeners were added."""

from __future__ import annotations

import contextlib
import math
from typing import Final

from sqlalchemy import Connection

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
