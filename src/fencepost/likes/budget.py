"""Keeps the cached likers of all items within ``LikeOptions.memory``, and off a full server.

One hash records the bytes that each loaded item has reserved. It affects no answer, because an item
without room is read from SQL.
"""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Final

from fencepost._core import commands
from fencepost._core.port import Port
from fencepost.errors import Denied, FencepostError, ServerError
from fencepost.journal.protocol import ask_server
from fencepost.likes.options import milliseconds
from fencepost.likes.protocol.layout import drop, read_heads
from fencepost.likes.protocol.shard import Shard, shard_of
from fencepost.likes.scripts import HEADROOM
from fencepost.wire.retry import with_fallback

_SERVER_SHARE: Final = 0.8  # Loads leave the rest of maxmemory to likes and other writes.
_PAGE: Final = 500
_FREE_DELAY: Final = 0.005  # The server frees large keys in the background.
_DEFAULT_SHARE: Final = 0.25  # Of maxmemory, for a whole table. Jobs and caches keep the rest.
_LIMIT_INTERVAL: Final = 60.0
SWEEP_INTERVAL = 1.0  # The least seconds between two collections that refusals cause.


class MemoryBudget:
    """The budget of one like cache, which all processes share.

    Attributes:
        refusals: The number of items for which this process found no room.
    """

    def __init__(self, shards: Sequence[Shard]) -> None:
        self.refusals = 0
        self._shards = shards
        self._shard_of = partial(shard_of, shards)
        self._options = shards[0].options
        self._key = shards[0].reservations
        self._cursor = b"0"
        self._next_collection = 0.0
        self._reserved = 0  # The shares that were requested since the last collection.
        self._server_limit = math.inf
        self._server_limit_until = -math.inf

    async def limit(self, io: Port, *, sweeping: bool = False) -> int:
        """Return the budget in bytes. For a whole table, its default follows the servers' size."""
        options = self._options
        is_given = options.memory is not None or options.popular_memory
        if is_given or not (sweeping or options.keep_warm):
            return options.memory_budget
        if io.now() >= self._server_limit_until:
            self._server_limit = await self._read_server_limit(io)
            self._server_limit_until = io.now() + _LIMIT_INTERVAL
        return int(min(options.memory_budget, self._server_limit))

    async def used(self, io: Port) -> int:
        """Return the bytes that all items have reserved."""
        return int(await io.run(commands.read("HGET", self._key, "#")) or 0)

    async def reserve(self, io: Port, sizes: Mapping[str, int]) -> list[str]:
        """Reserve bytes for items that callers need. Return those for which there is no room."""
        limit = await self.limit(io)
        self._reserved += len(sizes)
        if self._reserved >= _PAGE // 2:  # Collection is twice as fast as new shares arrive.
            await self.collect(io)
        refused = await self.reserve_within(io, sizes, limit)
        if refused and io.now() >= self._next_collection:
            await self.collect(io)
            refused = await self.reserve_within(io, {item: sizes[item] for item in refused}, limit)
        self.refusals += len(refused)
        return refused

    async def reserve_within(self, io: Port, sizes: Mapping[str, int], limit: int) -> list[str]:
        """Try once to reserve bytes, up to a total of ``limit``. Return the items without room."""
        room: dict[str, int] = {}
        fitting = {}
        for item, size in sizes.items():
            shard = self._shard_of(item)
            if (server := self._server_of(shard)) not in room:
                room[server] = await io.run(HEADROOM((shard.keys.epoch_record,), (_SERVER_SHARE,)))
            if room[server] < 0 or size <= room[server]:
                fitting[item] = size
                room[server] -= size
        return [*(sizes.keys() - fitting.keys()), *await self._set(io, fitting, limit)]

    async def release(self, io: Port, items: Iterable[str]) -> None:
        """Free the shares of items that were dropped. After a failure, ``collect`` does that later."""
        with contextlib.suppress(FencepostError), with_fallback():
            await self._set(io, dict.fromkeys(items, 0))

    async def _set(self, io: Port, sizes: Mapping[str, int], limit: int = 0) -> list[str]:
        if not sizes:
            return []
        shares: list[str | int] = [part for share in sizes.items() for part in share]
        arguments = (limit, milliseconds(self._options.max_age), *shares)
        return await io.run(self._shards[0].scripts.reserve((self._key,), arguments))

    async def _read_server_limit(self, io: Port) -> float:
        """Return the budget at which the smallest server has given its share to this like cache."""
        by_server: dict[str, list[Shard]] = {}
        for shard in self._shards:
            by_server.setdefault((await shard.open(io)).server, []).append(shard)
        limit = math.inf
        for shards in by_server.values():
            with contextlib.suppress(ServerError, Denied):  # Some managed servers forbid INFO.
                info = await ask_server(io, shards[0], "INFO", "memory")
                if size := re.search(rb"\bmaxmemory:([1-9]\d*)", info):
                    share = int(size[1]) * _DEFAULT_SHARE
                    limit = min(limit, share * len(self._shards) / len(shards))
        return limit

    async def sample(self, io: Port, count: int) -> list[str]:
        """Return up to ``count`` random items that have a share."""
        return _items(await io.run(commands.read("HRANDFIELD", self._key, count)) or ())

    async def shed(self, io: Port, shard: Shard) -> bool:
        """Drop some loaded items from the full server of ``shard``. Return whether there were any."""
        sample = await self.sample(io, _PAGE)
        server = self._server_of(shard)
        items = [i for i in sample if self._server_of(self._shard_of(i)) == server]
        dropped = await self.evict(io, items)
        await io.sleep(_FREE_DELAY)
        return dropped > 0

    async def evict(self, io: Port, items: Sequence[str]) -> int:
        """Drop the items that have no pending changes, and free their shares. Return their number."""
        journals = [self._shard_of(item).keys.journal(item) for item in items]
        dirty = await io.all([commands.read("EXISTS", journal) for journal in journals])
        # An item with pending changes would have to be flushed before its next like.
        clean = [item for item, pending in zip(items, dirty, strict=True) if not pending]
        await drop(io, [(self._shard_of(item), item) for item in clean])
        await self._set(io, dict.fromkeys(clean, 0))
        return len(clean)

    async def collect(self, io: Port) -> bool:
        """Free the next few shares of items that have expired. Return whether more are unchecked."""
        self._reserved = 0
        self._next_collection = io.now() + SWEEP_INTERVAL
        scan = commands.read("HSCAN", self._key, self._cursor, "COUNT", _PAGE)
        self._cursor, flat = await io.run(scan)
        items = _items(flat[::2])
        unloaded = await self._without_buckets(io, items)
        logs = await io.all(
            [commands.read("EXISTS", self._shard_of(i).keys.log(i)) for i in unloaded]
        )
        # A load removes its log only after it has stored the head, so the heads are read again.
        idle = [item for item, loading in zip(unloaded, logs, strict=True) if not loading]
        await self._set(io, dict.fromkeys(await self._without_buckets(io, idle), 0))
        return int(self._cursor) != 0

    async def _without_buckets(self, io: Port, items: Sequence[str]) -> list[str]:
        heads = await read_heads(io, [(self._shard_of(item), None, item) for item in items])
        return [item for item, head in zip(items, heads, strict=True) if head is None]

    def _server_of(self, shard: Shard) -> str:
        known = shard.known
        return known.server if known else shard.keys.tag


def _items(fields: Sequence[bytes]) -> list[str]:
    return [name for name in map(bytes.decode, fields) if name != "#"]
