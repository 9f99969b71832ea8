"""Warns about two like caches of this process that can write the same row.

Each has its own journal and flushes in its own order, so neither sees what the other does to a row.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

from fencepost.likes.engine.shards import ShardSet

log = logging.getLogger("fencepost.likes")
_caches: Final[WeakValueDictionary[tuple[str, str], ShardSet]] = WeakValueDictionary()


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


def warn(shards: ShardSet) -> None:
    """Remember a like cache, and log each other one in its namespace that collides with it."""
    if (own := _rows_of(shards)) is None:
        return
    _caches[shards.namespace, shards.name] = shards
    for reference in _caches.valuerefs():  # This is a copy, so other threads can add entries.
        other = reference()
        if other is None or other.namespace != shards.namespace or other.name == shards.name:
            continue
        if (rows := _rows_of(other)) is not None and own.collide(rows):
            log.warning(
                "the like caches %r and %r can write the same row of the table %s, so their counts "
                "will drift. Use one reaction cache for all kinds, or include the column that "
                "distinguishes them in where= and in the unique key",
                other.name,
                shards.name,
                own.table,
            )


def _rows_of(shards: ShardSet) -> OwnedRows | None:
    rows = getattr(shards.store, "_owned_rows", None)
    return rows if isinstance(rows, OwnedRows) else None
