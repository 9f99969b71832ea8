"""Delete delivered rows without waiting for the locks of other transactions.

The lock holder may be a long transaction of the application, or another relay that has stalled
before its commit. A row that cannot be deleted now stays in the table for a later round.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from sqlalchemy import ColumnElement, Connection, and_, delete, func, select, tuple_

from fencepost.jobs.outbox.protocol import Row
from fencepost.jobs.outbox.tables import outbox
from fencepost.sql.dialects import is_mysql

_LOCK_WAIT_MS: Final = 100
"""The wait where locked rows cannot be skipped. It lets a relay pass between short transactions."""


def delete_unlocked(connection: Connection, rows: Sequence[Row]) -> set[int]:
    """Delete the rows that no other transaction has locked, and return their numbers."""
    numbers = [row.number for row in rows]
    # The row number alone is not enough, because a table may reuse numbers after a restore.
    identity = tuple_(outbox.c.number, outbox.c.at_ms, outbox.c.id)
    matches = and_(
        outbox.c.number.in_(numbers),
        identity.in_([(row.number, row.at_ms, row.id) for row in rows]),
    )
    if connection.dialect.name == "sqlite":
        _delete_on_sqlite(connection, matches)
        return set(numbers)
    if is_mysql(connection.dialect):
        return _delete_on_mysql(connection, matches)
    return _delete_on_postgres(connection, matches)


def _delete_on_sqlite(connection: Connection, matches: ColumnElement[bool]) -> None:
    # The statement runs outside the caller's read transaction. With a separate COMMIT, a relay that
    # stalled before it would keep the application from writing to the whole database.
    execute = connection.exec_driver_sql
    busy_timeout = execute("PRAGMA busy_timeout").scalar_one()
    try:
        execute("ROLLBACK")
        execute(f"PRAGMA busy_timeout = {_LOCK_WAIT_MS}").close()
        connection.execute(delete(outbox).where(matches))
    finally:
        if not connection.invalidated:
            execute(f"PRAGMA busy_timeout = {busy_timeout}").close()
            execute("BEGIN")


def _delete_on_postgres(connection: Connection, matches: ColumnElement[bool]) -> set[int]:
    may_lock = connection.scalar(
        select(
            func.has_table_privilege(_table_name(connection), "UPDATE"),
            func.set_config("lock_timeout", f"{_LOCK_WAIT_MS}ms", True),
        )
    )
    if may_lock:  # FOR UPDATE needs this privilege, which nothing else in the outbox does.
        unlocked = select(outbox.c.number).where(matches).with_for_update(skip_locked=True)
        matches = outbox.c.number.in_(unlocked)
    return set(connection.scalars(delete(outbox).where(matches).returning(outbox.c.number)))


def _delete_on_mysql(connection: Connection, matches: ColumnElement[bool]) -> set[int]:
    query, dialect = select(outbox.c.number).where(matches), connection.dialect
    skips_since = (10, 6) if getattr(dialect, "is_mariadb", False) else (8,)
    if (dialect.server_version_info or ()) >= skips_since:
        query = query.with_for_update(skip_locked=True)
    numbers = set(connection.scalars(query))
    if numbers:
        # With IN, the optimizer scans a small table, and waits for every uncommitted row in it.
        listed = " UNION ALL ".join(f"SELECT {number:d} AS number" for number in numbers)
        table = _table_name(connection)
        connection.exec_driver_sql(
            f"DELETE {table} FROM ({listed}) AS listed STRAIGHT_JOIN {table} "
            f"FORCE INDEX (PRIMARY) ON {table}.number = listed.number"
        )
    return numbers


def _table_name(connection: Connection) -> str:
    parts = (connection.schema_for_object(outbox), outbox.name)
    return ".".join(connection.dialect.identifier_preparer.quote(part) for part in parts if part)
