"""Keeps the cached likers of all items within ``LikeOptions.memory``, and off a full server.

One hash records the bytes that each loaded item has reserved. It affects no answer, because an item
without room is read from SQL.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from fencepost._core import commands
from fencepost._core.port import Port
from fencepost.likes.options import milliseconds
from fencepost.likes.protocol.layout import drop, read_heads
from fencepost.likes.protocol.shard import Shard, shard_of
from fencepost.likes.scripts import HEADROOM

_SERVER_SHARE: Final = 0.8  # Loads leave the rest of maxmemory to likes and other writes.
_PAGE: Final = 500
_FREE_DELAY: Final = 0.005  # The server frees large keys in the background.
SWEEP_INTERVAL = 1.0


class MemoryBudget:
    """The budget of one like cache, which all processes share.

    Attributes:
        refusals: The number of items for which this process found no room.
    """

    def __init__(self, shards: Sequence[Shard]) -> None:
        self._shards, self._shard_of = shards, partial(shard_of, shards)
        self._cursor, self._next_sweep = b"0", 0.0
        self.refusals = self._reserved = 0

    async def reserve(self, io: Port, sizes: Mapping[str, int]) -> list[str]:
        """Reserve bytes for items. Return those for which there is no room."""
        self._reserved += len(sizes)
        if self._reserved >= _PAGE // 2:  # The sweep is twice as fast as new shares arrive.
            await self._sweep(io)
        refused = await self._reserve_with_room(io, sizes)
        if refused and io.now() >= self._next_sweep:
            await self._sweep(io)
            refused = await self._reserve_with_room(io, {item: sizes[item] for item in refused})
        self.refusals += len(refused)
        return refused

    async def _reserve_with_room(self, io: Port, sizes: Mapping[str, int]) -> list[str]:
        room: dict[str, int] = {}
        fitting = {}
        for item, size in sizes.items():
            shard = self._shard_of(item)
            if (server := self._server_of(shard)) not in room:
                room[server] = await io.run(HEADROOM((shard.keys.epoch_record,), (_SERVER_SHARE,)))
            if room[server] < 0 or size <= room[server]:
                fitting[item] = size
                room[server] -= size
        return [*(sizes.keys() - fitting.keys()), *await self._set(io, fitting)]

    async def _set(self, io: Port, sizes: Mapping[str, int]) -> list[str]:
        if not sizes:
            return []
        shard = self._shards[0]
        limits = shard.options.memory_budget, milliseconds(shard.options.max_age)
        shares: list[str | int] = [part for share in sizes.items() for part in share]
        return await io.run(shard.scripts.reserve((shard.reservations,), (*limits, *shares)))

    async def shed(self, io: Port, shard: Shard) -> bool:
        """Drop some loaded items from the full server of ``shard``. Return whether there were any."""
        names = await io.run(commands.read("HRANDFIELD", self._shards[0].reservations, _PAGE))
        server = self._server_of(shard)
        items = [i for i in _items(names or ()) if self._server_of(self._shard_of(i)) == server]
        journals = [self._shard_of(item).keys.journal(item) for item in items]
        dirty = await io.all([commands.read("EXISTS", journal) for journal in journals])
        # An item with pending changes would have to be flushed before its next like.
        clean = [item for item, pending in zip(items, dirty, strict=True) if not pending]
        await drop(io, [(self._shard_of(item), item) for item in clean])
        await self._set(io, dict.fromkeys(clean, 0))
        await io.sleep(_FREE_DELAY)
        return bool(clean)

    async def _sweep(self, io: Port) -> None:
        """Free the next few shares of items that have expired or were dropped."""
        self._reserved, self._next_sweep = 0, io.now() + SWEEP_INTERVAL
        scan = commands.read("HSCAN", self._shards[0].reservations, self._cursor, "COUNT", _PAGE)
        self._cursor, flat = await io.run(scan)
        items = _items(flat[::2])
        unloaded = await self._without_buckets(io, items)
        logs = await io.all(
            [commands.read("EXISTS", self._shard_of(i).keys.log(i)) for i in unloaded]
        )
        # A load removes its log only after it has stored the head, so the heads are read again.
        idle = [item for item, loading in zip(unloaded, logs, strict=True) if not loading]
        await self._set(io, dict.fromkeys(await self._without_buckets(io, idle), 0))

    async def _without_buckets(self, io: Port, items: Sequence[str]) -> list[str]:
        heads = await read_heads(io, [(self._shard_of(item), None, item) for item in items])
        return [item for item, head in zip(items, heads, strict=True) if head is None]

    def _server_of(self, shard: Shard) -> str:
        known = shard.known
        return known.server if known else shard.keys.tag


def _items(fields: Sequence[bytes]) -> list[str]:
    return [name for name in map(bytes.decode, fields) if name != "#"]
