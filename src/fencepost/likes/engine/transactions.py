"""Keeps likes from waiting for their caller's own transaction.

Loads and flushes use other connections. Those cannot see the caller's new rows, and they wait for
the caller's locks, which cover the whole database on SQLite. A call that would meet either problem
takes another path:

* A read takes the journal from Redis and the rows from the caller's connection. It caches nothing,
  because those rows may be uncommitted or outdated. Its misses count after the commit.
* A change is answered from such a read, and is applied after the commit.
"""

import contextlib
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol
from uuid import UUID

from fencepost._core.port import Port, run_sync
from fencepost.errors import FencepostError, UnknownItem
from fencepost.likes.engine.reader import ReadFallback, StatusReader
from fencepost.likes.engine.shards import ShardSet
from fencepost.likes.engine.waits import CallerLocks, WouldBlock
from fencepost.likes.engine.writer import LikeWriter, validate_change
from fencepost.likes.options import Durability
from fencepost.likes.pending import StateChange, after, changes_of, counted, holds, merged
from fencepost.likes.protocol.lifecycle import pending_items
from fencepost.likes.protocol.shard import unknown_item
from fencepost.likes.protocol.state import LikeResult, LikeStatus, new_result
from fencepost.likes.records import state_in
from fencepost.likes.store import Id


class CallerTransaction(CallerLocks, Protocol):
    """The calling thread's own database transaction, as a framework knows it."""

    def has_new_users(self) -> bool:
        """Return whether it has created users, which a flush cannot see yet."""

    def user_is_missing(self, user: Id, /) -> bool:
        """Return whether a user does not exist."""

    def statuses(
        self, pending: Mapping[Id, Mapping[Id, StateChange]], user: Id | None
    ) -> dict[Id, LikeStatus]:
        """Read the items that exist on its connection, with their users' pending states applied."""

    def on_commit(self, callback: Callable[[], None]) -> None:
        """Run a callback after the commit, unless the transaction or its savepoint rolls back."""

    def callbacks(self) -> Sequence[Callable[[], None]]:
        """Return the callbacks that wait for the commit, in order."""


@dataclass(frozen=True, slots=True)
class DeferredChange:
    """A change that waits for its caller's commit."""

    likes: InTransaction
    item: Id
    user: Id
    change: StateChange
    durability: Durability | None

    def __call__(self) -> None:
        """Apply the change, unless the transaction has deleted the item or the user."""
        if self.likes.caller.user_is_missing(self.user):
            return
        with contextlib.suppress(UnknownItem):
            run_sync(self.likes.set(self.item, self.user, self.change, self.durability))


@dataclass(eq=False, repr=False)
class InTransaction:
    """Wraps a sync reader and writer, so that they work inside the transaction of ``caller``."""

    caller: CallerTransaction
    _shards: ShardSet
    _reader: StatusReader
    _writer: LikeWriter
    _fallback: ReadFallback
    _io: Port

    def __post_init__(self) -> None:
        self._store = self._shards.store

    def blocked_likes_of(
        self, user: Id, saved: Iterable[Id], *, locked: bool = False
    ) -> int | None:
        """Count a user's likes if removing them could wait for the caller. Otherwise return None.

        ``saved`` are the items of the user's rows. With ``locked``, the caller holds those rows.
        """
        store = self._store
        key = store.user_key(user)
        items = {*self._deferred(), *saved}
        for shard in self._shards:
            items.update(map(store.item_id, run_sync(pending_items(self._io, shard, key))))
        if not (locked or self._deferred() or self.caller.may_hold_locks([*items])):
            return None
        statuses = run_sync(self._read_uncached([*items], user))
        return sum(status.liked for status in statuses.values())

    def deferred_by(self, user: Id) -> dict[Id, StateChange]:
        """Return the user's changes that wait for the commit, by item."""
        return {item: users[user] for item, users in self._deferred().items() if user in users}

    def with_deferred(
        self, pending: Mapping[str, dict[Id, StateChange]]
    ) -> dict[str, dict[Id, StateChange]]:
        """Add the changes that wait for the commit to those of each item's key, newest first."""
        combined = dict(pending)
        for item, deferred in self._deferred().items():
            key = self._store.item_key(item)
            earlier = pending.get(key, {})
            own = {user: merged(earlier.get(user), deferred[user]) for user in reversed(deferred)}
            others = {user: change for user, change in earlier.items() if user not in own}
            combined[key] = own | others
        return combined

    async def set(
        self, item: Any, user: Any, change: StateChange, durability: Durability | None
    ) -> LikeResult:
        """Apply a change now, or after the commit if it could wait for the transaction."""
        store = self._store
        if not self.caller.is_open():
            return await self._writer.set(item, user, change, durability)
        validate_change(self._shards, change, durability)
        item = self._item_id(item)
        user = store.user_id(store.user_key(user))
        if not (
            item in self._deferred()  # Changes to one item must stay in order.
            or self.caller.has_new_users()
            or (durability == "committed" and self.caller.may_hold_locks([item]))
        ):
            with contextlib.suppress(WouldBlock, UnknownItem):
                return await self._writer.set(item, user, change, durability)
        before = (await self._read_uncached([item], user)).get(item)
        if before is None:
            raise unknown_item(store.item_key(item))
        self.caller.on_commit(DeferredChange(self, item, user, change, durability))
        state = state_in(before)
        count = counted(before.count, change, state)
        return new_result(after(change, state), count, not holds(change, state))

    async def status_many[ItemT: (int, str, UUID)](
        self, items: Iterable[ItemT], user: Any, *, charge: bool = True
    ) -> dict[ItemT, LikeStatus]:
        """Return the statuses as the caller's transaction sees them."""
        store = self._store
        if not self.caller.is_open():
            return await self._reader.status_many(items, user, charge=charge)
        wanted = list(items)
        deferred = self._deferred()
        try:
            cached = await self._reader.status_many(wanted, user, charge=charge)
        except WouldBlock:
            cached = {}
            if charge:
                self.caller.on_commit(partial(self._warm, wanted, user))
        if len(cached) == len(wanted) and not deferred:
            return cached
        ids: dict[Any, Id] = {i: self._item_id(i) for i in filter(self._shards.is_possible, wanted)}
        found: dict[Id, LikeStatus] = {
            ids[item]: status for item, status in cached.items() if ids[item] not in deferred
        }
        user_id = None if user is None else store.user_id(store.user_key(user))
        found |= await self._read_uncached([*{*ids.values()} - found.keys()], user_id)
        return {item: found[item_id] for item, item_id in ids.items() if item_id in found}

    async def _read_uncached(self, items: Sequence[Id], user: Id | None) -> dict[Id, LikeStatus]:
        """Read the journals and then the rows. A change that is flushed in between is in both."""
        io = self._io
        store = self._store
        deferred = self._deferred()
        keys = {item: store.item_key(item) for item in items}
        read = partial(self._fallback.read_journals, io, [*keys.values()], math.inf)
        journals = await self._fallback.journal(io, read) or {}
        pending = {item: changes_of(journals.get(keys[item], {}), store.user_id) for item in items}
        for item, changes in pending.items():
            for author, change in deferred.get(item, {}).items():
                changes[author] = merged(changes.get(author), change)
        return self.caller.statuses(pending, user)

    def _warm(self, items: Sequence[Any], user: Id | None) -> None:
        if not self.caller.is_open():  # A test may run the callback without a commit.
            with contextlib.suppress(FencepostError):
                run_sync(self.status_many(items, user))

    def _deferred(self) -> dict[Id, dict[Id, StateChange]]:
        """Return the changes that wait for the caller's commit, by item and user."""
        changes: dict[Id, dict[Id, StateChange]] = {}
        for call in self.caller.callbacks():
            if isinstance(call, DeferredChange) and call.likes is self:
                of_item = changes.setdefault(call.item, {})
                of_item[call.user] = merged(of_item.get(call.user), call.change)
        return changes

    def _item_id(self, item: Any) -> Id:
        return self._store.item_id(self._store.item_key(item))
