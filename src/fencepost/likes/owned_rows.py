"""Describes the rows that a store writes, so that two like caches can be found to collide."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple


class OwnedRows(NamedTuple):
    """The rows that a store writes.

    Attributes:
        engine: The store's engine.
        location: A value that is equal for engines that reach the same rows, or None if that is unknown.
        table: The name of the like table.
        items: The name of the item table, if its ids can be unique across tables, as UUIDs are.
        pair: The names of its item and user columns.
        where: The values that make a row a like, by column name.
        keys: The columns of each known unique key, and the condition of a partial one.
    """

    engine: object
    location: object
    table: str
    items: str | None
    pair: set[str]
    where: Mapping[str, Any]
    keys: Sequence[tuple[set[str], str | None]]

    def collide(self, other: OwnedRows) -> bool:
        """Return whether a row can belong to both stores, or hold a unique key that both need."""
        if self.engine is not other.engine and not (
            self.location and self.location == other.location
        ):
            return False
        if (self.table, self.items, self.pair) != (other.table, other.items, other.pair):
            return False
        shared = self.where.keys() & other.where.keys()
        differing = {name for name in shared if self.where[name] != other.where[name]}
        return not differing or any(
            differing.isdisjoint([*columns, *re.findall(r"\w+", condition or "")])
            for columns, condition in (*self.keys, *other.keys)
        )
