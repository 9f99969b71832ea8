"""Removes, converts and inserts rows on PostgreSQL, with one statement each for a whole batch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from sqlalchemy import (
    BindParameter,
    Boolean,
    ClauseElement,
    ColumnClause,
    ColumnElement,
    Connection,
    FunctionElement,
    Table,
    TableClause,
    TextClause,
    and_,
    insert,
    select,
    text,
    type_coerce,
    update,
)
from sqlalchemy.sql import functions, visitors

from fencepost._core import undocumented
from fencepost.likes.sql.batches.postgres import array_literal, unnested
from fencepost.likes.sql.mapping.counts import is_python_default
from fencepost.likes.sql.mapping.effects import qualified_name
from fencepost.likes.sql.mapping.ids import array_element_type, fits_array
from fencepost.likes.sql.mapping.tables import LikeTables

_STATEMENT_EVENTS: Final = (
    "before_execute",
    "after_execute",
    "before_cursor_execute",
    "after_cursor_execute",
)
# The lowest two bits of tgtype stand for FOR EACH ROW and BEFORE.
_HAS_TRIGGERS: Final = text(
    "SELECT EXISTS (SELECT FROM pg_trigger WHERE NOT tgisinternal AND tgtype & 3 <> 3 "
    "AND (tgrelid = to_regclass(:name) "
    "OR tgrelid IN (SELECT inhrelid FROM pg_inherits WHERE inhparent = to_regclass(:name))))"
)


class RowArrays:
    """The three writes of one store. Each takes the values of ``LikeTables.written``.

    Args:
        tables: Tables that ``fit``.
        removal: The statement that removes all likes.
        kept: The keys of the columns that a conversion leaves unchanged.
    """

    def __init__(self, tables: LikeTables, removal: Any, kept: set[str]) -> None:
        self._tables = tables
        kinds = tables.kinds
        types = [*map(array_element_type, (tables.item, tables.like_user))]
        if kinds is not None:
            is_boolean = kinds.stored_type is bool
            types.append(Boolean() if is_boolean else array_element_type(kinds.column))
        if tables.liked_at is not None:
            types.append(tables.liked_at.type)
        given = unnested("given", {f"p_{n}": type_ for n, type_ in enumerate(types)})
        self._names = [f"given_{column.name}" for column in given.c]
        row = dict(zip(tables.written, given.c, strict=True))
        row |= {column: type_coerce(value, column.type) for column, value in tables.values.items()}
        pair = [column == row[column] for column in (tables.like_item, tables.like_user)]
        self._has_kind = [] if kinds is None else [kinds.equals(row[kinds.column])]
        self._removal = removal.where(*pair, *self._has_kind)
        assigned = {column: value for column, value in row.items() if column.key not in kept}
        self._update = update(tables.likes).where(*pair).values(assigned)
        self._conversion: Any = None
        self._insert = (
            insert(tables.likes)
            .from_select([*row], select(*row.values()))
            .execution_options(preserve_rowcount=True)
        )
        self._reads_other_rows = any(_may_vary(each, tables.likes) for each in _sql_values(tables))
        self._has_triggers: bool | None = None

    @staticmethod
    def fit(tables: LikeTables) -> bool:
        """Return whether rows can be written without Python code for each of them."""
        computed = [
            tables.has_python_defaults,
            *map(callable, tables.on_unlike.values()),
            *(is_python_default(column.onupdate) for column in tables.likes.c),
        ]
        return not any(computed) and all(map(fits_array, tables.written))

    def is_noticeable(self, connection: Connection) -> bool:
        """Return whether the application could tell one statement from a statement per row.

        A listener receives the statement. An expression would not see the batch's earlier rows,
        and an AFTER trigger would see its later ones. Triggers are looked up once.
        """
        if self._reads_other_rows:
            return True
        if undocumented.has_application_listeners(connection, *_STATEMENT_EVENTS):
            return True
        if self._has_triggers is None:
            name = qualified_name(connection, self._tables.likes)
            self._has_triggers = bool(connection.scalar(_HAS_TRIGGERS, {"name": name}))
        return self._has_triggers

    def remove(self, connection: Connection, likes: Sequence[Any]) -> int:
        """Remove likes, and return the number of rows."""
        return self._run(connection, self._removal, likes)

    def convert(
        self,
        connection: Connection,
        likes: Sequence[Any],
        blocks_any: ColumnElement[bool],
        blocks_own: ColumnElement[bool] | None = None,
    ) -> int:
        """Turn the rows that hold the likes' keys into those likes, and return their number.

        A row holds the key if it meets ``blocks_any``, or has the like's kind and meets ``blocks_own``.
        """
        if self._conversion is None:
            if blocks_own is not None:
                blocks_any |= and_(blocks_own, *self._has_kind)
            self._conversion = self._update.where(blocks_any)
        return self._run(connection, self._conversion, likes)

    def insert(self, connection: Connection, likes: Sequence[Any]) -> int:
        """Insert likes, and return the number of rows."""
        return self._run(connection, self._insert, likes)

    def _run(self, connection: Connection, statement: Any, rows: Sequence[tuple[Any, ...]]) -> int:
        arrays = dict.fromkeys(self._names, "{}")  # A removal has no times.
        arrays.update(zip(self._names, map(array_literal, zip(*rows, strict=True)), strict=False))
        return connection.execute(statement, arrays).rowcount


def _sql_values(tables: LikeTables) -> list[Any]:
    """Return the options' values and the columns' SQL defaults."""
    defaults = [each for column in tables.likes.c for each in (column.default, column.onupdate)]
    return [
        *tables.values.values(),
        *tables.on_unlike.values(),
        *(getattr(default, "arg", None) for default in defaults),
    ]


def _may_vary(value: Any, likes: Table) -> bool:
    """Return whether a value may depend on the rows that the batch has already written."""
    expression = value.__clause_element__() if hasattr(value, "__clause_element__") else value
    if not isinstance(expression, ClauseElement):
        return False
    for part in visitors.iterate(expression):
        match part:
            case functions.now() | functions.current_timestamp():
                pass
            case FunctionElement() | TextClause() | ColumnClause(is_literal=True):
                return True
            case BindParameter() if part.callable:
                return True
            case TableClause() if part.name == likes.name:
                return True
    return False
