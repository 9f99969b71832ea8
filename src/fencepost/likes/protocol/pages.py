"""Reads the statuses of many items: one round trip for the cached ones, and SQL for the others."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from fencepost._core.group_commit import copy_error
from fencepost._core.iterables import batches
from fencepost._core.port import Port
from fencepost.errors import UnknownItem
from fencepost.journal.protocol import retries_exhausted
from fencepost.likes.pending import after
from fencepost.likes.protocol.cached import CacheReader, Item
from fencepost.likes.protocol.layout import LikeStatus, status_of
from fencepost.likes.protocol.load import MAX_LOAD_BATCH
from fencepost.likes.protocol.misses import Found, Lookup
from fencepost.likes.protocol.rows import RowQuery
from fencepost.likes.protocol.shard import LoadRequest, LoadResult, Shards
from fencepost.likes.scripts import Moved


class Misses(Protocol):
    """The steps of a read that use SQL. Concurrent callers share them."""

    def look_up(self, lookup: Lookup) -> Awaitable[Found | Exception]:
        """Run ``misses.look_up``."""

    def load(self, requests: Sequence[LoadRequest]) -> Awaitable[Sequence[LoadResult]]:
        """Run ``load_many``, which flushes the uncached items that have pending changes."""

    def charge(
        self, counts: Mapping[str, int | None], shared_by: int, unknown: Sequence[str]
    ) -> None:
        """Receive the counts of a caller's misses, their statement's size, and a list's unknown ids."""


@dataclass(slots=True)
class _Read:
    """A page with misses. Each of its ``answers`` starts as a ``Cached``, and ends as a status."""

    items: list[Item]
    answers: list[Any]
    user: str | None
    charge: bool
    used_sql: bool = False


class PageReader:
    """Reads the statuses of many items.

    Args:
        shards: All shards of the like cache.
        cache: Serves the items that are cached.
        misses: Serves the others.
    """

    def __init__(self, shards: Shards, cache: CacheReader, misses: Misses) -> None:
        self._shards = shards
        self._cache = cache
        self._misses = misses

    async def read(
        self, io: Port, items: list[Item], user: str | None, charge: bool = True
    ) -> tuple[list[LikeStatus | None], bool]:
        """Return each item's status or None for an unknown item, and whether no SQL was needed.

        Misses count towards a background load of their items if ``charge`` is true.
        """
        answers, missed = await self._cache.read(io, items, user)
        if not missed:
            return answers, True
        read = _Read(items, answers, user, charge)
        for positions in batches(missed, MAX_LOAD_BATCH):
            await self._resolve(io, read, positions)
        return answers, not read.used_sql

    async def _resolve(self, io: Port, read: _Read, missed: list[int]) -> None:
        """Replace the answers at these positions with statuses, or None for unknown items."""
        # At first, an item is likely to be dirty because a like has just cached it.
        was_dirty = False
        for _ in range(self._shards.options.rounds):
            moved, uncached = self._follow_moves(read, missed)
            closed, dirty = await self._answer_from_sql(read, uncached)
            if dirty and was_dirty:
                with self._cache.with_fallback():
                    dirty = await self._flush(io, read, dirty)
            was_dirty = was_dirty or bool(dirty)
            missed = await self._read_again(io, read, moved + closed + dirty)
            if not missed:
                return
        raise retries_exhausted(self._shards.home, "a status read")

    def _follow_moves(self, read: _Read, missed: list[int]) -> tuple[list[int], list[int]]:
        """Correct the items that were read with a wrong mask. Return their positions, and the rest."""
        moved = []
        uncached = []
        for n in missed:
            cached = read.answers[n]
            if type(cached) is Moved:
                read.items[n] = self._cache.with_mask(read.items[n], cached.mask)
                moved.append(n)
            else:
                uncached.append(n)
        return moved, uncached

    async def _answer_from_sql(
        self, read: _Read, uncached: list[int]
    ) -> tuple[list[int], list[int]]:
        """Answer items with at most a cached count. Return those of closed shards, and the dirty."""
        if not uncached:
            return [], []
        read.used_sql = True
        found = await self._misses.look_up(Lookup(self._query(read, uncached), probe=True))
        if isinstance(found, Exception):
            raise copy_error(found)
        closed = []
        dirty = []
        counts = {}
        unknown = []
        for n in uncached:
            key = read.items[n].key
            cached_count = read.answers[n]
            if key in found.errors:
                raise copy_error(found.errors[key])
            if key in found.closed:
                closed.append(n)
            elif cached_count is None and key in found.dirty:
                dirty.append(n)
            elif status := _status_in(found, key, read.user, cached_count):
                read.answers[n] = status
                counts[key] = status.count
            elif len(read.items) > 1:
                unknown.append(key)
        if unknown and self._shards.options.keep_warm:
            self._cache.note_omitted(unknown, read.items)
        if read.charge and (counts or unknown):
            self._misses.charge(counts, found.rows.items, unknown)
        return closed, dirty

    def _query(self, read: _Read, uncached: list[int]) -> RowQuery:
        """Return what SQL must supply."""
        items = [read.items[n] for n in uncached]
        return RowQuery(
            shards={item.key: self._shards[item.shard] for item in items},
            counted=[read.items[n].key for n in uncached if read.answers[n] is None],
            pairs=[] if read.user is None else [(item.key, read.user) for item in items],
        )

    async def _read_again(self, io: Port, read: _Read, positions: list[int]) -> list[int]:
        """Read some items from the cache. Return the positions that still lack a status."""
        if not positions:
            return []
        answers, missed = await self._cache.read(io, [read.items[n] for n in positions], read.user)
        for n, answer in zip(positions, answers, strict=True):
            read.answers[n] = answer
        return [positions[n] for n in missed]

    async def _flush(self, io: Port, read: _Read, dirty: list[int]) -> list[int]:
        """Try once to flush uncached items that have pending changes. Return those that exist."""
        requests = await self._shards.load_requests(io, [read.items[n].key for n in dirty])
        errors = await self._misses.load(requests)
        for error in errors:
            if error is not None and not isinstance(error, UnknownItem):
                raise copy_error(error)
        return [n for n, error in zip(dirty, errors, strict=True) if error is None]


def _status_in(
    found: Found, item: str, user: str | None, cached_count: int | None
) -> LikeStatus | None:
    """Return an item's status, or None if it does not exist."""
    count = found.rows.counts[item] if cached_count is None else cached_count
    if count is None:
        return None
    if user is None:
        return status_of(False, count)
    # A cached count includes the pending changes. Without one, the item has none.
    pair = item, user
    return status_of(after(found.pending.get(pair), found.rows.states.get(pair)), count)
