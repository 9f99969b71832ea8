"""Keeps likes from waiting for their caller's own transaction.

Loads and flushes use other connections. Those cannot see the caller's new rows, and they wait for
the caller's locks, which cover the whole database on SQLite. A call that would meet either problem
takes another path:

* A read takes the journal from Redis and the rows from the caller's connection. It caches nothing,
  because those rows may be uncommitted or outdated. Its misses count after the commit.
* A change is answered from such a read, and is applied after the commit.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from fencepost._core import commands, validate
from fencepost._core.keys import user_of
from fencepost._core.port import Port
from fencepost.errors import FencepostError, Refused, UnknownItem
from fencepost.integrations.django.likes import queries
from fencepost.integrations.django.likes.store import ModelStore
from fencepost.journal.protocol import ShardEpoch
from fencepost.likes import LikeResult, Likes, LikeStatus
from fencepost.likes.base import DURABILITIES, Durability, ItemT
from fencepost.likes.protocol import state
from fencepost.likes.protocol.durable import ChangeRequest
from fencepost.likes.protocol.load import load_many
from fencepost.likes.protocol.misses import Found, Lookup
from fencepost.likes.protocol.pages import Page
from fencepost.likes.protocol.shard import LoadRequest, LoadResult, unknown_item
from fencepost.likes.scripts import read_version
from fencepost.likes.store import Id

_PROBE_DELAYS: Final = (0, 0.01, 0.02, 0.04, 0.08)  # A flush releases its locks within this time.


class WouldBlock(Refused):
    """The next step could wait for the caller's transaction. Nothing was applied."""

    def __init__(self) -> None:
        super().__init__("this call would wait for your transaction; use transaction.on_commit()")


class DeferredChange(NamedTuple):
    """An ``on_commit`` callback. Django drops it if its transaction or savepoint rolls back."""

    likes: TransactionLikes
    item: Id
    user: Id
    liked: bool
    durability: Durability

    def __call__(self) -> None:
        """Apply the change, unless the transaction has deleted the item or the user."""
        if self.likes._store.schema.user_is_missing(self.user):  # noqa: SLF001
            return
        with contextlib.suppress(UnknownItem):
            self.likes.set(self.item, self.user, liked=self.liked, durability=self.durability)


class TransactionLikes(Likes):
    """A like cache whose reads and changes work inside ``transaction.atomic()``."""

    _store: ModelStore

    async def _set(
        self,
        io: Port,
        item: Any,
        user: Any,
        liked: bool,
        durability: Durability,
        send: state.SendChange = state.send_change,
        sheds: int = 8,
    ) -> LikeResult:
        store = self._store
        if not store.in_transaction():
            return await super()._set(io, item, user, liked, durability, send, sheds)
        if not isinstance(liked, bool):
            raise Refused(f"liked must be True or False, got {liked!r}")
        validate.choice("durability", durability, DURABILITIES)
        item, user = self._item_id(item), store.user_id(store.user_key(user))
        if not (
            item in self._deferred()  # Changes to one item must stay in order.
            or store.schema.has_uncommitted_users()
            or (durability == "committed" and self._may_hold_locks([item]))
        ):
            with contextlib.suppress(WouldBlock, UnknownItem):
                return await super()._set(io, item, user, liked, durability, send, sheds)
        before = (await self._read_uncached(io, [item], user)).get(item)
        if before is None:
            raise unknown_item(store.item_key(item))
        store.schema.connection.on_commit(DeferredChange(self, item, user, liked, durability))
        return LikeResult(liked, max(0, before.count + liked - before.liked), liked != before.liked)

    async def _status(self, io: Port, item: Any, user: Any) -> LikeStatus:
        if not self._store.in_transaction():
            return await super()._status(io, item, user)
        for status in (await self._status_many(io, [item], user)).values():
            return status
        raise unknown_item(self._store.item_key(item))

    async def _status_many(
        self, io: Port, items: Iterable[ItemT], user: Any, *, charge: bool = True
    ) -> dict[ItemT, LikeStatus]:
        store = self._store
        if not store.in_transaction():
            return await super()._status_many(io, items, user, charge=charge)
        wanted, deferred = list(items), self._deferred()
        try:
            cached = await super()._status_many(io, wanted, user, charge=charge)
        except WouldBlock:
            cached = {}
            if charge:
                store.schema.connection.on_commit(partial(self._warm, wanted, user))
        if len(cached) == len(wanted) and not deferred:
            return cached
        ids: dict[Any, Id] = {item: self._item_id(item) for item in wanted}
        found: dict[Id, LikeStatus] = {
            ids[item]: status for item, status in cached.items() if ids[item] not in deferred
        }
        user_id = None if user is None else store.user_id(store.user_key(user))
        found |= await self._read_uncached(io, [*{*ids.values()} - found.keys()], user_id)
        return {item: found[item_id] for item, item_id in ids.items() if item_id in found}

    async def _read_uncached(
        self, io: Port, items: Sequence[Id], user: Id | None
    ) -> dict[Id, LikeStatus]:
        """Read the journals and then the rows. A change that is flushed in between is in both."""
        store, deferred, found = self._store, self._deferred(), [*map(self._find, items)]

        async def read_journals() -> list[dict[str, str]]:
            for _, number in found:
                await self._check_format(io, number)
            return await io.all(
                [commands.hgetall(self._shards[n].keys.journal(k)) for k, n in found]
            )

        journals = await self._fallback.journal(io, read_journals)
        pending = {}
        for item, reply in zip(items, journals or [{}] * len(items), strict=True):
            pending[item] = {
                store.user_id(user_of(field)): read_version(entry)[0]
                for field, entry in reply.items()
            } | deferred.get(item, {})
        return queries.statuses(store.schema, pending, user)

    def _warm(self, items: Sequence[Any], user: Id | None) -> None:
        if not self._store.in_transaction():  # A test may run the callback without a commit.
            with contextlib.suppress(FencepostError):
                self.status_many(items, user)

    def _deferred(self) -> dict[Id, dict[Id, bool]]:
        """Return the changes that wait for the caller's commit, by item and user."""
        changes: dict[Id, dict[Id, bool]] = {}
        for _, change, _ in self._store.schema.connection.run_on_commit:
            if isinstance(change, DeferredChange) and change.likes is self:
                changes.setdefault(change.item, {})[change.user] = change.liked
        return changes

    def _item_id(self, item: Any) -> Id:
        return self._store.item_id(self._store.item_key(item))

    def _may_hold_locks(self, items: Sequence[Id]) -> bool:
        """Return whether a flush of the items could wait for the caller's transaction."""
        store, connection = self._store, self._store.schema.connection
        if not store.in_transaction() or connection.vendor == "sqlite":
            return store.in_transaction()
        if connection.vendor == "postgresql":
            with connection.cursor() as cursor:  # The first write or row lock assigns an id.
                cursor.execute("SELECT pg_current_xact_id_if_assigned() IS NULL")
                if cursor.fetchone()[0]:
                    return False
        for delay in _PROBE_DELAYS:
            time.sleep(delay)
            if store.can_lock(items):
                return False
        return True

    # These are the steps at which a read or a change uses another connection.

    async def _join_open(self, number: int) -> ShardEpoch | None:
        if self._store.excluded():
            raise WouldBlock
        return await super()._join_open(number)

    async def _join_lookup(self, lookup: Lookup) -> Found | Exception:
        if self._store.excluded():
            raise WouldBlock
        return await super()._join_lookup(lookup)

    async def _join_load(self, requests: Sequence[LoadRequest]) -> Sequence[LoadResult]:
        store, io = self._store, self._io
        if not store.in_transaction():
            return await super()._join_load(requests)
        if store.excluded():
            raise WouldBlock
        journals = [commands.read("EXISTS", r.shard.keys.journal(r.item)) for r in requests]
        pending = [r for r, n in zip(requests, await io.all(journals), strict=True) if n]
        counts = await self._pages.read_split(
            io, Page([r.item for r in pending], [0] * len(pending), [None] * len(pending))
        )
        # An item that has pending changes but no head is flushed before it is loaded.
        dirty = {store.item_id(r.item) for r, n in zip(pending, counts, strict=True) if n is None}
        if dirty and self._may_hold_locks([*dirty]):
            raise WouldBlock
        # A shared load could be flushing an item that this transaction has locked.
        return await load_many(io, requests, self._rows_for_likes)

    async def _set_under_pressure(
        self, io: Port, number: int, known: ShardEpoch | None, request: ChangeRequest
    ) -> tuple[LikeResult | None, ShardEpoch | None]:
        if self._may_hold_locks([self._store.item_id(request.item)]):
            raise WouldBlock
        return await super()._set_under_pressure(io, number, known, request)
