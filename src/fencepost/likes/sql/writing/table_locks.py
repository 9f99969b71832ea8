"""Asks PostgreSQL whether a migration holds, or waits for, a table that a flush writes."""

from __future__ import annotations

from typing import Final

from sqlalchemy import Connection, text
from sqlalchemy.exc import DBAPIError

from fencepost.likes.sql.mapping.tables import LikeTables
from fencepost.likes.sql.schema import poisoned, versions
from fencepost.sql import failures
from fencepost.sql.fence import fences

# The names have no schema, because a listener may choose one. A namesake costs only a transaction.
_IS_LOCKED: Final = text(
    "SELECT EXISTS (SELECT FROM pg_locks JOIN pg_class ON pg_class.oid = relation "
    "WHERE locktype = 'relation' "
    "AND mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock') "
    "AND database = (SELECT oid FROM pg_database WHERE datname = current_database()) "
    "AND relname = ANY (CAST(:names AS text[])))"
)


class TableLocks:
    """The locks that block writes to the tables of one store."""

    def __init__(self, tables: LikeTables) -> None:
        written = (tables.items, tables.likes, fences, versions, poisoned)
        self._names = [str(table.name) for table in written]
        self.are_visible = True

    def may_block(self, connection: Connection) -> bool:
        """Return whether a write could have to wait for a table. This query never waits for one."""
        try:
            return bool(connection.scalar(_IS_LOCKED, {"names": self._names}))
        except DBAPIError as error:
            if not failures.is_denied(error):
                raise
            self.are_visible = False
            return True
