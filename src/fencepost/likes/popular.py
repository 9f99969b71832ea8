"""Schedules the background loads of popular items, within ``LikeOptions.popular_memory``.

One hash records the bytes that each packed item has reserved. A reservation also keeps other processes
from loading the same item. Neither affects any answer: an item without one is looked up per user.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Final

from fencepost._core import commands
from fencepost._core.forks import PerProcess
from fencepost._core.keys import shard_number
from fencepost._core.port import Port
from fencepost._core.script import Call, OtherServer
from fencepost.errors import ClientClosed
from fencepost.likes.options import milliseconds
from fencepost.likes.protocol.packing import memory_for, pack
from fencepost.likes.protocol.shard import KnownEpochs, Shard
from fencepost.likes.scripts import EPOCH, FULL, HEADER_FIELD, PACKED_SUFFIX, Reservation

_MAX_ITEMS: Final = 10_000  # Bounds the queue. A later miss asks again.
_MIN_ID_BYTES: Final = 4
_REST: Final = 4  # An item is not loaded again for this many times the duration of its load.
RETRY_DELAY = 1.0
FAILURE_DELAY = 10.0


class PopularItems(PerProcess):
    """A process's queue of items to pack. Any thread may add to it.

    Attributes:
        loads: The number of items that this process has packed.
        over_budget: The number of attempts that found no room.
    """

    def __init__(self, shards: Sequence[Shard], epochs: KnownEpochs) -> None:
        self._shards, self._epochs = shards, epochs
        self._next_sweep = 0.0
        self.loads = self.over_budget = 0
        super().__init__()

    def _init_process_state(self) -> None:
        self._lock = threading.Lock()
        self._queue: dict[str, tuple[int, int]] = {}  # The misses and the count of each item.
        self._not_before: dict[str, float] = {}

    def __len__(self) -> int:
        return len(self._queue)

    def add(self, item: str, count: int, now: float) -> bool:
        """Record a miss. Return whether the item is queued."""
        with self._lock:
            if now < self._not_before.get(item, 0.0) or len(self._queue) >= _MAX_ITEMS:
                return False
            misses, _ = self._queue.get(item, (0, 0))
            self._queue[item] = misses + 1, max(count, 0)
            return True

    async def step(self, io: Port) -> float | None:
        """Pack the item with the most misses. This is a step of a background task or thread."""
        with self._lock:
            if not self._queue:
                return None
            item = max(self._queue, key=self._queue.__getitem__)
            _, count = self._queue[item]
        delay = FAILURE_DELAY
        try:
            delay = await self._load(io, item, count)
        except OtherServer:
            delay = RETRY_DELAY
        except ClientClosed:
            return None
        finally:
            with self._lock:
                self._queue.pop(item, None)
                if len(self._not_before) >= _MAX_ITEMS:
                    self._not_before.clear()
                self._not_before[item] = io.now() + delay
        return 0.0

    async def _load(self, io: Port, item: str, count: int) -> float:
        """Pack an item if there is room. Return the seconds for which to ignore its misses."""
        shard = self._shard_of(item)
        known, token, started = self._epochs[shard.shard_id.shard], io.token(), io.now()
        if known is None:
            return 0.0
        # A miss may have been reported just as another process finished.
        epoch, full = await io.run(commands.hmget(shard.keys.header(item), EPOCH, FULL))
        if (epoch or "").rstrip(PACKED_SUFFIX) != known.epoch or (full or "").startswith("packed "):
            return 0.0
        reserved, reply = 0, Reservation.GRANTED

        async def reserve(
            size: int, hold: float = shard.options.load_timeout + count / 1e5
        ) -> bool:
            nonlocal reserved, reply
            call = self._reserve_call(item, token, size, hold)
            reply = await io.run(call)
            if reply is Reservation.NO_ROOM and await self._release_dropped_items(io):
                reply = await io.run(call)
            self.over_budget += reply is Reservation.NO_ROOM
            if reply is Reservation.GRANTED:
                reserved = size
            return reply is Reservation.GRANTED

        if not await reserve(memory_for(count * _MIN_ID_BYTES)):
            return RETRY_DELAY
        complete = await pack(io, shard, known, item, count, reserve)
        if not complete and reply is Reservation.GRANTED:
            # An eviction that was already in flight can stop the first attempt.
            complete = await pack(io, shard, known, item, count, reserve)
        self.loads += complete
        rest = _REST * (io.now() - started) + (0.0 if complete else FAILURE_DELAY)
        await reserve(reserved, rest)
        return rest

    async def _release_dropped_items(self, io: Port) -> bool:
        """Free the shares of items that have expired or were dropped. Return whether any was."""
        if io.now() < self._next_sweep:
            return False
        self._next_sweep = io.now() + FAILURE_DELAY
        cursor, released = b"0", False
        while True:
            scan = commands.read("HSCAN", self._shards[0].reservations, cursor, "COUNT", 500)
            cursor, flat = await io.run(scan)
            items = [name for name in map(bytes.decode, flat[::2]) if name != HEADER_FIELD]
            headers = [self._shard_of(item).keys.header(item) for item in items]
            live = await io.all([commands.read("HEXISTS", key, "#buckets") for key in headers])
            dropped = [item for item, exists in zip(items, live, strict=True) if not exists]
            replies = await io.all([self._reserve_call(item, io.token(), 0, 0) for item in dropped])
            released = released or Reservation.GRANTED in replies
            if int(cursor) == 0:
                return released

    def _reserve_call(self, item: str, token: str, size: int, hold: float) -> Call[Reservation]:
        shard = self._shards[0]
        options = shard.options
        lifetime_ms = milliseconds(options.max_age + options.ttl)  # That of any clean header.
        arguments = (item, token, size, options.packing_budget, round(hold * 1000), lifetime_ms)
        return shard.scripts.reserve((shard.reservations,), arguments)

    def _shard_of(self, item: str) -> Shard:
        return self._shards[shard_number(item, len(self._shards))]
