"""Keeps an item whose row the application has locked from stalling the other items of a flush.

A flush waits only briefly for a lock. It then finds the locked items and commits without them. For a
few seconds, later flushes test those rows first instead of waiting. After that they wait again, so a
row that many short transactions lock in turn is still flushed.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection, select
from sqlalchemy.exc import DBAPIError

from fencepost.likes.sql.lookup import ids_in
from fencepost.likes.sql.tables import LikeTables
from fencepost.likes.store import Committed, Id, ItemBatch
from fencepost.observe import OnceAMinute
from fencepost.sql import dialects, failures

log = logging.getLogger("fencepost.likes")
_REMEMBER: Final = 5.0


def can_skip_locked(connection: Connection) -> bool:
    """Return whether the database locks single rows and supports SKIP LOCKED."""
    dialect = connection.dialect
    if not dialects.is_mysql(dialect):
        return dialect.name == "postgresql"
    needed = (10, 6) if getattr(dialect, "is_mariadb", False) else (8, 0, 1)
    return (dialect.server_version_info or ()) >= needed


def timed_out(error: Exception) -> bool:
    """Return whether a transaction failed because it waited too long for a lock."""
    cause = error if isinstance(error, DBAPIError) else error.__cause__
    return isinstance(cause, DBAPIError) and failures.is_locked(cause)


class LockedItems:
    """Finds locked item rows, and remembers them for a few seconds."""

    def __init__(self, tables: LikeTables) -> None:
        self._item = tables.item
        self._has_row_locks = tables.dialect.name != "sqlite"
        self._until: dict[Id, float] = {}
        self._log = OnceAMinute()

    async def commit(
        self,
        batches: Sequence[ItemBatch],
        commit: Callable[[Sequence[ItemBatch]], Awaitable[Committed]],
        transact: Callable[[Any], Awaitable[list[Id]]],
    ) -> Committed:
        """Implement ``commit_unlocked`` with a store's ``commit`` and its write transactions."""

        async def commit_without(candidates: Sequence[Id]) -> Committed:
            locked = await transact(partial(self.find, candidates)) if candidates else []
            if not locked:
                return await commit(batches)
            done = await commit([batch for batch in batches if batch.item not in locked])
            return replace(done, locked=tuple(locked))

        items, now = [batch.item for batch in batches], time.monotonic()
        try:
            with dialects.brief_lock_waits():
                return await commit_without(
                    [item for item in items if self._until.get(item, 0) > now]
                )
        except Exception as error:
            if not self._has_row_locks or not timed_out(error):
                raise
        return await commit_without(items)  # Any other lock gets the usual timeout.

    def find(self, items: Sequence[Id], connection: Connection) -> list[Id]:
        """Return the items whose rows another transaction has locked, without waiting."""
        if not can_skip_locked(connection):
            return []
        query, now = select(self._item), time.monotonic()
        unlocked = query.with_for_update(skip_locked=True, key_share=True)
        free = set(ids_in(connection, unlocked, self._item, items))
        locked = ids_in(connection, query, self._item, [item for item in items if item not in free])
        kept = {item: at for item, at in self._until.items() if at > now and item not in free}
        self._until = dict.fromkeys(locked, now + _REMEMBER) | kept  # Threads never see it change.
        if locked and self._log.due(now):
            log.warning(
                "another transaction has locked the row of item %r in %r; its likes stay in the "
                "journal until the lock is released",
                locked[0],
                self._item.table.name,
            )
        return locked
