"""Answers cache misses from SQL. The answers are not cached, so they need no load token.

An answer includes every change that was acknowledged before the read began:

* A change leaves the journal only after its commit. A *probe* finds the item's journal empty after the
  read began, so a later snapshot has all such changes. Otherwise the item is flushed first.
* If the count is cached, only the user's state is needed. The probe returns the user's journal entry,
  and without one the row is current.
* The probe compares the caller's epoch with the epoch record, and the snapshot compares it with SQL.

Concurrent callers share one probe and one statement, which also serves the likes of uncached items.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec import Struct
from msgspec.json import encode

from fencepost._core.keys import field_of
from fencepost._core.port import Port
from fencepost._core.script import OtherServer
from fencepost.errors import Refused, ServerError, Unavailable
from fencepost.journal.protocol import ShardEpoch
from fencepost.likes.protocol.rows import Pair, RowQuery, Rows, read_rows
from fencepost.likes.protocol.shard import Shard

_MAX_ITEMS: Final = 1_000  # Bounds the probe and the statement.


class Lookup(Struct, frozen=True, gc=False):
    """One caller's query. A read needs a ``probe``, whereas a load has its tokens."""

    query: RowQuery
    probe: bool = False


@dataclass(slots=True)
class Found:
    """The shared result of several lookups. All but ``rows`` concern the items that were probed.

    Attributes:
        rows: What SQL returned.
        dirty: Items with pending changes, whose rows are out of date.
        pending: The states that the journal holds for the pairs of items with a cached count.
        closed: Items whose shard must be opened again.
        errors: The probe's failure for each item that it could not check.
    """

    rows: Rows = field(default_factory=Rows)
    dirty: set[str] = field(default_factory=set)
    pending: dict[Pair, bool] = field(default_factory=dict)
    closed: set[str] = field(default_factory=set)
    errors: dict[str, Exception] = field(default_factory=dict)


async def look_up(io: Port, per_shard: bool, lookups: Sequence[Lookup]) -> list[Found | Exception]:
    """Probe and read for several callers at once. Return a result per lookup.

    ``per_shard`` means that the keys of a request must share a hash slot.
    """
    shards, counted, pairs = dict[str, Shard](), set[str](), set[Pair]()
    query, found, probed = RowQuery(shards, counted, pairs), Found(), dict[str, Shard]()
    viewers: dict[str, list[str]] = {}
    for lookup in lookups:
        own = lookup.query
        shards |= own.shards
        counted.update(own.counted)
        pairs.update(own.pairs)
        if lookup.probe:
            probed |= own.shards
            if len(own.counted) < len(own.shards):
                for item, user in own.pairs:
                    if item not in own.counted:
                        viewers.setdefault(item, []).append(user)
    again = partial(look_up, io, per_shard)
    if len(query.shards) > _MAX_ITEMS and (half := len(lookups) // 2):
        return await again(lookups[:half]) + await again(lookups[half:])
    known = [*next(iter(query.shards.values())).epochs]
    closed = await _probe(io, known, per_shard, probed, viewers, found) if probed else set()
    if (
        query.counted
        or len(found.pending) < len(query.pairs)
        or not all(one.probe for one in lookups)
    ):
        try:
            found.rows = await read_rows(io, query)
        except Unavailable:
            raise  # Each caller's own statement would wait for the same timeout.
        except Exception as error:  # One caller's ids must not fail the others.
            return [(await again([one]))[0] for one in lookups] if len(lookups) > 1 else [error]
    for number, stored in found.rows.epochs.items() if probed else ():
        if (epoch := known[number]) is not None and stored != int(epoch.epoch):
            closed.add(number)
    for item, shard in probed.items() if closed else ():
        if (number := shard.shard_id.shard) in closed:
            found.closed.add(item)
            if (epoch := known[number]) is not None:
                shard.forget(epoch)
    return [found] * len(lookups)


async def _probe(
    io: Port,
    known: Sequence[ShardEpoch | None],
    per_shard: bool,
    items: Mapping[str, Shard],
    viewers: Mapping[str, Sequence[str]],
    found: Found,
) -> set[int]:
    """Record what the items' journals hold. Return the numbers of the shards that are closed."""
    closed: set[int] = set()
    groups: dict[object, _Group] = {}
    by_shard: dict[int, _Group] = {}
    for item in dict.fromkeys([*viewers, *items]):
        shard = items[item]
        number = shard.shard_id.shard
        if (group := by_shard.get(number)) is None:
            if (epoch := known[number]) is None:
                closed.add(number)
                continue
            group = groups.setdefault(number if per_shard else epoch.server, _Group([], []))
            group.shards.append((shard, epoch))
            by_shard[number] = group
        group.items.append(item)
    calls = []
    for shards, members in groups.values():
        keys = [shard.keys.epoch_record for shard, _ in shards]
        keys += [items[item].keys.journal(item) for item in members]
        epochs = encode([epoch.epoch for _, epoch in shards]).decode()
        users = encode([[*map(field_of, viewers[item])] for item in members if item in viewers])
        calls.append(
            shards[0][0].scripts.probe(keys, (epochs, users.decode()), shards[0][1].server)
        )
    replies: list[Any] = await io.all(calls, return_exceptions=True)
    if not per_shard and any(isinstance(reply, Refused | ServerError) for reply in replies):
        return await _probe(io, known, True, items, viewers, found)  # A proxy may hide a cluster.
    for (shards, members), reply in zip(groups.values(), replies, strict=True):
        if isinstance(reply, OtherServer):
            closed.update(shard.shard_id.shard for shard, _ in shards)
        elif isinstance(reply, Exception):
            found.errors |= dict.fromkeys(members, reply)
        for at, *entries in () if isinstance(reply, Exception) else reply:
            if at < len(shards):
                closed.add(shards[at][0].shard_id.shard)
                continue
            item = members[at - len(shards)]
            found.dirty.add(item)
            for user, entry in zip(viewers.get(item, ()), entries, strict=True):
                if entry is not None:
                    found.pending[item, user] = entry.startswith(b"1")
    return closed


class _Group(NamedTuple):
    """What one probe checks. The items with viewers come first, as the script expects."""

    shards: list[tuple[Shard, ShardEpoch]]
    items: list[str]
