"""Warns about two like caches of this process that can write the same row.

Each has its own journal and flushes in its own order, so neither sees what the other does to a row.
"""

from __future__ import annotations

import logging
from typing import Final
from weakref import WeakValueDictionary

from fencepost.likes.engine.shards import ShardSet

log = logging.getLogger("fencepost.likes")
_caches: Final[WeakValueDictionary[tuple[str, str], ShardSet]] = WeakValueDictionary()


def warn(shards: ShardSet) -> None:
    """Remember a like cache, and log each other one in its namespace that collides with it."""
    if (own := shards.adapter.owned_rows) is None:
        return
    _caches[shards.namespace, shards.name] = shards
    for reference in _caches.valuerefs():  # This is a copy, so other threads can add entries.
        other = reference()
        if other is None or other.namespace != shards.namespace or other.name == shards.name:
            continue
        if (rows := other.adapter.owned_rows) is not None and own.collide(rows):
            log.warning(
                "the like caches %r and %r can write the same row of the table %s, so their counts "
                "will drift. If a user may have a row in each, include the column that distinguishes "
                "them in where= and in the unique key. Otherwise drain() both, and keep only one, or "
                "replace them with a reaction cache under a new name",
                other.name,
                shards.name,
                own.table,
            )
