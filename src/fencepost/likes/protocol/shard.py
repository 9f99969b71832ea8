"""The context that the like protocols receive for one shard."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, MutableSequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from fencepost._core.keys import LikeShard
from fencepost._core.port import Port
from fencepost.errors import UnknownItem
from fencepost.journal.protocol import ShardEpoch, ShardId
from fencepost.likes.options import LikeOptions
from fencepost.likes.scripts import SCRIPTS, Scripts
from fencepost.likes.store import CommitRequest, Committed, LikeStore, batch_method
from fencepost.observe import Hook, OnceAMinute

OLD_FORMAT: Final = "1"
NEW_FORMAT: Final = "2"
"""The journal format in which likers are cached. ``upgrade.py`` describes the other one."""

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
class Masks:
    """The masks of up to ``limit`` items with several buckets. A wrong one costs a round trip."""

    limit: int = 0
    by_item: dict[str, int] = field(default_factory=dict)

    def remember(self, item: str, mask: int) -> None:
        """Record the mask that the server has reported."""
        if len(self.by_item) >= self.limit:
            self.by_item.clear()
        if self.limit:
            self.by_item[item] = mask


@dataclass(frozen=True, slots=True)
class Shard:
    """The keys, options and collaborators of one shard of a like cache.

    Attributes:
        masks: What this process knows about the number of each item's buckets.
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
    masks: Masks = field(default_factory=Masks, compare=False, repr=False)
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
    formats: tuple[str, ...] = field(default=(OLD_FORMAT, NEW_FORMAT), init=False, repr=False)

    @property
    def reservations(self) -> str:
        """The key that records each item's share of the memory budget. Only shard 0 has it."""
        return f"{self.keys.tag}:S"

    def head(self, known: ShardEpoch, item: str) -> str:
        """Return the key that holds an item's count in the epoch's format."""
        return self.keys.old_head(item) if known.format == OLD_FORMAT else self.keys.head(item)

    def cached_keys(self, item: str) -> tuple[str, str, str, str]:
        """Return the keys that an invalidation removes, in the order of invalidate.lua."""
        keys = self.keys
        return keys.head(item), keys.tokens(item), keys.log(item), keys.old_head(item)


class LoadRequest(NamedTuple):
    """A request to cache an item's count and, if ``user`` is given, that user's state."""

    shard: Shard
    known: ShardEpoch
    item: str
    user: str | None


def unknown_item(item: str) -> UnknownItem:
    """Return the error for an item that is not in the database."""
    return UnknownItem(f"there is no item {item!r}; nothing was written")
