"""Loads a table's items in order, and evicts the oldest of them when others need their room.

The swept items are those above a *boundary* id. The sweep stops short of the budget, so items that are
read find room at once. When they have used it up, the boundary moves up. Nothing below it is swept
until there is room again, so a table that does not fit is not loaded over and over.

A store without ``items_before`` is walked in ascending order, and its items are evicted at random.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from itertools import takewhile
from typing import Final

from fencepost._core.iterables import batches
from fencepost._core.port import Port
from fencepost._core.text import printable
from fencepost.errors import ClientClosed, FencepostError, Refused, ServerError, UnknownItem
from fencepost.journal.scripts import Closed
from fencepost.likes.budget import MemoryBudget
from fencepost.likes.loader import first_batch
from fencepost.likes.options import milliseconds
from fencepost.likes.protocol.layout import drop
from fencepost.likes.protocol.load import load_many
from fencepost.likes.protocol.load_buckets import Load, Reserve, load_likers
from fencepost.likes.protocol.rows import RowQuery, read_rows
from fencepost.likes.protocol.shard import OLD_FORMAT, LoadRequest, Shard, shard_of
from fencepost.likes.scripts import EXPIRING, Filled, Watching
from fencepost.likes.store import Id
from fencepost.likes.sweep.record import Progress

log = logging.getLogger("fencepost.likes")
PAGE = 1_000  # Ids per query.
BATCH = 100  # Items per load. It bounds the time for which the server and the event loop are busy.
_FILL: Final = 0.9  # The share of the budget up to which the sweep loads.
PERIOD: Final = 2 / 3  # Of the lifetime. The rest allows for a sweep that is slower than the last.
_FRESH: Final = 0.9  # An item with this share of its lifetime left lasts until the next sweep.
_MIN_ITEM_BYTES: Final = 380
_SMALL_ITEM_BYTES: Final = 10_000


class EpochEnded(Exception):
    """A shard must be opened again before the sweep can go on."""


class Walk:
    """The steps of a sweep. They update ``progress``, and await ``pause`` after each piece of work.

    Attributes:
        cached: The number of visited items whose likers were loaded, or were cached already.
    """

    def __init__(
        self,
        io: Port,
        shards: Sequence[Shard],
        budget: MemoryBudget,
        progress: Progress,
        pause: Callable[[], Awaitable[None]],
    ) -> None:
        self.progress = progress
        self.cached = 0
        self._io = io
        self._shards = shards
        self._shard_of = partial(shard_of, shards)
        self._store = shards[0].store
        self._options = shards[0].options
        self._items_before = shards[0].optional("items_before")
        self._budget = budget
        self._pause = pause

    async def epochs(self, *, verify: bool) -> list[tuple[str, str]]:
        """Open the shards, and return what ``Progress.epochs`` should be."""
        opened = [await shard.open(self._io, verify=verify) for shard in self._shards]
        return [(known.epoch, known.server) for known in opened]

    async def restart(self) -> None:
        """Begin a sweep at the newest item."""
        io = self._io
        progress = self.progress
        progress.epochs = await self.epochs(verify=False)
        progress.limit = await self._budget.limit(io, sweeping=True)
        if count_items := self._shards[0].optional("count_items"):
            progress.total = await io.call(count_items, progress.limit // _MIN_ITEM_BYTES)
        progress.due_at = io.server_ms() + milliseconds(PERIOD * self._options.lifetime)
        progress.visited = 0
        progress.cursor = ""
        # Format 1 caches no likers. finish_upgrade() starts new epochs, and with them a sweep.
        progress.finished = any(k and k.format == OLD_FORMAT for k in self._shards[0].epochs)
        self.cached = 0
        await self._pause()
        while await self._budget.collect(io):
            await self._pause()

    async def next_page(self) -> None:
        """Load the items after the cursor, as far as they need it."""
        progress = self.progress
        read = self._items_before or self._store.items
        items = self._keys(await self._io.call(read, PAGE, self._id(progress.cursor)))
        due = await self._expiring(items)
        self.cached += len(items) - len(due)
        for batch in batches(due, BATCH):
            if (without_room := await self._load_batch(batch)) is not None:
                progress.visited += items.index(without_room)
                await self._finish(without_room)
                return
        if not items:
            await self._finish("")
            return
        progress.visited += len(items)
        progress.cursor = items[-1]
        await self._pause()

    async def make_room(self, wanted: int) -> None:
        """Evict items until the reserve for reads is free again, and ``wanted`` bytes fit."""
        io = self._io
        progress = self.progress
        progress.limit = await self._budget.limit(io, sweeping=True)
        # A full server refuses loads although the budget has room, so this always frees `wanted`.
        target = min(_FILL * progress.limit, await self._budget.used(io) - wanted)
        while await self._budget.used(io) > target:
            if not await self._evict_oldest():
                await self._evict_at_random(target)
                return

    async def _evict_at_random(self, target: float) -> None:
        """Evict items that were read. They turn over about once per ``ttl``, as without a sweep."""
        io = self._io
        progress = self.progress
        wait_ms = milliseconds((1 - _FILL) * self._options.ttl)
        if io.server_ms() >= progress.shed_at + wait_ms:
            progress.shed_at = io.server_ms()
            while await self._budget.used(io) > target:
                if not await self._budget.evict(io, await self._budget.sample(io, self._evictions)):
                    break
                await self._pause()

    @property
    def _evictions(self) -> int:
        """The items to evict at a time, which is at most about 2% of all."""
        return max(2, min(BATCH, self.progress.limit // _MIN_ITEM_BYTES // 50))

    async def _finish(self, boundary: str) -> None:
        if boundary and not self.progress.boundary:
            log.warning(
                "likes %r: only %d items fit in the memory for likes (at most %.1f MB). Pages with "
                "other items read SQL; raise memory= to cache more",
                self._shards[0].name,
                self.progress.visited,
                self.progress.limit / 1e6,
            )
        self.progress.finished = True
        self.progress.boundary = boundary
        await self._pause()

    async def _expiring(self, items: Sequence[str]) -> list[str]:
        by_shard: dict[int, list[str]] = {}
        for item in items:
            by_shard.setdefault(self._shard_of(item).shard_id.shard, []).append(item)
        min_ttl = milliseconds(_FRESH * self._options.lifetime)
        due: set[str] = set()
        for number, own in by_shard.items():
            heads = [*map(self._shards[number].keys.head, own)]
            epoch, _ = self.progress.epochs[number]
            due.update(own[n] for n in await self._io.run(EXPIRING(heads, (epoch, min_ttl))))
        return [item for item in items if item in due]

    async def _load_batch(self, items: Sequence[str]) -> str | None:
        """Load the items. If the budget runs out, return the first item without room."""
        shards = {item: self._shard_of(item) for item in items}
        rows = await read_rows(self._io, RowQuery(shards, items), exact=False)
        counts = {item: count for item in items if (count := rows.counts[item]) is not None}
        refused: dict[str, int] = {}

        async def reserve(sizes: Mapping[str, int]) -> list[str]:
            left = await self._reserve(sizes, oldest=items[-1])
            refused.update(left)
            return [*left]

        while batch := first_batch(counts):
            for load in await self._load(batch, reserve, scan=False):
                item = load.request.item
                del counts[item]
                is_unloaded = isinstance(load.reply, Watching) and load.count is not None
                if is_unloaded and item not in refused:
                    await self._load_large(item, reserve)
            for item in batch:
                if item in refused and self._is_ordinary(refused[item]):
                    return item
            await self._pause()
        return None

    async def _load_large(self, item: str, reserve: Reserve) -> None:
        """Load an item whose rows are read in pages."""
        shard = self._shard_of(item)
        if not self._options.loads_large_items or "scan_likers" not in shard.extensions:
            return

        async def pause_and_reserve(sizes: Mapping[str, int]) -> Sequence[str]:
            await self._pause()  # The load calls this between its queries.
            return await reserve(sizes)

        # Such a load keeps a cached count and its deadline, so only a new head renews the item.
        try:
            await drop(self._io, [(shard, item)])
            await load_many(self._io, [await self._request(item)], wait=False)
            await self._load([item], pause_and_reserve, scan=True)
        except ClientClosed:
            raise
        except FencepostError as error:  # One slow query must not hold up the rest of the table.
            message = "likes %r: the sweep skipped item %r: %s"
            log.warning(message, shard.name, item, printable(error))

    async def _load(self, items: Sequence[str], reserve: Reserve, *, scan: bool) -> list[Load]:
        """Try each item once. One that is in use and cannot be loaded now is left to its next miss."""
        requests = [await self._request(item) for item in items]
        # The process that began this sweep may have died in the middle of these loads.
        loads = await load_likers(
            self._io, requests, reserve, scan=scan, take_over=True, quiet=True
        )
        for load in loads:
            if isinstance(load.reply, Closed):
                raise EpochEnded
            if isinstance(load.reply, Exception) and not _concerns_one_key(load.reply):
                raise load.reply
            self.cached += isinstance(load.reply, Filled)
        return loads

    async def _reserve(self, sizes: Mapping[str, int], oldest: str) -> dict[str, int]:
        """Reserve room, at the cost of swept items below ``oldest``. Return the refused sizes."""
        limit = int(_FILL * self.progress.limit)
        while True:
            refused = await self._budget.reserve_within(self._io, sizes, limit)
            sizes = {item: sizes[item] for item in refused}
            if not any(map(self._is_ordinary, sizes.values())):
                return sizes
            if not await self._evict_oldest(below=oldest):
                return sizes

    def _is_ordinary(self, size: int) -> bool:
        """Return whether a refusal of this size means a full budget, and not an oversized item."""
        return size <= max(_SMALL_ITEM_BYTES, (1 - _FILL) * self.progress.limit)

    async def _evict_oldest(self, below: str = "") -> bool:
        """Move the boundary up by a few items, but not to ``below``. Return whether it has moved."""
        io = self._io
        if self.progress.boundary is None or self._items_before is None:
            return False
        boundary = self._id(self.progress.boundary)
        # Only the database knows how its collation orders two ids.
        if below and not await io.call(self._items_before, 1, self._id(below), boundary):
            return False
        oldest = self._keys(await io.call(self._store.items, self._evictions, boundary))
        items = [*takewhile(lambda item: item != below, oldest)]
        if not items:
            return False
        await self._budget.evict(io, items)
        self.progress.boundary = items[-1]
        await self._pause()
        return True

    async def _request(self, item: str) -> LoadRequest:
        shard = self._shard_of(item)
        return LoadRequest(shard, await shard.open(self._io), item, None)

    def _id(self, key: str) -> Id | None:
        return self._store.item_id(key) if key else None

    def _keys(self, ids: Sequence[Id]) -> list[str]:
        keys = []
        for item in ids:
            with contextlib.suppress(Refused, UnknownItem):  # No caller can ask for an invalid id.
                keys.append(self._store.item_key(item))
        return keys


def _concerns_one_key(error: Exception) -> bool:
    return isinstance(error, ServerError) and error.code == "WRONGTYPE"
