"""Removes committed changes from the journal, and keeps headers within ``pairs_max``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec.json import encode

from fencepost._core import commands
from fencepost._core.port import Port
from fencepost._core.script import Call
from fencepost.journal.protocol import ShardEpoch
from fencepost.journal.scripts import Closed
from fencepost.likes.options import milliseconds
from fencepost.likes.protocol.shard import Shard

# These keep each script within a few milliseconds.
_ITEMS_PER_ACK: Final = 128
_USERS_PER_EVICTION: Final = 250
_MAX_EVICTIONS: Final = 2_000


class ItemAck(NamedTuple):
    """What a flush has done with one item. The fields are strings, as ack.lua takes them.

    Attributes:
        gone: "1" if the item does not exist, and otherwise "0".
        claimed_ms: The new age of any remaining changes, as a server time. "" keeps their age.
        delay_ms: The delay until the remaining changes are due.
        entries: The fields and versions that may leave the journal.
    """

    item: str
    gone: str
    claimed_ms: str
    delay_ms: str
    entries: Sequence[tuple[str, str]]


class ShardAck(NamedTuple):
    """What a flush has done in one shard. ``fence`` is 0 unless SQL has stored it."""

    shard: Shard
    known: ShardEpoch
    fence: int
    items: Sequence[ItemAck]


async def acknowledge(io: Port, batches: Sequence[ShardAck]) -> None:
    """Acknowledge committed batches in one round trip, and trim oversized headers."""
    parts = [
        (shard, known, fence, items[start : start + _ITEMS_PER_ACK])
        for shard, known, fence, items in batches
        for start in range(0, len(items), _ITEMS_PER_ACK)
    ]
    replies = await io.all([ack_call(*part) for part in parts])
    for (shard, _, _, items), reply in zip(parts, replies, strict=True):
        if not isinstance(reply, Closed):
            for ack, (_, fields) in zip(items, reply, strict=True):
                if fields > shard.options.pairs_max:
                    await evict_excess(io, shard, ack.item, fields)


def ack_call(
    shard: Shard, known: ShardEpoch, fence: int, acks: Sequence[ItemAck]
) -> Call[Closed | list[tuple[int, int]]]:
    """Return the call of ack.lua."""
    keys, options = shard.keys, shard.options
    names = [keys.epoch_record, keys.due, keys.since]
    for ack in acks:
        names += keys.header(ack.item), keys.journal(ack.item), keys.tokens(ack.item)
    lifetimes = map(milliseconds, (options.ttl, options.max_age, options.missing_ttl))
    return shard.scripts.ack(
        names, (known.epoch, *lifetimes, fence, encode(acks).decode()), known.server
    )


async def evict_excess(io: Port, shard: Shard, item: str, fields: int) -> None:
    """Evict random user states if the header has more than ``pairs_max`` fields.

    Tracking recency instead would cost a write per read. The work per call is bounded, and later
    loads and flushes evict the rest.
    """
    if fields <= shard.options.pairs_max:
        return
    surplus = min(fields - shard.options.pairs_max, _MAX_EVICTIONS)
    keys = (shard.keys.header(item), shard.keys.journal(item))
    victims = await io.run(commands.read("HRANDFIELD", keys[0], surplus)) or ()
    for start in range(0, len(victims), _USERS_PER_EVICTION):
        users = [field.decode() for field in victims[start : start + _USERS_PER_EVICTION]]
        await io.run(shard.scripts.evict(keys, users))
