"""Refuses two like caches of one client that can write the same row.

Each has its own journal and flushes in its own order, so neither sees what the other does to a row.
Only ``check()`` and new changes are refused, so that both can still save what they have accepted.
"""

from __future__ import annotations

from typing import Final
from weakref import WeakKeyDictionary

from fencepost.errors import Refused
from fencepost.likes.engine.shards import ShardSet

_caches: Final[WeakKeyDictionary[object, ShardSet]] = WeakKeyDictionary()


def register(cache: object, shards: ShardSet) -> None:
    """Remember a like cache while the program has it, and note whether it collides with an earlier one."""
    if shards.adapter.owned_rows is not None:
        _caches[cache] = shards
        shards.may_collide = _collision(shards) is not None


def forget(cache: object) -> None:
    """Ignore a like cache that the program can no longer get."""
    _caches.pop(cache, None)


def refuse(shards: ShardSet) -> None:
    """Raise ``Refused`` if a like cache collides with another one."""
    message = _collision(shards)
    shards.may_collide = message is not None
    if message is not None:
        raise Refused(message)


def _collision(shards: ShardSet) -> str | None:
    if (own := shards.adapter.owned_rows) is None:
        return None
    for reference in _caches.keyrefs():  # This is a copy, so other threads can add entries.
        other = None if (cache := reference()) is None else _caches.get(cache)
        if other is None or other.endpoint is not shards.endpoint or other.name == shards.name:
            continue
        rows = other.adapter.owned_rows
        if rows is not None and own.collide(rows):
            return (
                f"the like caches {other.name!r} and {shards.name!r} can write the same row of the "
                f"table {own.table}, so their counts would be wrong. If a user may have a row in each, "
                "include the column that distinguishes them in where= and in the unique key. Otherwise "
                "drain() both, and keep only one, or replace them with a reaction cache under a new name"
            )
    return None
