"""Answers cache misses from SQL. The answers are not cached, so they need no load token.

An answer includes every change that was acknowledged before the read began:

* A change leaves the journal only after its commit. A *probe* finds the item's journal empty after the
  read began, so a later snapshot has all such changes. Otherwise the item is flushed first.
* A user with a pending change has a field in the item's header. If the header has a count but not the
  user, only that user's row is needed.
* The probe compares the caller's epoch with the epoch record, and the snapshot compares it with SQL.

Concurrent callers share one probe and one statement, which also serves the likes of uncached items.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec.json import encode

from fencepost._core.port import Port
from fencepost._core.script import OtherServer
from fencepost.errors import Unavailable
from fencepost.journal.protocol import ShardEpoch
from fencepost.likes.protocol.rows import RowQuery, Rows, read_rows
from fencepost.likes.protocol.shard import KnownEpochs, Shard

_MAX_ITEMS: Final = 1_000  # Bounds the probe and the statement.


class Lookup(NamedTuple):
    """One caller's query. A read needs a ``probe``, whereas a load has its tokens."""

    query: RowQuery
    probe: bool = False


@dataclass(slots=True)
class Found:
    """The shared result of several lookups. All but ``rows`` concern the items that were probed.

    Attributes:
        rows: What SQL returned.
        dirty: Items with pending changes, whose rows are out of date.
        closed: Items whose shard must be opened again.
        errors: The probe's failure for each item that it could not check.
    """

    rows: Rows = field(default_factory=Rows)
    dirty: set[str] = field(default_factory=set)
    closed: set[str] = field(default_factory=set)
    errors: dict[str, Exception] = field(default_factory=dict)


async def look_up(
    io: Port, epochs: KnownEpochs, per_shard: bool, lookups: Sequence[Lookup]
) -> list[Found | Exception]:
    """Probe and read for several callers at once. Return a result per lookup.

    ``per_shard`` means that the keys of a request must share a hash slot.
    """
    query, found, probed = RowQuery(), Found(), dict[str, Shard]()
    for own, probe in lookups:
        query.shards |= own.shards
        query.counted |= own.counted
        query.pairs |= own.pairs
        if probe:
            probed |= own.shards
    again = partial(look_up, io, epochs, per_shard)
    if len(query.shards) > _MAX_ITEMS and (half := len(lookups) // 2):
        return await again(lookups[:half]) + await again(lookups[half:])
    by_shard: dict[int, list[str]] = {}
    for item, shard in probed.items():
        by_shard.setdefault(shard.shard_id.shard, []).append(item)
    known = {number: epoch for number in by_shard if (epoch := epochs[number])}
    groups: dict[object, list[_Part]] = {}
    for number, epoch in known.items():
        if uncached := [item for item in by_shard[number] if item in query.counted]:
            part = _Part(probed[uncached[0]], epoch, uncached)
            groups.setdefault(number if per_shard else epoch.server, []).append(part)
    closed = await _probe(io, [*groups.values()], found) if groups else set()
    try:
        found.rows = await read_rows(io, query)
    except Unavailable:
        raise  # Each caller's own statement would wait for the same timeout.
    except Exception as error:  # One caller's ids must not fail the others.
        return [(await again([one]))[0] for one in lookups] if len(lookups) > 1 else [error]
    for number, items in by_shard.items():
        epoch = known.get(number)
        if epoch is None or number in closed or found.rows.epochs[number] != int(epoch.epoch):
            found.closed.update(items)
            if epochs[number] is epoch:
                epochs[number] = None
    return [found] * len(lookups)


class _Part(NamedTuple):
    shard: Shard
    known: ShardEpoch
    items: list[str]


async def _probe(io: Port, groups: Sequence[Sequence[_Part]], found: Found) -> set[int]:
    """Send a request per group, and record its dirty items. Return the shards that are closed."""
    calls = []
    for group in groups:
        keys = [shard.keys.epoch_record for shard, _, _ in group]
        keys += [shard.keys.journal(item) for shard, _, items in group for item in items]
        epochs = encode([known.epoch for _, known, _ in group]).decode()
        calls.append(group[0].shard.scripts.probe(keys, (epochs,), group[0].known.server))
    replies: list[Any] = await io.all(calls, return_exceptions=True)
    closed: set[int] = set()
    for group, reply in zip(groups, replies, strict=True):
        numbers = [part.shard.shard_id.shard for part in group]
        items = [item for part in group for item in part.items]
        if isinstance(reply, OtherServer):
            closed.update(numbers)
        elif isinstance(reply, Exception):
            found.errors |= dict.fromkeys(items, reply)
        else:
            closed.update(numbers[at] for at in reply if at < len(group))
            found.dirty.update(items[at - len(group)] for at in reply if at >= len(group))
    return closed
