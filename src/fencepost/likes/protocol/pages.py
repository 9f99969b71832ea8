"""Reads the statuses of many items: one round trip for the cached ones, and SQL for the others."""

from collections.abc import Awaitable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from msgspec import Struct
from msgspec.json import encode

from fencepost._core.group_commit import copy_error
from fencepost._core.iterables import batches
from fencepost._core.keys import field_of
from fencepost._core.port import Port
from fencepost._core.script import Call, OtherServer
from fencepost.errors import Refused, ServerError, Unavailable, UnknownItem
from fencepost.journal.protocol import ShardEpoch, retries_exhausted
from fencepost.likes.pending import StateChange, after, is_total, read_entry
from fencepost.likes.protocol.cached import CacheReader, Item
from fencepost.likes.protocol.layout import LikeStatus, status_of
from fencepost.likes.protocol.load import MAX_LOAD_BATCH
from fencepost.likes.protocol.rows import Pair, RowQuery, Rows, read_rows
from fencepost.likes.protocol.shard import LoadRequest, LoadResult, Shard, Shards
from fencepost.likes.scripts import Moved

_MAX_ITEMS: Final = 1_000  # Bounds the probe and the statement.


class Misses(Protocol):
    """The steps of a read that use SQL. Concurrent callers share them."""

    def look_up(self, lookup: Lookup) -> Awaitable[Found | Exception]:
        """Run ``misses.look_up``."""

    def load(self, requests: Sequence[LoadRequest]) -> Awaitable[Sequence[LoadResult]]:
        """Run ``load_many``, which flushes the uncached items that have pending changes."""

    def charge(
        self, counts: Mapping[str, int | None], shared_by: int, unknown: Sequence[str]
    ) -> None:
        """Receive the counts of a caller's misses, their statement's size, and a list's unknown ids."""


@dataclass(slots=True)
class _Read:
    """A page with misses. Each of its ``answers`` starts as a ``Cached``, and ends as a status."""

    items: list[Item]
    answers: list[Any]
    user: str | None
    charge: bool
    used_sql: bool = False


class PageReader:
    """Reads the statuses of many items.

    Args:
        shards: All shards of the like cache.
        cache: Serves the items that are cached.
        misses: Serves the others.
    """

    def __init__(self, shards: Shards, cache: CacheReader, misses: Misses) -> None:
        self._shards = shards
        self._cache = cache
        self._misses = misses

    async def read(
        self, io: Port, items: list[Item], user: str | None, charge: bool = True
    ) -> tuple[list[LikeStatus | None], bool]:
        """Return each item's status or None for an unknown item, and whether no SQL was needed.

        Misses count towards a background load of their items if ``charge`` is true.
        """
        answers, missed = await self._cache.read(io, items, user)
        if not missed:
            return answers, True
        read = _Read(items, answers, user, charge)
        for positions in batches(missed, MAX_LOAD_BATCH):
            await self._resolve(io, read, positions)
        return answers, not read.used_sql

    async def _resolve(self, io: Port, read: _Read, missed: list[int]) -> None:
        """Replace the answers at these positions with statuses, or None for unknown items."""
        # At first, an item is likely to be dirty because a like has just cached it.
        was_dirty = False
        for _ in range(self._shards.options.rounds):
            moved, uncached = self._follow_moves(read, missed)
            closed, dirty = await self._answer_from_sql(read, uncached)
            if dirty and was_dirty:
                with self._cache.with_fallback():
                    dirty = await self._flush(io, read, dirty)
            was_dirty = was_dirty or bool(dirty)
            missed = await self._read_again(io, read, moved + closed + dirty)
            if not missed:
                return
        raise retries_exhausted(self._shards.home, "a status read")

    def _follow_moves(self, read: _Read, missed: list[int]) -> tuple[list[int], list[int]]:
        """Correct the items that were read with a wrong mask. Return their positions, and the rest."""
        moved = []
        uncached = []
        for n in missed:
            cached = read.answers[n]
            if type(cached) is Moved:
                read.items[n] = self._cache.with_mask(read.items[n], cached.mask)
                moved.append(n)
            else:
                uncached.append(n)
        return moved, uncached

    async def _answer_from_sql(
        self, read: _Read, uncached: list[int]
    ) -> tuple[list[int], list[int]]:
        """Answer items with at most a cached count. Return those of closed shards, and the dirty."""
        if not uncached:
            return [], []
        read.used_sql = True
        found = await self._misses.look_up(Lookup(self._query(read, uncached), probe=True))
        if isinstance(found, Exception):
            raise copy_error(found)
        closed = []
        dirty = []
        counts = {}
        unknown = []
        for n in uncached:
            key = read.items[n].key
            cached_count = read.answers[n]
            if key in found.errors:
                raise copy_error(found.errors[key])
            if key in found.closed:
                closed.append(n)
            elif cached_count is None and key in found.dirty:
                dirty.append(n)
            elif status := _status_in(found, key, read.user, cached_count):
                read.answers[n] = status
                counts[key] = status.count
            elif len(read.items) > 1:
                unknown.append(key)
        if unknown and self._shards.options.keep_warm:
            self._cache.note_omitted(unknown, read.items)
        if read.charge and (counts or unknown):
            self._misses.charge(counts, found.rows.items, unknown)
        return closed, dirty

    def _query(self, read: _Read, uncached: list[int]) -> RowQuery:
        """Return what SQL must supply."""
        items = [read.items[n] for n in uncached]
        return RowQuery(
            shards={item.key: self._shards[item.shard] for item in items},
            counted=[read.items[n].key for n in uncached if read.answers[n] is None],
            pairs=[] if read.user is None else [(item.key, read.user) for item in items],
        )

    async def _read_again(self, io: Port, read: _Read, positions: list[int]) -> list[int]:
        """Read some items from the cache. Return the positions that still lack a status."""
        if not positions:
            return []
        answers, missed = await self._cache.read(io, [read.items[n] for n in positions], read.user)
        for n, answer in zip(positions, answers, strict=True):
            read.answers[n] = answer
        return [positions[n] for n in missed]

    async def _flush(self, io: Port, read: _Read, dirty: list[int]) -> list[int]:
        """Try once to flush uncached items that have pending changes. Return those that exist."""
        requests = await self._shards.load_requests(io, [read.items[n].key for n in dirty])
        errors = await self._misses.load(requests)
        for error in errors:
            if error is not None and not isinstance(error, UnknownItem):
                raise copy_error(error)
        return [n for n, error in zip(dirty, errors, strict=True) if error is None]


def _status_in(
    found: Found, item: str, user: str | None, cached_count: int | None
) -> LikeStatus | None:
    """Return an item's status, or None if it does not exist."""
    count = found.rows.counts[item] if cached_count is None else cached_count
    if count is None:
        return None
    if user is None:
        return status_of(False, count)
    # A cached count includes the pending changes. Without one, the item has none.
    pair = item, user
    return status_of(after(found.pending.get(pair), found.rows.states.get(pair)), count)


# -- Misses, whose answers are not cached and so need no load token.
#
# An answer includes every change that was acknowledged before the read began:
#
# * A change leaves the journal only after its commit. A *probe* finds the item's journal empty after the
#   read began, so a later snapshot has all such changes. Otherwise the item is flushed first.
# * If the count is cached, only the user's state is needed. The probe returns the user's journal entry,
#   and without one the row is current. An entry that names only some kinds is applied to the rows.
# * The probe compares the caller's epoch with the epoch record, and the snapshot compares it with SQL.
#
# Concurrent callers share one probe and one statement, which also serves the likes of uncached items.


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
