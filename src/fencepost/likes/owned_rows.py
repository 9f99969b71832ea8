"""Describes the rows that a store writes, so that two like caches can be found to collide."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple


class OwnedRows(NamedTuple):
    """The rows that a store writes.

    Attributes:
        database: A value that is equal for the stores of one database.
        table: The name of the like table.
        pair: The names of its item and user columns.
        where: The values that make a row a like, by column name.
        keys: The columns of each known unique key, and the condition of a partial one.
    """

    database: object
    table: str
    pair: set[str]
    where: Mapping[str, Any]
    keys: Sequence[tuple[set[str], str | None]]

    def collide(self, other: OwnedRows) -> bool:
        """Return whether a row can belong to both stores, or hold a unique key that both need."""
        if (self.database, self.table, self.pair) != (other.database, other.table, other.pair):
            return False
        shared = self.where.keys() & other.where.keys()
        differing = {name for name in shared if self.where[name] != other.where[name]}
        return not differing or any(
            differing.isdisjoint([*columns, *re.findall(r"\w+", condition or "")])
            for columns, condition in (*self.keys, *other.keys)
        )
