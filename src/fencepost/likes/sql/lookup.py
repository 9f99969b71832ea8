"""Look up rows by id."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from sqlalchemy import Column, Connection

from fencepost.likes.store import Id

_VALUES_PER_QUERY: Final = 400  # A pair takes two parameters, and older SQLite allows 999.


def rows_in(connection: Connection, query: Any, column: Any, values: Sequence[Any]) -> list[Any]:
    """Return the rows of ``query`` whose ``column`` is in ``values``, with bounded IN lists."""
    rows: list[Any] = []
    for start in range(0, len(values), _VALUES_PER_QUERY):
        chunk = values[start : start + _VALUES_PER_QUERY]
        rows += connection.execute(query.where(column.in_(chunk))).all()
    return rows


def ids_in(connection: Connection, query: Any, column: Column[Any], ids: Sequence[Id]) -> list[Id]:
    """Return the ids that a one-column query finds among ``ids``."""
    return [row[0] for row in rows_in(connection, query, column, ids)]
