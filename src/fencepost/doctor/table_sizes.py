"""Estimate the size of fencepost's tables from the database's statistics."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from sqlalchemy import Connection, Table, func, literal_column, select, text
from sqlalchemy.exc import DBAPIError

from fencepost.doctor.findings import Finding, size_note
from fencepost.doctor.waits import is_interrupted, wait_for_table
from fencepost.sql import dialects

_MAX_COUNTED: Final = 10_000  # The statistics of a small table are often missing or far off.
_POSTGRES: Final = text(
    "SELECT reltuples, pg_total_relation_size(oid) FROM pg_class WHERE oid = to_regclass(:name)"
)
_MYSQL: Final = text(
    "SELECT table_rows, data_length + index_length FROM information_schema.tables "
    "WHERE table_schema = DATABASE() AND table_name = :name"
)


def estimate_table(
    connection: Connection, table: Table, features: tuple[str, ...]
) -> Iterator[Finding]:
    """Yield a note if the table has rows. An error can abort the caller's transaction."""
    try:
        wait_for_table(connection, table)
    except DBAPIError as error:
        if is_interrupted(error):
            raise
        return  # Other checks report a missing table or privilege.
    try:
        rows, size = _estimate(connection, table)
    except DBAPIError as error:
        if error.connection_invalidated:
            raise
        return  # A size must not fail the check.
    if rows:
        yield size_note(table.name, rows, "row", size, features)


def _estimate(connection: Connection, table: Table) -> tuple[int, int | None]:
    count = select(func.count())
    if connection.dialect.name == "sqlite":  # It keeps no statistics.
        return connection.execute(count.select_from(table)).scalar_one(), None
    first_rows = select(literal_column("1")).select_from(table).limit(_MAX_COUNTED).subquery()
    rows = connection.execute(count.select_from(first_rows)).scalar_one()
    query = _MYSQL if dialects.is_mysql(connection.dialect) else _POSTGRES
    estimate, size = connection.execute(query, {"name": table.name}).first() or (0, None)
    if rows == _MAX_COUNTED:
        rows = max(rows, int(estimate or 0))
    return rows, int(size) if size else None
