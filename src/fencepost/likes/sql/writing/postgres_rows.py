"""Removes, converts and inserts rows on PostgreSQL, with one statement each for a whole batch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from sqlalchemy import (
    Boolean,
    ColumnElement,
    Connection,
    and_,
    insert,
    select,
    type_coerce,
    update,
)

from fencepost.likes.sql.batches.postgres import array_literal, unnested
from fencepost.likes.sql.mapping.counts import is_python_default
from fencepost.likes.sql.mapping.ids import array_element_type, fits_array
from fencepost.likes.sql.mapping.tables import LikeTables


class RowArrays:
    """The three writes of one store. Each takes the values of ``LikeTables.written``.

    Args:
        tables: Tables that ``fit``.
        removal: The statement that removes all likes.
        kept: The keys of the columns that a conversion leaves unchanged.
    """

    def __init__(self, tables: LikeTables, removal: Any, kept: set[str]) -> None:
        kinds = tables.kinds
        types = [*map(array_element_type, (tables.item, tables.like_user))]
        if kinds is not None:
            is_boolean = kinds.stored_type is bool
            types.append(Boolean() if is_boolean else array_element_type(kinds.column))
        if tables.clock is not None:
            types.append(tables.clock.array_type)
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

    @staticmethod
    def fit(tables: LikeTables) -> bool:
        """Return whether rows can be written without Python code for each of them."""
        computed = [
            tables.has_python_defaults,
            tables.clock is not None and tables.clock.has_own_type,
            *map(callable, tables.on_unlike.values()),
            *(is_python_default(column.onupdate) for column in tables.likes.c),
        ]
        return not any(computed) and all(map(fits_array, tables.identity))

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
