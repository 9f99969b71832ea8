"""Decides which items are worth caching, and loads their likers in the background.

Each miss is charged to its item. An item is loaded once its misses have cost about as much CPU time as
its load will, and never after only one. Loads can then at most double the cost of the misses, and an
item that is read once takes no memory.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from fencepost._core import commands
from fencepost._core.forks import PerProcess
from fencepost._core.keys import shard_number
from fencepost._core.port import Port
from fencepost._core.script import OtherServer
from fencepost.errors import ClientClosed, UnknownItem
from fencepost.journal.protocol import ensure_open
from fencepost.likes import scripts as s
from fencepost.likes.budget import MemoryBudget
from fencepost.likes.protocol import packing
from fencepost.likes.protocol.load import MAX_LOAD_BATCH, ReadRows, load_many
from fencepost.likes.protocol.rows import RowQuery, Rows, read_rows, read_rows_and_likers
from fencepost.likes.protocol.shard import KnownEpochs, LoadRequest, Shard

log = logging.getLogger("fencepost.likes")

# CPU time in microseconds, of the client and the servers together. Only the ratios matter.
_STATEMENT: Final = 500.0
_CALLER: Final = 60.0
_LOOKUP: Final = 15.0
_LOAD: Final = 300.0
_LIKER: Final = 2.5

_COUNT_AT_ONCE: Final = 500  # If the store counts rows, a larger count is cached at once.
_MAX_CHARGED: Final = 100_000
_MAX_QUEUED: Final = 10_000  # A later miss asks again.
_LIKERS_PER_BATCH: Final = 20_000
_ITEM_BYTES: Final = 400
_STATE_BYTES: Final = 56  # What a hash field takes beside its name.
_MIN_ID_BYTES: Final = 4
_REST: Final = 4  # An item is not packed again for this many times the duration of its load.
BATCH_DELAY = 0.05
FAILURE_DELAY = 10.0


class Loader(PerProcess):
    """A process's record of misses, and its queue of items to load. Any thread may add to it.

    Attributes:
        misses: The number of items that reads and likes have looked up in SQL.
        packed: The number of items above ``full_max`` that this process has loaded.
    """

    def __init__(self, shards: Sequence[Shard], epochs: KnownEpochs) -> None:
        self._shards, self._epochs, self._options = shards, epochs, shards[0].options
        self.budget = MemoryBudget(shards, epochs)
        self.misses = self.packed = 0
        self._explained = False
        self._counts_rows: bool = getattr(shards[0].store, "counts_rows", False)
        super().__init__()

    def _init_process_state(self) -> None:
        self._lock = threading.Lock()
        self._charged: dict[str, tuple[float, int]] = {}  # What each item has cost, and its count.
        self._forget_at = 0.0
        self._queue: dict[str, int] = {}  # The count of each item whose likers are due.
        self._uncounted: dict[str, int] = {}  # The same for items of which only the count is due.

    def __len__(self) -> int:
        return len(self._queue) + len(self._uncounted)

    def charge(self, counts: Mapping[str, int | None], shared_by: int, now: float) -> bool:
        """Charge one caller's misses to their items. Return whether any item is due for a load.

        A count is None if the caller does not know it.
        """
        cost = _LOOKUP + _STATEMENT / shared_by + _CALLER / (len(counts) or 1)
        with self._lock:
            charged = self._charged
            if now >= self._forget_at or len(charged) > _MAX_CHARGED:
                charged.clear()  # Misses that are a TTL apart would not have become hits.
                self._forget_at = now + self._options.ttl
            self.misses += len(counts)
            for item, count in counts.items() if self._options.memory_budget else ():
                spent, earlier = charged.get(item) or (0.0, self._options.full_max)
                size = earlier if count is None else count
                charged[item] = spent + cost, size
                if spent and spent + cost >= _LOAD + _LIKER * size:
                    if len(self._queue) < _MAX_QUEUED:
                        self._queue[item] = size
                elif not spent and self._counts_rows and (count or 0) > _COUNT_AT_ONCE:
                    self._uncounted[item] = 0
            return len(self) > 0

    async def step(self, io: Port) -> float | None:
        """Load one batch of items. This is a step of a background task or thread."""
        if not len(self):
            return None
        await io.sleep(BATCH_DELAY)  # More items arrive meanwhile.
        with contextlib.suppress(ClientClosed):
            await self.load_next(io)
            return 0.0
        return None

    async def load_next(self, io: Port, *, pack: bool = True) -> None:
        """Load the next batch of the queue. Without ``pack``, a large item gets only its count."""
        with self._lock:
            uncounted, batch = _first_batch(self._uncounted), _first_batch(self._queue)
        try:
            await self._load(io, uncounted, read_rows)
            await self.load_likers(io, batch, pack=pack)
        finally:
            with self._lock:
                for item in uncounted:
                    self._uncounted.pop(item, None)
                for item in batch:  # An item that is still not cached must pay for another attempt.
                    self._queue.pop(item, None)
                    if item in self._charged:
                        self._charged[item] = _LOOKUP, self._charged[item][1]

    async def preload(self, io: Port, items: Iterable[str]) -> int:
        """Load the items now. Return the number whose likers are cached afterwards."""
        unique, loaded = [*dict.fromkeys(items)], 0
        for start in range(0, len(unique), MAX_LOAD_BATCH):
            shards = {item: self._shard_of(item) for item in unique[start : start + MAX_LOAD_BATCH]}
            rows = await read_rows(io, RowQuery(shards, set(shards)))
            left = {item: count for item in shards if (count := rows.counts[item]) is not None}
            while batch := _first_batch(left):
                missing = batch
                for _ in range(
                    3
                ):  # An item may need a flush first, and a flush can reject its load.
                    refusals = self.budget.refusals
                    await self.load_likers(io, missing)
                    missing = await self._incomplete(io, missing)
                    if len(missing) <= self.budget.refusals - refusals:
                        break
                loaded += len(batch) - len(missing)
                for item in batch:
                    del left[item]
        return loaded

    async def load_likers(self, io: Port, items: Sequence[str], *, pack: bool = True) -> None:
        """Try once to cache all likers of the items, as far as the budget allows."""
        large: dict[str, int] = {}

        async def read(io: Port, query: RowQuery) -> Rows:
            rows = await read_rows_and_likers(io, query)
            large.update((i, n) for i, n in rows.counts.items() if n and i not in rows.likers)
            sizes = {item: _size_of(likers) for item, likers in rows.likers.items()}
            for item, reply in (await self.budget.reserve(io, sizes, io.token())).items():
                if reply is not s.Reservation.GRANTED:
                    del rows.counts[item], rows.likers[item]
            return rows

        await self._load(io, await self._incomplete(io, items), read)
        for item, count in large.items():
            self._charged[item] = _LOOKUP, count
            if pack:
                await self._pack(io, item, count)

    async def _load(self, io: Port, items: Sequence[str], read: ReadRows) -> None:
        requests = [await self._request(io, item) for item in items]
        results = await load_many(io, requests, read, wait=False) if requests else []
        for request, result in zip(requests, results, strict=True):
            if result is None:
                self._epochs[request.shard.shard_id.shard] = None
        for result in results:
            if isinstance(result, Exception) and not isinstance(result, UnknownItem):
                raise result

    async def _incomplete(self, io: Port, items: Sequence[str]) -> list[str]:
        """Return the items whose likers are not all cached. Another process may have loaded some."""
        requests = [await self._request(io, item) for item in items]
        calls = [commands.hmget(r.shard.keys.header(r.item), s.EPOCH, s.FULL) for r in requests]
        return [
            request.item
            for request, (epoch, full) in zip(requests, await io.all(calls), strict=True)
            if (epoch, full) != (request.known.epoch, "1")
            and not (epoch == request.known.epoch + s.PACKED_SUFFIX and packing.is_complete(full))
        ]

    async def _pack(self, io: Port, item: str, count: int) -> None:
        """Pack an item's likers if there is room, and keep other loaders away for a while."""
        shard, known, *_ = await self._request(io, item)
        if not self._can_pack(shard):
            return
        token, started, hold = io.token(), io.now(), shard.options.load_timeout + count / 1e5
        reserved, granted = 0, True

        async def reserve(size: int) -> bool:
            nonlocal reserved, granted
            replies = await self.budget.reserve(io, {item: size}, token, hold)
            if granted := replies[item] is s.Reservation.GRANTED:
                reserved = size
            return granted

        if not await reserve(packing.memory_for(count * _MIN_ID_BYTES)):
            return
        try:
            complete = await packing.pack(io, shard, known, item, count, reserve)
            if (
                not complete and granted
            ):  # An eviction that was in flight can stop the first attempt.
                complete = await packing.pack(io, shard, known, item, count, reserve)
        except OtherServer:
            return
        self.packed += complete
        rest = _REST * (io.now() - started) + (0.0 if complete else FAILURE_DELAY)
        await self.budget.set(io, {item: reserved}, token, rest)

    def _can_pack(self, shard: Shard) -> bool:
        options = self._options
        implicitly_off = (
            not options.packing_budget and options.memory is options.popular_memory is None
        )
        if implicitly_off and not self._explained:
            self._explained = True
            log.warning(
                "likes %r: the likers of items above full_max are not cached, because full_max or "
                "pairs_max is set without a budget; pass memory= to cache them",
                shard.name,
            )
        return options.packing_budget > 0 and packing.scanner(shard.store) is not None

    async def _request(self, io: Port, item: str) -> LoadRequest:
        shard = self._shard_of(item)
        number = shard.shard_id.shard
        known = self._epochs[number]
        if known is None:
            known = self._epochs[number] = await ensure_open(io, shard)
        return LoadRequest(shard, known, item, None)

    def _shard_of(self, item: str) -> Shard:
        return self._shards[shard_number(item, len(self._shards))]


def _first_batch(counts: Mapping[str, int]) -> list[str]:
    """Return the first items, with a bounded number of likers unless one item alone has more."""
    batch: list[str] = []
    likers = 0
    for item, count in counts.items():
        likers += count
        if batch and (likers > _LIKERS_PER_BATCH or len(batch) == MAX_LOAD_BATCH):
            break
        batch.append(item)
    return batch


def _size_of(likers: Sequence[object]) -> int:
    """Estimate the bytes of a header with a field per liker, from the length of one id."""
    return (
        _ITEM_BYTES + len(likers) * (_STATE_BYTES + len(str(likers[-1]))) if likers else _ITEM_BYTES
    )
