"""An in-memory like store for the explorer. Its state is one immutable value.

It must behave like ``SqlLikes``, which a test checks. Each method is atomic, like a transaction.
"""

from collections.abc import Sequence, Set
from dataclasses import dataclass
from typing import Any, NamedTuple

from fencepost._core.keys import bounded, unescape
from fencepost.journal.protocol import ShardId
from fencepost.likes.store import Change, Committed, DeadLetter, Id, Inspected, ItemBatch, Snapshot

Version = tuple[int, int]


@dataclass(frozen=True, slots=True)
class ItemRow:
    """An item's count column, its like rows, and the version of its last whole batch."""

    count: int
    likers: frozenset[Id]
    version: Version = (0, 0)


class ShardRow(NamedTuple):
    """A shard's epoch and fencing token."""

    epoch: int
    fence: int


class LikeTables(NamedTuple):
    """The contents of the database. ``aside`` holds the dead letters."""

    items: tuple[tuple[Id, ItemRow], ...] = ()
    shards: tuple[tuple[str, ShardRow], ...] = ()
    aside: tuple[tuple[tuple[Id, Id], DeadLetter], ...] = ()

    def item(self, item: Id) -> ItemRow | None:
        """Return an item's row, or None if it does not exist."""
        return dict(self.items).get(item)

    def shard(self, scope: str) -> ShardRow | None:
        """Return a shard's row, or None if it was never opened."""
        return dict(self.shards).get(scope)


class ModelLikes:
    """A ``LikeStore`` over an immutable ``state``. Ids are all integers or all strings.

    Args:
        items: The initial likers of each item.
        epochs: The epochs of shards that are already open, by scope (``likes:NAME:000``).
    """

    def __init__(self, items: dict[Id, Sequence[Id]], epochs: dict[str, int] | None = None) -> None:
        rows = {
            item: ItemRow(len(set(likers)), frozenset(likers)) for item, likers in items.items()
        }
        shards = {scope: ShardRow(epoch, 0) for scope, epoch in (epochs or {}).items()}
        self._type: type[Any] = type(next(iter(rows))) if rows else int
        self.state = LikeTables(_sorted(rows), _sorted(shards))

    # Ids

    def item_key(self, item: Any) -> str:
        return bounded(str(item))

    def user_key(self, user: Any) -> str:
        return bounded(str(user))

    def item_id(self, key: str) -> Id:
        found: Id = self._type(unescape(key))
        return found

    def user_id(self, key: str) -> Id:
        return self.item_id(key)

    # Transactions

    def epoch(self, place: ShardId) -> int:
        shard = self.state.shard(_scope(place))
        return shard.epoch if shard else 0

    def raise_epoch(self, place: ShardId, seen: int, epoch: int) -> bool:
        if self.epoch(place) != seen:
            return False
        self._put_shard(place, ShardRow(epoch, 0))
        return True

    def snapshot(self, place: ShardId, item: Id, user: Id | None, full_max: int) -> Snapshot:
        epoch, row = self.epoch(place), self.state.item(item)
        if row is None:
            return Snapshot(epoch, None, None, False)
        likers = (
            tuple(sorted(row.likers, key=str)) if len(row.likers) <= full_max >= row.count else None
        )
        return Snapshot(epoch, row.count, likers, user in row.likers)

    def scan_likers(self, item: Id, limit: int, after: Id | None) -> Sequence[Id]:
        row = self.state.item(item)
        likers: list[Any] = sorted(row.likers) if row else []
        return tuple(user for user in likers if after is None or user > after)[:limit]

    def commit(
        self, place: ShardId, epoch: int, fence: int, batches: Sequence[ItemBatch]
    ) -> Committed:
        shard = self.state.shard(_scope(place)) or ShardRow(0, 0)
        if refused := self.refuses(shard, epoch, fence):
            return Committed(refused=refused)
        self._put_shard(place, ShardRow(shard.epoch, max(shard.fence, fence)))
        changed = skipped = 0
        orphans = []
        poison: list[DeadLetter] = []
        for batch in sorted(batches, key=lambda entry: entry.item):
            row = self.state.item(batch.item)
            if row is None:
                orphans.append(batch.item)
                continue
            fresh = [entry for entry in batch.changes if self.is_fresh(row, entry)]
            skipped += len(batch.changes) - len(fresh)
            likers = set(row.likers)
            for entry in fresh:
                if reason := self.objects(batch.item, entry):
                    poison.append(
                        DeadLetter(batch.item, entry.user, entry.liked, entry.version, reason)
                    )
                    continue
                (likers.add if entry.liked else likers.discard)(entry.user)
            changed += len(likers ^ row.likers)
            count = row.count + self.moves(row.likers, likers, fresh)
            self.put_item(batch.item, ItemRow(count, frozenset(likers), self.remembers(row, batch)))
        earlier = self._earlier_dead_letters(batches, poison) if skipped else []
        if poison:
            aside = {
                **dict(self.state.aside),
                **{(entry.item, entry.user): entry for entry in poison},
            }
            self.state = self.state._replace(aside=_sorted(aside))
        return Committed("", changed, skipped, tuple(orphans), (*poison, *earlier))

    def _earlier_dead_letters(
        self, batches: Sequence[ItemBatch], now: Sequence[DeadLetter]
    ) -> Sequence[DeadLetter]:
        """Return earlier dead letters in the batch, whose flusher may have crashed after COMMIT."""
        changes = {
            (batch.item, entry.user, entry.version) for batch in batches for entry in batch.changes
        }
        changes -= {(entry.item, entry.user, entry.version) for entry in now}
        return [
            entry
            for _, entry in self.state.aside
            if (entry.item, entry.user, entry.version) in changes
        ]

    def inspect(
        self,
        place: ShardId,
        epoch: int,
        fence: int | None,
        item: Id,
        users: Sequence[Id],
        repair: bool,
    ) -> Inspected:
        shard = self.state.shard(_scope(place)) or ShardRow(0, 0)
        if fence is not None:
            if refused := self.refuses(shard, epoch, fence):
                return Inspected(refused)
            self._put_shard(place, ShardRow(shard.epoch, max(shard.fence, fence)))
        row = self.state.item(item)
        if row is None:
            return Inspected()
        rows = len(row.likers)
        if repair:
            self.put_item(item, ItemRow(rows, row.likers, row.version))
        liked = tuple(user for user in users if user in row.likers)
        return Inspected("", row.count, rows, liked, row.version)

    def poison(
        self, place: ShardId, limit: int, pair: tuple[Id, Id] | None = None
    ) -> Sequence[DeadLetter]:
        found = [entry for key, entry in self.state.aside if pair in (None, key)]
        return tuple(found[:limit])

    def objects(self, item: Id, change: Change) -> str:
        """Return a constraint's reason for rejecting a change. By default nothing is rejected."""
        return ""

    # Each safety check is a method, so that a negative control can override it.

    def refuses(self, shard: ShardRow, epoch: int, fence: int) -> str:
        """Return "epoch" or "fence" if that value is out of date, and otherwise an empty string."""
        if shard.epoch != epoch:
            return "epoch"
        return "fence" if shard.fence > fence else ""

    def is_fresh(self, row: ItemRow, change: Change) -> bool:
        """Return whether a change is newer than the item's last whole batch."""
        return change.version > row.version

    def moves(self, before: Set[Id], after: Set[Id], fresh: Sequence[Change]) -> int:
        """Return the change to the count column, based on the rows that actually changed."""
        return len(after) - len(before)

    def remembers(self, row: ItemRow, batch: ItemBatch) -> Version:
        """Return the item's version after a commit. Only a whole batch advances it."""
        newest = max((entry.version for entry in batch.changes), default=(0, 0))
        return max(row.version, newest) if batch.whole else row.version

    # Direct writes

    def put_item(self, item: Id, row: ItemRow | None) -> None:
        """Write an item directly, bypassing the cache. None deletes it and its likes."""
        rows = dict(self.state.items)
        if row is None:
            rows.pop(item, None)
        else:
            rows[item] = row
        self.state = self.state._replace(items=_sorted(rows))

    def _put_shard(self, place: ShardId, row: ShardRow) -> None:
        self.state = self.state._replace(
            shards=_sorted({**dict(self.state.shards), _scope(place): row})
        )


def _scope(place: ShardId) -> str:
    return f"{place.scope}:{place.shard:03d}"


def _sorted(rows: dict[Any, Any]) -> tuple[Any, ...]:
    return tuple(sorted(rows.items(), key=lambda entry: str(entry[0])))
