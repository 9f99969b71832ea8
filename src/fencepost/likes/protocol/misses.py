"""Answers cache misses from SQL. The answers are not cached, so they need no load token.

An answer includes every change that was acknowledged before the read began:

* A change leaves the journal only after its commit. A *probe* finds the item's journal empty after the
  read began, so a later snapshot has all such changes. Otherwise the item is flushed first.
* If the count is cached, only the user's state is needed. The probe returns the user's journal entry,
  and without one the row is current. An entry that names only some kinds is applied to the rows.
* The probe compares the caller's epoch with the epoch record, and the snapshot compares it with SQL.

Concurrent callers share one probe and one statement, which also serves the likes of uncached items.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec import Struct
from msgspec.json import encode

from fencepost._core.keys import field_of
from fencepost._core.port import Port
from fencepost._core.script import Call, OtherServer
from fencepost.errors import Refused, ServerError, Unavailable
from fencepost.journal.protocol import ShardEpoch
from fencepost.likes.pending import StateChange, is_total, read_entry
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
        pending: The changes that the journal holds for the pairs of items with a cached count.
        closed: Items whose shard must be opened again.
        errors: The probe's failure for each item that it could not check.
    """

    rows: Rows = field(default_factory=Rows)
    dirty: set[str] = field(default_factory=set)
    pending: dict[Pair, StateChange] = field(default_factory=dict)
    closed: set[str] = field(default_factory=set)
    errors: dict[str, Exception] = field(default_factory=dict)


async def look_up(io: Port, per_shard: bool, lookups: Sequence[Lookup]) -> list[Found | Exception]:
    """Probe and read for several callers at once. Return a result per lookup.

    ``per_shard`` means that the keys of a request must share a hash slot.
    """
    query = _merged_query(lookups)
    again = partial(look_up, io, per_shard)
    if len(query.shards) > _MAX_ITEMS and (half := len(lookups) // 2):
        return await again(lookups[:half]) + await again(lookups[half:])
    known = [*query.any_shard.epochs]
    found = Found()
    probe = _Probe(known, [lookup.query for lookup in lookups if lookup.probe], found)
    if probe.items:
        await probe.run(io, per_shard)
    decided = sum(map(is_total, found.pending.values()))
    journal_has_all = not query.counted and decided == len(query.pairs)
    if not journal_has_all or not all(lookup.probe for lookup in lookups):
        try:
            found.rows = await read_rows(io, query)
        except Unavailable:
            raise  # Each caller's own statement would wait for the same timeout.
        except Exception as error:
            if len(lookups) == 1:
                return [error]
            # One caller's ids must not fail the others.
            return [(await again([lookup]))[0] for lookup in lookups]
    _close_outdated(probe, found)
    return [found] * len(lookups)


def _merged_query(lookups: Sequence[Lookup]) -> RowQuery:
    shards: dict[str, Shard] = {}
    counted: set[str] = set()
    pairs: set[Pair] = set()
    for lookup in lookups:
        shards |= lookup.query.shards
        counted.update(lookup.query.counted)
        pairs.update(lookup.query.pairs)
    return RowQuery(shards, counted, pairs)


def _close_outdated(probe: _Probe, found: Found) -> None:
    """Mark the probed items whose epoch has ended, on the server or in SQL."""
    closed = probe.closed
    for number, stored in found.rows.epochs.items():
        epoch = probe.known[number]
        if epoch is not None and stored != int(epoch.epoch):
            closed.add(number)
    if not closed:
        return
    for item, shard in probe.items.items():
        number = shard.shard_id.shard
        if number in closed:
            found.closed.add(item)
            if (epoch := probe.known[number]) is not None:
                shard.forget(epoch)


class _Group(NamedTuple):
    """What one script call checks. The items with viewers come first, as the script expects."""

    shards: list[tuple[Shard, ShardEpoch]]
    items: list[str]


class _Probe:
    """Records in ``found`` what the journals hold for the items of some queries.

    Attributes:
        known: The caller's epoch of each shard.
        items: The shard of each item.
        closed: The numbers of the shards that are not open at the caller's epoch.
    """

    def __init__(
        self, known: Sequence[ShardEpoch | None], queries: Sequence[RowQuery], found: Found
    ) -> None:
        self.known = known
        self.items: dict[str, Shard] = {}
        self.closed: set[int] = set()
        self._found = found
        self._viewers: dict[str, list[str]] = {}  # Of the items whose count is cached.
        for query in queries:
            self.items |= query.shards
            if len(query.counted) < len(query.shards):
                for item, user in query.pairs:
                    if item not in query.counted:
                        self._viewers.setdefault(item, []).append(user)

    async def run(self, io: Port, per_shard: bool) -> None:
        """Send a call per server, or per shard."""
        groups = self._groups(per_shard)
        replies: list[Any] = await io.all([*map(self._call, groups)], return_exceptions=True)
        if not per_shard and any(isinstance(reply, Refused | ServerError) for reply in replies):
            await self.run(io, per_shard=True)  # A proxy may hide a cluster.
            return
        for group, reply in zip(groups, replies, strict=True):
            if isinstance(reply, OtherServer):
                self.closed.update(shard.shard_id.shard for shard, _ in group.shards)
            elif isinstance(reply, Exception):
                self._found.errors |= dict.fromkeys(group.items, reply)
            else:
                self._record(group, reply)

    def _groups(self, per_shard: bool) -> list[_Group]:
        groups: dict[object, _Group] = {}
        by_shard: dict[int, _Group] = {}
        for item in dict.fromkeys([*self._viewers, *self.items]):
            shard = self.items[item]
            number = shard.shard_id.shard
            epoch = self.known[number]
            if epoch is None:
                self.closed.add(number)
                continue
            if number not in by_shard:
                target = number if per_shard else epoch.server
                by_shard[number] = groups.setdefault(target, _Group([], []))
                by_shard[number].shards.append((shard, epoch))
            by_shard[number].items.append(item)
        return [*groups.values()]

    def _call(self, group: _Group) -> Call[Any]:
        keys = [shard.keys.epoch_record for shard, _ in group.shards]
        keys += [self.items[item].keys.journal(item) for item in group.items]
        epochs = [epoch.epoch for _, epoch in group.shards]
        viewers = self._viewers
        users = [[*map(field_of, viewers[item])] for item in group.items if item in viewers]
        shard, epoch = group.shards[0]
        arguments = (encode(epochs).decode(), encode(users).decode())
        return shard.scripts.probe(keys, arguments, epoch.server)

    def _record(self, group: _Group, reply: list[list[Any]]) -> None:
        """Read a reply. It names each closed shard and each dirty item by the position of its key."""
        for position, *entries in reply:
            if position < len(group.shards):
                shard, _ = group.shards[position]
                self.closed.add(shard.shard_id.shard)
                continue
            item = group.items[position - len(group.shards)]
            self._found.dirty.add(item)
            for user, entry in zip(self._viewers.get(item, ()), entries, strict=True):
                if entry is not None:
                    self._found.pending[item, user] = read_entry(entry.decode())[0]
