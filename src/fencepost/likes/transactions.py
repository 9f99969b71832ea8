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
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from fencepost._context import SyncContext
from fencepost._core import commands, validate
from fencepost._core.port import Port, run_sync
from fencepost.errors import FencepostError, Refused, UnknownItem
from fencepost.likes.base import DURABILITIES, Durability, ItemT
from fencepost.likes.fallback import WouldBlock
from fencepost.likes.options import LikeOptions
from fencepost.likes.protocol import state
from fencepost.likes.protocol.durable import ChangeRequest
from fencepost.likes.protocol.load import load_many
from fencepost.likes.protocol.shard import LoadRequest, LoadResult, unknown_item
from fencepost.likes.protocol.state import LikeResult, LikeStatus
from fencepost.likes.protocol.users import pending_items
from fencepost.likes.store import Id, LikeStore
from fencepost.likes.sync import Likes


class CallerTransaction(Protocol):
    """The calling thread's own database transaction, as a framework knows it."""

    @property
    def is_open(self) -> Callable[[], bool]:
        """Return whether the caller is in a transaction."""

    @property
    def blocks_reads(self) -> Callable[[], bool]:
        """Return whether even a read on another connection could wait for it."""

    @property
    def has_new_users(self) -> Callable[[], bool]:
        """Return whether it has created users, which a flush cannot see yet."""

    @property
    def user_is_missing(self) -> Callable[[Id], bool]:
        """Return whether a user does not exist."""

    def may_hold_locks(self, items: Sequence[Id]) -> bool:
        """Return whether a flush of the items could wait for it."""

    def statuses(
        self, pending: Mapping[Id, Mapping[Id, bool]], user: Id | None
    ) -> dict[Id, LikeStatus]:
        """Read the items that exist on its connection, with their users' pending states applied."""

    def on_commit(self, callback: Callable[[], None]) -> None:
        """Run a callback after the commit, unless the transaction or its savepoint rolls back."""

    def callbacks(self) -> Sequence[Callable[[], None]]:
        """Return the callbacks that wait for the commit, in order."""


@dataclass(frozen=True, slots=True)
class DeferredChange:
    """A change that waits for its caller's commit."""

    likes: TransactionLikes
    item: Id
    user: Id
    liked: bool
    durability: Durability

    def __call__(self) -> None:
        """Apply the change, unless the transaction has deleted the item or the user."""
        if self.likes.caller.user_is_missing(self.user):
            return
        with contextlib.suppress(UnknownItem):
            self.likes.set(self.item, self.user, liked=self.liked, durability=self.durability)


class TransactionLikes(Likes):
    """A like cache whose reads and changes work inside the transaction that ``caller`` describes."""

    def __init__(
        self,
        client: SyncContext,
        name: str,
        *,
        store: LikeStore,
        options: LikeOptions | None,
        caller: CallerTransaction,
    ) -> None:
        super().__init__(client, name, store=store, options=options)
        self.caller = caller

    def blocked_likes_of(self, user: Id, saved: Iterable[Id]) -> int | None:
        """Count a user's likes if removing them could wait for the caller. Otherwise return None.

        ``saved`` are the items of the user's rows.
        """
        store, key, items = self._store, self._store.user_key(user), {*self._deferred(), *saved}
        for shard in self._shards:
            items.update(map(store.item_id, run_sync(pending_items(self._io, shard, key))))
        if not self._deferred() and not self.caller.may_hold_locks([*items]):
            return None
        statuses = run_sync(self._read_uncached(self._io, [*items], user))
        return sum(status.liked for status in statuses.values())

    async def _set(
        self,
        io: Port,
        item: Any,
        user: Any,
        liked: bool,
        durability: Durability,
        send: state.SendChanges = state.send_changes,
        sheds: int = 8,
    ) -> LikeResult:
        store = self._store
        if not self.caller.is_open():
            return await super()._set(io, item, user, liked, durability, send, sheds)
        if not isinstance(liked, bool):
            raise Refused(f"liked must be True or False, got {liked!r}")
        validate.choice("durability", durability, DURABILITIES)
        item, user = self._item_id(item), store.user_id(store.user_key(user))
        if not (
            item in self._deferred()  # Changes to one item must stay in order.
            or self.caller.has_new_users()
            or (durability == "committed" and self.caller.may_hold_locks([item]))
        ):
            with contextlib.suppress(WouldBlock, UnknownItem):
                return await super()._set(io, item, user, liked, durability, send, sheds)
        before = (await self._read_uncached(io, [item], user)).get(item)
        if before is None:
            raise unknown_item(store.item_key(item))
        self.caller.on_commit(DeferredChange(self, item, user, liked, durability))
        return LikeResult(liked, max(0, before.count + liked - before.liked), liked != before.liked)

    async def _status_many(
        self, io: Port, items: Iterable[ItemT], user: Any, *, charge: bool = True
    ) -> dict[ItemT, LikeStatus]:
        store = self._store
        if not self.caller.is_open():
            return await super()._status_many(io, items, user, charge=charge)
        wanted, deferred = list(items), self._deferred()
        try:
            cached = await super()._status_many(io, wanted, user, charge=charge)
        except WouldBlock:
            cached = {}
            if charge:
                self.caller.on_commit(partial(self._warm, wanted, user))
        if len(cached) == len(wanted) and not deferred:
            return cached
        ids: dict[Any, Id] = {i: self._item_id(i) for i in filter(self._is_possible, wanted)}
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
        store, deferred = self._store, self._deferred()
        keys = [*map(store.item_key, items)]
        journals = await self._fallback.journal(io, partial(self._fallback.pending, io, keys))
        pending: dict[Id, dict[Id, bool]] = {item: {} for item in items}
        for (item, liker), liked in (journals or {}).items():
            pending[store.item_id(item)][store.user_id(liker)] = liked
        return self.caller.statuses({i: pending[i] | deferred.get(i, {}) for i in items}, user)

    def _warm(self, items: Sequence[Any], user: Id | None) -> None:
        if not self.caller.is_open():  # A test may run the callback without a commit.
            with contextlib.suppress(FencepostError):
                self.status_many(items, user)

    def _deferred(self) -> dict[Id, dict[Id, bool]]:
        """Return the changes that wait for the caller's commit, by item and user."""
        changes: dict[Id, dict[Id, bool]] = {}
        for change in self.caller.callbacks():
            if isinstance(change, DeferredChange) and change.likes is self:
                changes.setdefault(change.item, {})[change.user] = change.liked
        return changes

    def _item_id(self, item: Any) -> Id:
        return self._store.item_id(self._store.item_key(item))

    # These are the steps at which a read or a change uses another connection.

    async def _join_read(self, group: Any, request: Any) -> Any:
        if self.caller.blocks_reads():
            raise WouldBlock
        return await super()._join_read(group, request)

    async def _join_load(self, requests: Sequence[LoadRequest]) -> Sequence[LoadResult]:
        store, io = self._store, self._io
        if not self.caller.is_open():
            return await super()._join_load(requests)
        if self.caller.blocks_reads():
            raise WouldBlock
        journals = [commands.read("EXISTS", r.shard.keys.journal(r.item)) for r in requests]
        pending = [r for r, n in zip(requests, await io.all(journals), strict=True) if n]
        items = self._pages.locate([store.item_id(request.item) for request in pending])
        # An item that has pending changes but no head is flushed before it is loaded.
        _, uncached = await self._pages.read_cached(io, items)
        dirty = [items[n].id for n in uncached]
        if dirty and self.caller.may_hold_locks([*dirty]):
            raise WouldBlock
        # A shared load could be flushing an item that this transaction has locked.
        return await load_many(io, requests, self._rows_for_likes)

    async def _set_under_pressure(
        self, io: Port, number: int, request: ChangeRequest
    ) -> LikeResult | None:
        if self.caller.may_hold_locks([self._store.item_id(request.item)]):
            raise WouldBlock
        return await super()._set_under_pressure(io, number, request)
