"""Finds out whether a user can have several like rows, and which other rows conflict with a like.

A downvote or a soft-deleted like may hold the unique key that a new like needs. The keys are read
from the database, because an application's ``Table`` may omit them.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any, NamedTuple

from sqlalchemy import (
    Column,
    ColumnElement,
    Connection,
    DefaultClause,
    PrimaryKeyConstraint,
    TextClause,
    UniqueConstraint,
    and_,
    case,
    exists,
    false,
    inspect,
    literal_column,
    or_,
    select,
    true,
    type_coerce,
)
from sqlalchemy.exc import NoSuchTableError

log = logging.getLogger("fencepost.likes")


class Keys(NamedTuple):
    """What the unique keys of a like table mean for a store.

    Attributes:
        unique: Whether a key allows only one like per item and user.
        on_pair: Whether a key has only those two columns and covers all rows.
        conflict: The condition that a row of the same item and user holds the key of a new like,
            or None if no row can.
    """

    unique: bool = True
    on_pair: bool = True
    conflict: ColumnElement[bool] | None = None


class UniqueKeys:
    """The unique keys of a like table. ``where`` and ``values`` are those of ``LikeTables``.

    Attributes:
        is_declared: Whether the table's definition alone shows that likes are unique.
        is_deferrable: Whether it declares a deferrable key, which ON CONFLICT cannot use.
    """

    def __init__(
        self,
        item: Column[Any],
        user: Column[Any],
        where: Mapping[Column[Any], Any],
        values: Mapping[Column[Any], Any],
    ) -> None:
        self._table, self._pair = item.table, {item.name, user.name}
        self._where, self._values = where, values
        kinds = PrimaryKeyConstraint | UniqueConstraint
        declared: list[Any] = [key for key in item.table.constraints if isinstance(key, kinds)]
        self.is_deferrable = any(key.deferrable for key in declared)
        declared += [
            index
            for index in item.table.indexes
            if index.unique and _predicate(index.dialect_kwargs) is None
        ]
        fixed = self._pair | {column.name for column, value in where.items() if value is not None}
        self.is_declared = any(
            self._pair <= {column.name for column in key.columns} <= fixed for key in declared
        )
        self._keys = Keys() if self.is_declared and not where else None

    def read(self, connection: Connection) -> Keys:
        """Return what the keys mean. The first call may query the database's catalogue."""
        if self._keys is not None:
            return self._keys
        inspector, table = inspect(connection), self._table
        location = table.name, connection.schema_for_object(table)
        try:
            primary = inspector.get_pk_constraint(*location)["constrained_columns"]
            indexes = inspector.get_indexes(*location, include_auto_indexes=True)
        except NoSuchTableError:
            return Keys()  # The caller's next statement reports it.
        found: list[tuple[set[Any], str | None]] = [(set(primary), None)]
        found += [
            (set(index["column_names"]), _predicate(index.get("dialect_options", {})))
            for index in indexes
            if index["unique"]
        ]
        nulls = {column.name for column, value in self._where.items() if value is None}
        found = [key for key in found if self._pair <= key[0] and not key[0] & nulls]
        conditions = [c for key in found if (c := self._holds_key(*key)) is not None]
        if not found and self._keys is None:
            log.warning(
                "the table %s has no unique key on its item and user, so other code can store a "
                "like twice; such rows count once, and an unlike removes them all",
                table.name,
            )
        conflict = or_(*conditions) if conditions else None
        self._keys = Keys(bool(found), (self._pair, None) in found, conflict)
        return self._keys

    def _holds_key(self, names: set[str], predicate: str | None) -> ColumnElement[bool] | None:
        """Return the condition that a row holds this key of a new like without being a like."""
        if all(column.name in names for column in self._where):
            return None
        conditions: list[Any] = []
        for column in self._table.c:
            if column.name in names - self._pair:
                if (value := self._new_value(column)) is None:
                    return None
                conditions.append(column == value)
        if predicate is not None:
            # A partial index must cover the row both before and after it becomes a like. The CASE
            # gives each value its column's type, and the subquery hides the row's own columns.
            covered: ColumnElement[bool] = literal_column(f"({predicate})")
            after = [
                case((false(), column), else_=type_coerce(value, column.type)).label(column.name)
                for column, value in self._where.items()
            ]
            as_like = select(*after).correlate(self._table).subquery()
            conditions += [covered, exists().select_from(as_like).where(covered)]
        return and_(true(), *conditions)

    def _new_value(self, column: Column[Any]) -> Any:
        """Return the value that every new like has in a column, or None if there is no such value."""
        value = self._values.get(column, getattr(column.default, "arg", None))
        if value is None and isinstance(column.server_default, DefaultClause):
            default = column.server_default.arg
            if isinstance(default, str):
                return literal_column("'" + default.replace("'", "''") + "'")
            return literal_column(default.text) if isinstance(default, TextClause) else default
        return None if callable(value) else value


def _predicate(options: Mapping[str, Any]) -> str | None:
    """Return the WHERE clause of a partial index."""
    clauses = (options.get(f"{name}_where") for name in ("postgresql", "sqlite"))
    return next((getattr(c, "text", str(c)) for c in clauses if c is not None), None)
