"""Lists an item's likers and a user's liked items. ``protocol/lists.py`` explains the order."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from fencepost.likes.engine.fallback import ReadFallback
from fencepost.likes.engine.flushing import Flushing
from fencepost.likes.engine.reader import StatusReader
from fencepost.likes.engine.shards import ShardSet
from fencepost.likes.engine.transactions import InTransaction
from fencepost.likes.engine.waits import Waits
from fencepost.likes.protocol import lists
from fencepost.likes.protocol.lists import Page
from fencepost.likes.store import Id


class _Search(NamedTuple):
    """A user's pending states by item, and whether the search has covered every journal."""

    changes: dict[Id, bool]
    complete: bool


_NO_SEARCH: Final = _Search({}, complete=False)


class Lists:
    """Reads pages of rows from SQL, and applies the pending changes to them."""

    def __init__(
        self,
        shards: ShardSet,
        reader: StatusReader,
        transaction: InTransaction | None,
        fallback: ReadFallback,
        flushing: Flushing,
        waits: Waits,
    ) -> None:
        self._shards = shards
        self._store = shards.store
        self._reader = reader
        self._transaction = transaction
        self._fallback = fallback
        self._flushers = flushing.flushers
        self._io = waits.request_io

    async def likers(self, item: Any, limit: int, after: str | None) -> Page[Id]:
        """Return a page of the users who like an item."""
        io = self._io
        key, number = self._shards.find(item)
        cursor = lists.read_cursor(after, limit)

        async def overlay() -> dict[Id, bool]:
            await self._shards.check_format(io, [key])
            self._flushers.ensure()
            return await lists.overlay(io, self._shards.all[number], key)

        pending = await self._fallback.journal(io, overlay) or {}
        return await lists.likers(io, self._shards.all[number], key, limit, cursor, pending)

    async def liked_by(
        self, user: Any, limit: int, after: str | None, pending: bool | None
    ) -> Page[Id]:
        """Return a page of the items that a user likes. Only items that are changing are counted."""
        io = self._io
        store = self._store
        options = self._shards.options
        cursor = lists.read_cursor(after, limit)
        user_key = store.user_key(user)
        user_id = store.user_id(user_key)
        if pending is None:
            pending = bool(options.list_pending)
        shows_new = after is None and (pending or options.hints)

        # The journals are read before the rows, for the reason given in `lists`.
        found = _NO_SEARCH
        if shows_new:
            found = (
                await self._fallback.journal(io, partial(self._search, user_key, limit)) or found
            )
        changes = found.changes
        if self._transaction is not None:
            changes = changes | self._transaction.deferred_by(user_id)
        new = [item for item, liked in changes.items() if liked and shows_new]
        listed = await io.call(store.liked_by, user_id, limit + 1, cursor, new)
        unflushed, rows, next_cursor = lists.split_page(new, listed, limit)

        saved = [row.id for row in rows]
        if saved and not found.complete:
            read = partial(self._changes, [*map(store.item_key, saved)], user_key)
            changes = (await self._fallback.journal(io, read) or {}) | changes
            # An unlike may have left the journal after the rows were read.
            saved = (await io.call(store.liked_by, user_id, 1, cursor, saved)).there
        shown = set(await self._existing([item for item in saved if item not in changes]))
        candidates: list[Any] = [*unflushed, *(row.id for row in rows)]
        # A status also accounts for a deleted item, and for a journal of another database.
        if changing := [item for item in candidates if item in changes]:
            statuses = await self._reader.status_many(changing, user, charge=False)
            shown.update(item for item, status in statuses.items() if status.liked)
        return Page([item for item in candidates if item in shown], next_cursor)

    async def _search(self, user: str, limit: int) -> _Search:
        """Find the user's pending changes among recently changed items."""
        if self._shards.options.hints:
            recent = await lists.hinted(self._io, self._shards.hint_key(user), limit)
            complete = False
        else:
            recent, complete = await lists.recently_dirty(self._io, self._shards.all)
        return _Search(await self._changes(recent, user), complete)

    async def _changes(self, items: Sequence[str], user: str) -> dict[Id, bool]:
        await self._shards.check_format(self._io, items)
        return await lists.pending_changes(self._io, self._shards.all, items, user)

    async def _existing(self, items: list[Id]) -> Sequence[Id]:
        """Leave out deleted items, whose likes can remain if there is no foreign key."""
        if not items or not getattr(self._store, "may_have_orphans", True):
            return items
        existing: Sequence[Id] = await self._io.call(self._store.existing, items)
        return existing
