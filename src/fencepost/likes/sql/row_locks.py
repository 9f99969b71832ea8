"""Keeps a row that the application has locked from stalling the other items of a flush.

A flush waits only briefly for a lock. It then finds the items that need a locked row, and commits
without them. The row can be that of the item, of a like, or of a user that a foreign key refers to.
For a few seconds, later flushes test those items first instead of waiting. After that they wait again,
so a row that many short transactions lock in turn is still flushed.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection, column, inspect, select, table, tuple_
from sqlalchemy.exc import DBAPIError

from fencepost.likes.sql.lookup import ids_in, rows_in
from fencepost.likes.sql.reads import Reads
from fencepost.likes.sql.tables import LikeTables
from fencepost.likes.store import Committed, Id, ItemBatch
from fencepost.observe import OnceAMinute
from fencepost.sql import controls, dialects, failures

log = logging.getLogger("fencepost.likes")
_REMEMBER: Final = 5.0
Pairs = Sequence[tuple[Id, Id]]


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
    """Finds the items that need a locked row, and remembers them for a few seconds."""

    def __init__(self, tables: LikeTables, reads: Reads) -> None:
        self._tables, self._reads = tables, reads
        self._has_row_locks = tables.dialect.name != "sqlite"
        self._user_keys: list[Any] | None = None
        self._until: dict[Id, float] = {}
        self._log = OnceAMinute()

    def recent(self, batches: Sequence[ItemBatch]) -> list[ItemBatch]:
        """Return the batches whose items were locked a moment ago."""
        until, now = self._until, time.monotonic()
        return [batch for batch in batches if until.get(batch.item, 0) > now] if until else []

    async def commit(
        self,
        batches: Sequence[ItemBatch],
        commit: Callable[[Sequence[ItemBatch]], Awaitable[Committed]],
        transact: Callable[[Any], Awaitable[list[Id]]],
    ) -> Committed:
        """Implement ``commit_unlocked`` with a store's ``commit`` and its write transactions."""

        async def commit_without(candidates: Sequence[ItemBatch]) -> Committed:
            locked = await transact(partial(self.find, candidates)) if candidates else []
            if not locked:
                return await commit(batches)
            done = await commit([batch for batch in batches if batch.item not in locked])
            return replace(done, locked=tuple(locked))

        try:
            with dialects.brief_lock_waits():
                return await commit_without(self.recent(batches))
        except Exception as error:
            if not self._has_row_locks or not timed_out(error):
                raise
        return await commit_without(batches)  # Any other lock gets the usual timeout.

    def find(self, batches: Sequence[ItemBatch], connection: Connection) -> list[Id]:
        """Return the items that need a row which another transaction has locked, without waiting."""
        if not can_skip_locked(connection):
            return []
        items, now = [batch.item for batch in batches], time.monotonic()
        pairs = [(batch.item, change.user) for batch in batches for change in batch.changes]
        found = _locked_ids(connection, self._tables.item, items, key_share=True)
        # Locking these rows needs a privilege that a flush does not, so a failure is ignored.
        for probe in (self._with_locked_like, self._with_locked_user):
            controls.attempt(connection, partial(probe, connection, pairs, found))
        locked, free = [item for item in items if item in found], set(items) - found
        kept = {item: at for item, at in self._until.items() if at > now and item not in free}
        self._until = dict.fromkeys(locked, now + _REMEMBER) | kept  # Threads never see it change.
        if locked and self._log.due(now):
            log.warning(
                "another transaction has locked the row of item %r in %r, or a row that its likes "
                "need; they stay in the journal until the lock is released",
                locked[0],
                self._tables.items.name,
            )
        return locked

    def _with_locked_like(self, connection: Connection, pairs: Pairs, found: set[Id]) -> None:
        """Add the items for which one of the like rows is locked to ``found``."""
        key = self._tables.like_item, self._tables.like_user
        existing = self._reads.find_likes(connection, pairs)
        query = select(*key).where(self._tables.is_like).with_for_update(skip_locked=True)
        free = {
            (str(item), user)
            for item, user in rows_in(connection, query, tuple_(*key), [*existing])
        }
        found.update(item for item, user in existing if (str(item), user) not in free)

    def _with_locked_user(self, connection: Connection, pairs: Pairs, found: set[Id]) -> None:
        """Add the items for which a foreign key check would wait for a user's row to ``found``."""
        if self._user_keys is None:
            self._user_keys = self._read_user_keys(connection)
        users = [*{user for _, user in pairs}]
        # Some supported versions of SQLAlchemy cannot combine MySQL's shared lock with SKIP LOCKED.
        shared = not dialects.is_mysql(connection.dialect)
        for key in self._user_keys:
            locked = _locked_ids(connection, key, users, read=shared, key_share=True)
            found.update(item for item, user in pairs if user in locked)

    def _read_user_keys(self, connection: Connection) -> list[Any]:
        """Return the columns that the user column refers to. The application's Table may omit them."""
        likes, user = self._tables.likes, self._tables.like_user
        keys = inspect(connection).get_foreign_keys(likes.name, connection.schema_for_object(likes))
        return [
            table(
                key["referred_table"],
                column(key["referred_columns"][0], user.type),
                schema=key["referred_schema"],
            ).c[0]
            for key in keys
            if key["constrained_columns"] == [user.name]
        ]


def _locked_ids(connection: Connection, key: Any, ids: Sequence[Id], **mode: Any) -> set[Id]:
    """Return the ids whose rows exist but cannot be locked in the given mode."""
    query = select(key)
    free = set(ids_in(connection, query.with_for_update(skip_locked=True, **mode), key, ids))
    return set(ids_in(connection, query, key, [other for other in ids if other not in free]))
