"""Lists an item's likers and a user's liked items. ``protocol/lists.py`` explains the order."""

from __future__ import annotations

from functools import partial
from typing import Any

from fencepost._core.port import Port
from fencepost.likes.engine.fallback import ReadFallback
from fencepost.likes.engine.reader import StatusReader
from fencepost.likes.engine.shards import ShardSet
from fencepost.likes.engine.waits import Waits
from fencepost.likes.protocol import lists
from fencepost.likes.protocol.lists import Page
from fencepost.likes.store import Id


class Lists:
    """Reads pages of rows from SQL, and applies the pending changes to them."""

    def __init__(
        self, shards: ShardSet, reader: StatusReader, fallback: ReadFallback, waits: Waits
    ) -> None:
        self._shards = shards
        self._store = shards.store
        self._reader = reader
        self._fallback = fallback
        self._io = waits.request_io

    async def likers(self, item: Any, limit: int, after: str | None) -> Page[Id]:
        """Return a page of the users who like an item."""
        io = self._io
        key, number = self._shards.find(item)
        cursor = lists.read_cursor(after, limit)

        async def overlay() -> dict[Id, bool]:
            await self._shards.check_format(io, [key])
            return await lists.overlay(io, self._shards.all[number], key)

        pending = await self._fallback.journal(io, overlay) or {}
        return await lists.likers(io, self._shards.all[number], key, limit, cursor, pending)

    async def liked_by(self, user: Any, limit: int, after: str | None, pending: bool) -> Page[Id]:
        """Return a page of the items that a user likes."""
        io = self._io
        cursor = lists.read_cursor(after, limit)
        user_key = self._store.user_key(user)
        new: list[Id] = []
        # The journals are read before the rows, for the reason given in `lists`.
        if after is None and (pending or self._shards.options.hints):
            read = partial(self._pending_likes, io, user_key, limit)
            new = await self._fallback.journal(io, read) or []
        user_id = self._store.user_id(user_key)
        listed = await io.call(self._store.liked_by, user_id, limit + 1, cursor, new)
        unflushed, rows, next_cursor = lists.split_page(new, listed, limit)
        candidates: list[Any] = [*unflushed, *(row.id for row in rows)]
        # The statuses hide pending unlikes.
        statuses = await self._reader.status_many(candidates, user, charge=False)
        return Page([item for item, status in statuses.items() if status.liked], next_cursor)

    async def _pending_likes(self, io: Port, user: str, limit: int) -> list[Id]:
        if self._shards.options.hints:
            recent = await lists.hinted(io, self._shards.hint_key(user), limit)
        else:
            recent = await lists.recently_dirty(io, self._shards.all)
        await self._shards.check_format(io, recent)
        return await lists.pending_likes(io, self._shards.all, recent, user)
