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
from typing import Any, Final, NamedTuple

from msgspec.json import encode

from fencepost._core.port import Port
from fencepost._core.script import OtherServer
from fencepost.errors import Unavailable
from fencepost.journal.protocol import ShardEpoch
from fencepost.likes.protocol.rows import RowQuery, Rows, read_rows
from fencepost.likes.protocol.shard import Shard

_MAX_ITEMS: Final = 1_000  # Bounds the probe and the statement.


class Lookup(NamedTuple):
    """One caller's query.

    Attributes:
        probed: The epoch at which to probe the counted items, by shard number. A load needs no probe,
            because it has tokens.
        per_shard: Whether the keys of a request must share a hash slot.
    """

    query: RowQuery
    probed: dict[int, ShardEpoch]
    per_shard: bool = False


@dataclass(slots=True)
class Found:
    """The shared result of several lookups.

    Attributes:
        rows: What SQL returned.
        dirty: Items with pending changes, whose rows are out of date.
        closed: The shards and epochs that are no longer open.
        errors: The probe's failure, by shard number.
    """

    rows: Rows = field(default_factory=Rows)
    dirty: set[str] = field(default_factory=set)
    closed: set[tuple[int, ShardEpoch]] = field(default_factory=set)
    errors: dict[int, Exception] = field(default_factory=dict)


async def look_up(io: Port, lookups: Sequence[Lookup]) -> list[Found | Exception]:
    """Probe and read for several callers at once. Return a result per lookup."""
    query, found = RowQuery(), Found()
    for own, *_ in lookups:
        query.shards |= own.shards
        query.counted |= own.counted
        query.pairs |= own.pairs
    if len(query.shards) > _MAX_ITEMS and (half := len(lookups) // 2):
        return await look_up(io, lookups[:half]) + await look_up(io, lookups[half:])
    await _probe(io, lookups, found)
    try:
        found.rows = await read_rows(io, query)
    except Unavailable:
        raise  # Each caller's own statement would wait for the same timeout.
    except Exception as error:  # One caller's ids must not fail the others.
        if len(lookups) == 1:
            return [error]
        return [(await look_up(io, [lookup]))[0] for lookup in lookups]
    return [found] * len(lookups)


async def _probe(io: Port, lookups: Sequence[Lookup], found: Found) -> None:
    wanted: dict[tuple[int, ShardEpoch], dict[str, Shard]] = {}
    for query, probed, _ in lookups:
        for item in sorted(query.counted) if probed else ():
            shard = query.shards[item]
            number = shard.shard_id.shard
            wanted.setdefault((number, probed[number]), {})[item] = shard
    per_shard = any(lookup.per_shard for lookup in lookups)
    groups: dict[object, list[tuple[int, ShardEpoch]]] = {}
    for number, known in wanted:
        groups.setdefault((number * per_shard, known.server), []).append((number, known))
    calls, subjects = [], list[list[Any]]()
    for group in groups.values():
        shards = [next(iter(wanted[opened].values())) for opened in group]
        items = {item: shard for opened in group for item, shard in wanted[opened].items()}
        keys = [shard.keys.epoch_record for shard in shards]
        keys += [shard.keys.journal(item) for item, shard in items.items()]
        epochs = encode([known.epoch for _, known in group]).decode()
        calls.append(shards[0].scripts.probe(keys, (epochs,), group[0][1].server))
        subjects.append([*group, *items])
    replies: list[Any] = await io.all(calls, return_exceptions=True) if calls else []
    for group, of_keys, reply in zip(groups.values(), subjects, replies, strict=True):
        if isinstance(reply, OtherServer):
            found.closed.update(group)
        elif isinstance(reply, Exception):
            found.errors |= {number: reply for number, _ in group}
        else:
            for subject in map(of_keys.__getitem__, reply):
                if isinstance(subject, str):
                    found.dirty.add(subject)
                else:
                    found.closed.add(subject)
