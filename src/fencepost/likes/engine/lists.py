"""Lists an item's likers and a user's liked items. ``protocol/lists.py`` explains the order."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from fencepost._core import validate
from fencepost._core.text import brief
from fencepost.errors import Refused
from fencepost.likes.engine.fallback import ReadFallback
from fencepost.likes.engine.flushing import Flushing
from fencepost.likes.engine.reader import StatusReader
from fencepost.likes.engine.shards import ShardSet
from fencepost.likes.engine.transactions import InTransaction
from fencepost.likes.engine.waits import Waits
from fencepost.likes.pending import StateChange, read_changes
from fencepost.likes.protocol import lists
from fencepost.likes.protocol.lists import Page
from fencepost.likes.store import Id, Listed


class _Search(NamedTuple):
    """A user's pending states by item, and whether the search has covered every journal."""

    changes: dict[Id, StateChange]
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
        key = self._store.item_key(item)
        cursor = lists.read_cursor(after, limit)
        changes = (await self._overlays([key]))[key]
        return await lists.likers(self._io, self._store, key, limit, cursor, changes)

    async def likers_many(self, items: Iterable[Any], limit: int) -> dict[Any, list[Id]]:
        """Return the newest likers of each item."""
        store = self._store
        validate.integer("limit", limit, 1, lists.MAX_PAGE)
        if isinstance(items, str | bytes) or not isinstance(items, Iterable):
            raise Refused(f"items must be a collection of item ids, got {brief(items)}")
        given = list(items)
        keys = {item: store.item_key(item) for item in given if self._shards.is_possible(item)}
        distinct = list(dict.fromkeys(keys.values()))
        previews = await self._previews(await self._overlays(distinct), limit) if keys else {}
        return {item: previews[keys[item]][:limit] if item in keys else [] for item in given}

    async def _overlays(self, items: Sequence[str]) -> dict[str, dict[Id, StateChange]]:
        """Return each item's pending changes. They must be read before its rows."""

        async def read() -> dict[str, dict[Id, StateChange]]:
            await self._shards.check_format(self._io, items)
            self._flushers.ensure()
            return await lists.overlays(self._io, self._shards, items)

        found = await self._fallback.journal(self._io, read) or {}
        return {item: found.get(item, {}) for item in items}

    async def _previews(
        self, pending: Mapping[str, Mapping[Id, StateChange]], limit: int
    ) -> dict[str, list[Id]]:
        """Apply each item's pending changes to enough of its rows to leave ``limit`` likers."""
        store = self._store
        requests = []
        for key, changes in pending.items():
            new = [user for user, liked in changes.items() if liked]
            requests.append((store.item_id(key), limit + len(changes) - len(new), new))
        results: Sequence[Listed]
        if read_many := self._shards.optional("likers_many"):
            results = await self._io.call(read_many, requests)
        else:
            results = [
                await self._io.call(store.likers, item, rows, None, among)
                for item, rows, among in requests
            ]
        previews = {}
        for (key, changes), listed in zip(pending.items(), results, strict=True):
            has_row = set(listed.there)
            unflushed = [user for user, liked in changes.items() if liked and user not in has_row]
            previews[key] = unflushed + [row.id for row in listed.rows if changes.get(row.id, True)]
        return previews

    async def count_liked_by(self, user: Any) -> int:
        """Count a user's likes. SQL leaves out the changing items, so none is counted twice."""
        user_key = self._store.user_key(user)
        user_id = self._store.user_id(user_key)
        search = partial(self._search_journals, user_key)  # Hints omit the unlikes.
        changes = (await self._fallback.journal(self._io, search) or _NO_SEARCH).changes
        if self._transaction is not None:
            changes = changes | self._transaction.deferred_by(user_id)
        changing: list[Any] = [*changes]
        total = await self._count_rows(user_id, changing)
        if changing:
            statuses = await self._reader.status_many(changing, user, charge=False)
            total += sum(status.liked for status in statuses.values())
        return total

    async def _count_rows(self, user: Id, without: Sequence[Id]) -> int:
        if count := self._shards.optional("count_liked_by"):
            return int(await self._io.call(count, user, without))
        total = 0
        cursor = None
        while True:
            rows = (await self._io.call(self._store.liked_by, user, lists.MAX_PAGE, cursor)).rows
            total += len(await self._existing([*{row.id for row in rows}.difference(without)]))
            if len(rows) < lists.MAX_PAGE:
                return total
            cursor = rows[-1]

    async def liked_by(
        self, user: Any, limit: int, after: str | None, pending: bool | None
    ) -> Page[Id]:
        """Return a page of the items that a user likes. Only items that are changing are counted."""
        io = self._io
        store = self._store
        options = self._shards.options
        start = lists.Position.of(lists.read_cursor(after, limit))
        cursor = start.row
        wanted = start.to_read(limit)
        user_key = store.user_key(user)
        user_id = store.user_id(user_key)
        if pending is None:
            pending = bool(options.list_pending)
        shows_new = cursor is None and (pending or options.hints)

        # The journals are read before the rows, for the reason given in `lists`.
        found = _NO_SEARCH
        if shows_new:
            found = (
                await self._fallback.journal(io, partial(self._search, user_key, wanted)) or found
            )
        changes = found.changes
        if self._transaction is not None:
            changes = changes | self._transaction.deferred_by(user_id)
        new = [item for item, liked in changes.items() if liked and shows_new]
        listed = await io.call(store.liked_by, user_id, wanted, cursor, new)
        unflushed, rows, next_cursor = lists.split_page(new, listed, limit, start)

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
        if not self._shards.options.hints:
            return await self._search_journals(user)
        recent = await lists.hinted(self._io, self._shards.hint_key(user), limit)
        return _Search(await self._changes(recent, user), complete=False)

    async def _search_journals(self, user: str) -> _Search:
        recent, complete = await lists.recently_dirty(self._io, self._shards)
        return _Search(await self._changes(recent, user), complete)

    async def _changes(self, items: Sequence[str], user: str) -> dict[Id, StateChange]:
        await self._shards.check_format(self._io, items)
        found = await read_changes(self._io, self._shards.journal, [(item, user) for item in items])
        return {self._store.item_id(item): change for (item, _), change in found.items()}

    async def _existing(self, items: list[Id]) -> Sequence[Id]:
        """Leave out deleted items, whose likes can remain if there is no foreign key."""
        if not items or not getattr(self._store, "may_have_orphans", True):
            return items
        existing: Sequence[Id] = await self._io.call(self._store.existing, items)
        return existing
