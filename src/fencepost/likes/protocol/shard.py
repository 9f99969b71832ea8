"""The context that the like protocols receive for one shard."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, MutableSequence
from dataclasses import dataclass, field
from typing import NamedTuple

from fencepost._core.keys import LikeShard
from fencepost._core.port import Port
from fencepost._core.script import Call
from fencepost.errors import UnknownItem
from fencepost.journal.protocol import ShardEpoch, ShardId
from fencepost.likes.options import LikeOptions
from fencepost.likes.scripts import SCRIPTS, Invalidated, Scripts
from fencepost.likes.store import CommitRequest, Committed, LikeStore, batch_method
from fencepost.observe import Hook, OnceAMinute

KnownEpochs = MutableSequence[ShardEpoch | None]
"""The last known epoch of each shard, by shard number. None means that it must be opened."""
LoadResult = ShardEpoch | Exception | None
"""The shard's epoch after a load, the load's error, or None if the shard must be opened again."""
SharedLoad = Callable[[Port, "LoadRequest"], Awaitable[LoadResult]]


def commit_directly(io: Port, store: LikeStore, request: CommitRequest) -> Awaitable[Committed]:
    """Commit a batch in a transaction of its own, which waits for locked rows."""
    return io.call(store.commit, *request)


def commit_unlocked(io: Port, store: LikeStore, request: CommitRequest) -> Awaitable[Committed]:
    """Commit a batch, without waiting long for a locked item if the store can do that."""
    return io.call(batch_method(store, "commit", "commit_unlocked") or store.commit, *request)


@dataclass(slots=True)
class RateLimiter:
    """Allows ``rate`` events per second, in bursts of up to one second's worth.

    This is the generic cell rate algorithm (ITU-T I.371).
    """

    rate: float
    _refilled_at: float = 0.0

    def acquire(self, now: float) -> bool:
        """Take a permit. Return False if none is left."""
        refilled_at = max(self._refilled_at, now)
        if refilled_at - now > 1.0:
            return False
        self._refilled_at = refilled_at + 1 / self.rate
        return True

    def refund(self, permits: int) -> None:
        """Return permits that turned out to be unnecessary."""
        self._refilled_at -= permits / self.rate


@dataclass(frozen=True, slots=True)
class Shard:
    """The keys, options and collaborators of one shard of a like cache.

    Attributes:
        unknown_limiter: Limits likes of items that do not exist. See ``LikeOptions.unknown_rate``.
        rejection_log: Limits warnings about changes that the database rejects.
        stall_log: Limits warnings about rejected changes that stay in the journal.
        orphan_log: Limits warnings about changes to items that no longer exist.
        shared_load: Runs a load in a batch with concurrent callers. If None, each caller loads
            separately.
        shared_open: Opens the shard once for concurrent callers. If None, each caller opens it.
        commit: Passes a claimed batch to the store. The alternative is ``commit_unlocked``.
    """

    name: str
    keys: LikeShard
    shard_id: ShardId
    store: LikeStore
    options: LikeOptions
    hook: Hook = field(default_factory=Hook, compare=False, repr=False)
    scripts: Scripts = field(default=SCRIPTS, compare=False, repr=False)
    unknown_limiter: RateLimiter | None = field(default=None, compare=False, repr=False)
    rejection_log: OnceAMinute = field(default_factory=OnceAMinute, compare=False, repr=False)
    stall_log: OnceAMinute = field(default_factory=OnceAMinute, compare=False, repr=False)
    orphan_log: OnceAMinute = field(default_factory=OnceAMinute, compare=False, repr=False)
    shared_load: SharedLoad | None = field(default=None, compare=False, repr=False)
    shared_open: Callable[[], Awaitable[ShardEpoch | None]] | None = field(
        default=None, compare=False, repr=False
    )
    commit: Callable[[Port, LikeStore, CommitRequest], Awaitable[Committed]] = field(
        default=commit_directly, compare=False, repr=False
    )
    feature: str = field(default="likes", init=False, compare=False, repr=False)

    @property
    def reservations(self) -> str:
        """The key that records each item's share of the memory budget. Only shard 0 has it."""
        return f"{self.keys.tag}:M"

    def item_keys(self, item: str) -> tuple[str, ...]:
        """Return all keys that hold state of an item, in the order of forget.lua."""
        keys = self.keys
        header, journal, tokens = keys.header(item), keys.journal(item), keys.tokens(item)
        return keys.epoch_record, header, journal, keys.due, keys.since, tokens

    def invalidate_call(self, item: str) -> Call[Invalidated]:
        """Return the call that drops an item's cached state and keeps its journal."""
        return self.scripts.invalidate((self.keys.header(item), self.keys.tokens(item)))


class LoadRequest(NamedTuple):
    """A request to cache an item's count and, if ``user`` is given, that user's state."""

    shard: Shard
    known: ShardEpoch
    item: str
    user: str | None


def unknown_item(item: str) -> UnknownItem:
    """Return the error for an item that is not in the database."""
    return UnknownItem(f"there is no item {item!r}; nothing was written")
