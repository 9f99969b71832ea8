"""List, replay and discard the dead letters of write-behind.

Each shard has a hash from a cache key to its version, reason and entry, separated by newlines. A
newer write of the key deletes the field. These functions need neither the source nor an open shard,
and a replay copies the stored bytes, so tools can run them without the application's types.
"""

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from fencepost._core import commands
from fencepost._core.iterables import batches
from fencepost._core.keys import shard_number
from fencepost._core.outage import ScanCursor
from fencepost._core.port import Port
from fencepost.cache.format import Unreadable, decode
from fencepost.cache.protocol.behind import JournalShard, parse_version
from fencepost.cache.scripts import Put

_PAGE: Final = 100


@dataclass(frozen=True, slots=True)
class DeadLetter[T]:
    """A write-behind value that the source rejected.

    Args:
        key: The cache key.
        value: The value. None is a deletion, or a value that this cache cannot decode.
        version: The version that ``set()`` returned.
        reason: The exception from the last attempt to save it.
    """

    key: str
    value: T | None
    version: int
    reason: str


async def read(io: Port, shards: Sequence[JournalShard], limit: int) -> list[DeadLetter[Any]]:
    """Return up to ``limit`` dead letters."""
    return await scan(io, shards, limit, _parse)


async def all_keys(io: Port, shards: Sequence[JournalShard]) -> list[str]:
    """Return the key of every dead letter."""
    return await scan(io, shards, sys.maxsize, lambda shard, key, record: key)


async def replay(io: Port, shards: Sequence[JournalShard], keys: Sequence[str]) -> int:
    """Move the dead letters of these keys back to the journal, and return their number."""

    def call(shard: JournalShard, key: str) -> Any:
        return shard.scripts.replay(shard.keys_to_write(key), (key, shard.ctx.remember_ms))

    return sum(isinstance(reply, Put) for reply in await _run_each(io, shards, keys, call))


async def discard(io: Port, shards: Sequence[JournalShard], keys: Sequence[str]) -> int:
    """Delete the dead letters of these keys, and return their number."""

    def call(shard: JournalShard, key: str) -> Any:
        return commands.raw("HDEL", shard.keys.dead_letters, key)

    return sum(await _run_each(io, shards, keys, call))


async def _run_each(
    io: Port,
    shards: Sequence[JournalShard],
    keys: Sequence[str],
    call: Callable[[JournalShard, str], Any],
) -> list[Any]:
    replies: list[Any] = []
    for page in batches(keys, _PAGE):
        replies += await io.all([call(shards[shard_number(key, len(shards))], key) for key in page])
    return replies


async def scan[T](
    io: Port,
    shards: Sequence[JournalShard],
    limit: int,
    parse: Callable[[JournalShard, str, bytes], T],
) -> list[T]:
    """Return what ``parse`` makes of the key and the record of up to ``limit`` dead letters."""
    found: dict[bytes, T] = {}  # HSCAN can return a field twice.
    for shard in shards:
        cursor = ScanCursor()
        while cursor.has_more and len(found) < limit:
            page = commands.read("HSCAN", shard.keys.dead_letters, cursor.position, "COUNT", _PAGE)
            flat = await cursor.read(io, page)
            for key, record in zip(flat[::2], flat[1::2], strict=True):
                found[key] = parse(shard, key.decode(), record)
    return list(found.values())[:limit]


def _parse(shard: JournalShard, key: str, record: bytes) -> DeadLetter[Any]:
    version, reason, entry = record.split(b"\n", 2)
    try:
        value = decode(entry, key, shard.ctx.codec).value
    except Unreadable:
        value = None
    return DeadLetter(key, value, parse_version(version.decode()), reason.decode(errors="replace"))
