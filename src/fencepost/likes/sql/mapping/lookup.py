"""Look up rows by exact id.

Redis compares ids byte by byte, so SQL must do the same or the two would disagree. MySQL's default
collations ignore case, accents and trailing spaces. On MySQL, these helpers use the collation's index
to find candidates and then keep only the exact matches.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from sqlalchemy import (
    BINARY,
    ClauseElement,
    Column,
    ColumnElement,
    Connection,
    Dialect,
    String,
    Text,
    and_,
    bindparam,
    cast,
    literal,
)
from sqlalchemy.dialects import postgresql
from sqlalchemy.exc import DBAPIError

from fencepost._core.iterables import batches
from fencepost.likes.sql.mapping.ids import holds_uuids, on_postgresql
from fencepost.likes.store import Id
from fencepost.sql import dialects, failures

_VALUES_PER_QUERY: Final = 400  # A pair takes two parameters, and older SQLite allows 999.


def equals(connection: Connection, column: Column[Any], value: Id) -> ColumnElement[bool]:
    """Return the condition that ``column`` holds exactly ``value``."""
    if not _is_collated(connection.dialect, column, type(value)):
        return column == value
    return and_(column == value, _utf8_bytes(column) == _utf8_bytes(literal(value, column.type)))


def equals_parameter(
    dialect: Dialect, column: Column[Any], name: str, kind: type[Any]
) -> ColumnElement[bool]:
    """Return the condition of ``equals`` for a named parameter, whose ids have the type ``kind``."""
    given = bindparam(name, type_=column.type)
    if not _is_collated(dialect, column, kind):
        return column == given
    return and_(column == given, _utf8_bytes(column) == _utf8_bytes(given))


def has_value(dialect: Dialect, column: Column[Any], value: Any) -> ColumnElement[bool]:
    """Return the condition that a column of any type holds exactly a value of ``where``."""
    equal: ColumnElement[bool] = column == value
    stored = on_postgresql(column)
    is_expression = isinstance(value, ClauseElement) or hasattr(value, "__clause_element__")
    if value is None or is_expression or not isinstance(stored, String):
        return equal
    given = literal(value, column.type)
    if dialects.is_mysql(dialect):
        return and_(equal, _utf8_bytes(column) == _utf8_bytes(given))
    if dialect.name == "sqlite":
        return and_(equal, column.collate("binary") == given)
    # PostgreSQL compares exactly by default, and a second condition would spoil its estimates.
    if stored.collation or isinstance(stored, postgresql.CITEXT):
        return and_(equal, cast(column, Text()).collate("C") == cast(given, Text()))
    return equal


def as_bytes(dialect: Dialect, text: ColumnElement[Any]) -> ColumnElement[Any]:
    """Return an expression under which only identical strings are equal, whatever their collation."""
    if dialects.is_mysql(dialect):
        return _utf8_bytes(text)
    return cast(text, Text()).collate("binary" if dialect.name == "sqlite" else "C")


def rows_in(
    connection: Connection, query: Any, column: Any, values: Sequence[Any], *, exact: bool = True
) -> list[Any]:
    """Return the rows of ``query`` whose ``column`` is in ``values``, with bounded IN lists.

    ``column`` must be the query's first column. If it is a tuple of columns or ``exact`` is false, the
    caller must compare the returned ids itself.
    """
    rows: list[Any] = []
    for chunk in batches(values, _VALUES_PER_QUERY):
        found = _select_in(connection, query, column, chunk)
        if exact and _is_collated(connection.dialect, column, type(chunk[0])):
            wanted = set(chunk)
            found = [row for row in found if row[0] in wanted]
        rows += found
    return rows


def ids_in(connection: Connection, query: Any, column: Column[Any], ids: Sequence[Id]) -> list[Id]:
    """Return the ids that a one-column query finds among ``ids``."""
    return [row[0] for row in rows_in(connection, query, column, ids)]


def _select_in(connection: Connection, query: Any, column: Any, values: Sequence[Any]) -> list[Any]:
    try:
        return list(connection.execute(query.where(column.in_(values))).all())
    except DBAPIError as error:
        if not failures.is_charset_mismatch(error):
            raise
    # An id that the column's character set cannot store has no row. It must not fail the others.
    middle = len(values) // 2
    halves = (values[:middle], values[middle:]) if middle else ()
    return [row for half in halves for row in _select_in(connection, query, column, half)]


def _is_collated(dialect: Dialect, column: Column[Any], kind: type[Any]) -> bool:
    return issubclass(kind, str) and dialects.is_mysql(dialect) and not holds_uuids(column)


def _utf8_bytes(text: ColumnElement[Any]) -> ColumnElement[bytes]:
    from sqlalchemy.dialects import mysql  # The engine has already imported its dialect.

    return cast(cast(text, mysql.CHAR(charset="utf8mb4")), BINARY)
