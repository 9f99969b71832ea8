"""Write like counts without changing the item's other columns by accident."""

from __future__ import annotations

import functools
import logging
from collections.abc import Mapping
from typing import Any, Final

from sqlalchemy import (
    BigInteger,
    Column,
    ColumnElement,
    Connection,
    MetaData,
    Table,
    bindparam,
    case,
    func,
    text,
    update,
)

from fencepost.likes.sql.effects import NoEffect
from fencepost.sql import dialects

log = logging.getLogger("fencepost.likes")

_MYSQL_ON_UPDATE: Final = text(
    "SELECT column_name FROM information_schema.columns "
    "WHERE table_schema = COALESCE(:schema, DATABASE()) AND table_name = :table "
    "AND LOWER(extra) LIKE '%on update%'"
)


def count_after(count: ColumnElement[Any], delta: ColumnElement[Any]) -> ColumnElement[Any]:
    """Return the expression for a count plus ``delta``, which stops at zero.

    A count that has drifted below its rows would otherwise violate a CHECK or UNSIGNED column. The
    comparison does not compute the sum, because MySQL rejects a negative unsigned intermediate.
    """
    current = func.coalesce(count, 0)
    return case((current < -delta, 0), else_=current + delta)


def is_python_default(default: Any) -> bool:
    """Return whether SQLAlchemy computes this default in Python for each row."""
    return default is not None and not (default.is_clause_element or default.is_sequence)


class Counts:
    """The count column of one store.

    Attributes:
        item: The id column for a flush's statements.
        count: The count column for a flush's statements. If on-update columns are preserved, both
            belong to a definition of the table that has no other columns.
    """

    def __init__(self, item: Column[Any], count: Column[Any], preserve: bool | None) -> None:
        self._preserve = preserve
        self._must_warn = preserve is None
        self._server_columns: list[str] | None = None
        self.item, self.count = _narrow_table(item, count).c if preserve else (item, count)
        others = (column for column in self.item.table.c if column is not self.count)
        self.has_python_onupdate = any(is_python_default(column.onupdate) for column in others)

    def warn_about_onupdate(self) -> None:
        """Log once if a like changes other columns and the application has not chosen that."""
        columns = self.item.table.c
        self._warn([c.name for c in columns if c.onupdate is not None and c is not self.count])

    def add(self, connection: Connection, deltas: Mapping[Any, int]) -> None:
        """Add a number to the count of each item."""
        if connection.dialect.supports_sane_multi_rowcount:
            self._write(connection, deltas, replace=False)
            return
        for item, delta in deltas.items():  # The driver counts rows only for a single execution.
            self._write(connection, {item: delta}, replace=False)

    def correct(self, connection: Connection, counts: Mapping[Any, int]) -> None:
        """Set the count of each item. On-update columns always keep their values."""
        self._server_columns = None
        self._write(connection, counts, replace=True)

    def server_columns(self, connection: Connection) -> list[str]:
        """Return the columns with MySQL's ``ON UPDATE``, which a table's definition may omit."""
        names = self._server_columns
        if names is None and dialects.is_mysql(connection.dialect):
            table = self.item.table
            location = {"schema": connection.schema_for_object(table), "table": table.name}
            names = self._server_columns = list(connection.scalars(_MYSQL_ON_UPDATE, location))
            self._warn(names)
        return names or []

    def _write(self, connection: Connection, numbers: Mapping[Any, int], *, replace: bool) -> None:
        item, count, names = self.item, self.count, self.server_columns(connection)
        kept: list[Column[Any]] = []
        if replace or (self._preserve and names):
            item, count, *kept = _narrow_table(item, count, *names).c
        number = bindparam("p_number", type_=BigInteger())
        # MySQL skips ON UPDATE for a column that the statement assigns.
        values: dict[Any, Any] = {column: column for column in kept}
        values[count] = number if replace else count_after(count, number)
        try:
            result = connection.execute(
                update(item.table).where(item == bindparam("p_item")).values(values),
                [{"p_item": key, "p_number": value} for key, value in numbers.items()],
            )
        except Exception:
            self._server_columns = None  # A migration may have dropped one of them.
            raise
        # MySQL cannot skip a row silently, and it does not always count one that stays the same.
        if (
            not replace
            and not dialects.is_mysql(connection.dialect)
            and result.rowcount < len(numbers)
        ):
            raise NoEffect(item.table)

    def _warn(self, names: list[str]) -> None:
        if names and self._must_warn:
            self._must_warn = False
            log.warning(
                "each like also overwrites %s in the table %s; give the store "
                "preserve_onupdate=True to prevent that, or False to allow it",
                ", ".join(names),
                self.item.table.name,
            )


@functools.lru_cache(maxsize=256)  # SQLAlchemy caches compiled statements by table object.
def _narrow_table(item: Column[Any], count: Column[Any], *others: str) -> Table:
    """Define the item table again with only these columns, so that it has no ``onupdate``."""
    columns = [Column(column.name, column.type, key=column.key) for column in (item, count)]
    columns += [Column(name) for name in others]
    return Table(item.table.name, MetaData(), *columns, schema=item.table.schema)
