"""Keeps the cached likers of all items within ``LikeOptions.memory``, and off a full server.

One hash records the bytes that each loaded item has reserved. A reservation can also keep other
processes from loading the same item. Neither affects any answer: an item without one is read from SQL.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from fencepost._core import commands
from fencepost._core.keys import shard_number
from fencepost._core.port import Port
from fencepost.likes.options import milliseconds
from fencepost.likes.protocol.shard import KnownEpochs, Shard
from fencepost.likes.scripts import FULL, HEADER_FIELD, HEADROOM, Reservation

_SERVER_SHARE: Final = (
    0.8  # Loads leave the rest of a server's maxmemory to likes and other writes.
)
_PAGE: Final = 500
_FREE_DELAY: Final = 0.005  # The server frees large keys in the background.
SWEEP_INTERVAL = 1.0


class MemoryBudget:
    """The budget of one like cache, which all processes share.

    Attributes:
        refusals: The number of items for which this process found no room.
    """

    def __init__(self, shards: Sequence[Shard], epochs: KnownEpochs) -> None:
        self._shards, self._epochs = shards, epochs
        self._cursor, self._next_sweep = b"0", 0.0
        self.refusals = self._reserved = 0

    async def reserve(
        self, io: Port, sizes: Mapping[str, int], token: str, hold: float = 0.0
    ) -> dict[str, Reservation]:
        """Reserve bytes for items, and keep loaders with another token away for ``hold`` seconds."""
        self._reserved += len(sizes)
        if self._reserved >= _PAGE // 2:  # The sweep is twice as fast as new shares arrive.
            await self._sweep(io)
        replies = await self._reserve_with_room(io, sizes, token, hold)
        if Reservation.NO_ROOM in replies.values() and io.now() >= self._next_sweep:
            await self._sweep(io)
            replies = await self._reserve_with_room(io, sizes, token, hold)
        self.refusals += sum(reply is Reservation.NO_ROOM for reply in replies.values())
        return replies

    async def _reserve_with_room(
        self, io: Port, sizes: Mapping[str, int], token: str, hold: float
    ) -> dict[str, Reservation]:
        room: dict[str, int] = {}
        fitting = {}
        for item, size in sizes.items():
            shard = self._shard_of(item)
            if (server := self._server_of(shard)) not in room:
                room[server] = await io.run(HEADROOM((shard.keys.epoch_record,), (_SERVER_SHARE,)))
            if room[server] < 0 or size <= room[server]:
                fitting[item] = size
                room[server] -= size
        stored = await self.set(io, fitting, token, hold)
        return dict.fromkeys(sizes, Reservation.NO_ROOM) | stored

    async def set(
        self, io: Port, sizes: Mapping[str, int], token: str, hold: float = 0.0
    ) -> dict[str, Reservation]:
        """Store the items' shares without asking their servers for room. A size of 0 removes one."""
        if not sizes:
            return {}
        shard = self._shards[0]
        options = shard.options
        lifetime_ms = milliseconds(options.max_age + options.ttl)  # That of any clean header.
        arguments = (token, options.memory_budget, round(hold * 1000), lifetime_ms)
        shares: list[str | int] = [part for share in sizes.items() for part in share]
        call = shard.scripts.reserve((shard.reservations,), (*arguments, *shares))
        replies = await io.run(call)
        return dict(zip(sizes, replies, strict=True))

    async def shed(self, io: Port, shard: Shard) -> bool:
        """Drop some loaded items from the full server of ``shard``. Return whether there were any."""
        names = await io.run(commands.read("HRANDFIELD", self._shards[0].reservations, _PAGE))
        server = self._server_of(shard)
        items = [i for i in _items(names or ()) if self._server_of(self._shard_of(i)) == server]
        ttls = await io.all([commands.read("PTTL", self._header(item)) for item in items])
        # An item with pending changes has no TTL. It would have to be flushed before its next like.
        clean = [item for item, ttl in zip(items, ttls, strict=True) if ttl != -1]
        await io.all([self._shard_of(item).invalidate_call(item) for item in clean])
        await self.set(io, dict.fromkeys(clean, 0), io.token())
        await io.sleep(_FREE_DELAY)
        return bool(clean)

    async def _sweep(self, io: Port) -> None:
        """Free the next few shares of items that have expired or were dropped."""
        self._reserved, self._next_sweep = 0, io.now() + SWEEP_INTERVAL
        scan = commands.read("HSCAN", self._shards[0].reservations, self._cursor, "COUNT", _PAGE)
        self._cursor, flat = await io.run(scan)
        items = _items(flat[::2])
        marks = await io.all([commands.hmget(self._header(i), FULL, "#buckets") for i in items])
        dropped = [item for item, mark in zip(items, marks, strict=True) if not any(mark)]
        await self.set(io, dict.fromkeys(dropped, 0), io.token())

    def _server_of(self, shard: Shard) -> str:
        known = self._epochs[shard.shard_id.shard]
        return known.server if known else shard.keys.tag

    def _header(self, item: str) -> str:
        return self._shard_of(item).keys.header(item)

    def _shard_of(self, item: str) -> Shard:
        return self._shards[shard_number(item, len(self._shards))]


def _items(fields: Sequence[bytes]) -> list[str]:
    return [name for name in map(bytes.decode, fields) if name != HEADER_FIELD]
