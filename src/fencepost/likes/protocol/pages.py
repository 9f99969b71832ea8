"""Reads the statuses of many items: one round trip for the cached ones, and SQL for the others."""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import lru_cache
from itertools import islice, repeat
from operator import add
from typing import Any, Final, NamedTuple, cast

from fencepost._core.group_commit import copy_error
from fencepost._core.keys import field_of
from fencepost._core.port import Port
from fencepost._core.script import OtherServer
from fencepost.errors import Refused, ServerError, UnknownItem
from fencepost.journal.protocol import ShardEpoch, ensure_open, retries_exhausted
from fencepost.likes.protocol.load import MAX_LOAD_BATCH
from fencepost.likes.protocol.misses import Found, Lookup, look_up
from fencepost.likes.protocol.rows import RowQuery
from fencepost.likes.protocol.shard import KnownEpochs, LoadRequest, LoadResult, Shard
from fencepost.likes.protocol.state import (
    Cached,
    LikeStatus,
    peek,
    read_answer,
    read_call,
    read_header,
)
from fencepost.likes.scripts import DELETED, HEADER_FIELD, PACKED_SUFFIX

PageRequest = tuple[Sequence[str], str]
"""The items of a page, and the field of its user."""
Answers = list[Cached | Exception]
_ITEMS_PER_SCRIPT: Final = 1_000
_MAX_PACKED_ITEMS: Final = 10_000


class Misses(NamedTuple):
    """The steps of a read that use SQL. Concurrent callers share them.

    Attributes:
        look_up: Runs ``PageReader.look_up``.
        load: Runs ``load_many``, which flushes the uncached items that have pending changes.
        charge: Receives the counts of a caller's misses, and the number of items in their statement.
    """

    look_up: Callable[[Lookup], Awaitable[Found | Exception]]
    load: Callable[[Sequence[LoadRequest]], Awaitable[Sequence[LoadResult]]]
    charge: Callable[[Mapping[str, int | None], int], None]


class PageReader:
    """Reads the statuses of many items.

    Args:
        shards: All shards of the like cache.
        epochs: Their last known epochs.
        misses: Serves the items that are not cached.
        per_shard: Whether the keys of a request must share a hash slot.
    """

    def __init__(
        self, shards: Sequence[Shard], epochs: KnownEpochs, misses: Misses, per_shard: bool
    ) -> None:
        self._shards, self._epochs, self._misses = shards, epochs, misses
        self._per_shard = per_shard
        self.send: Callable[[Port, PageRequest], Awaitable[Answers]] = self.read_one
        self._prefixes = [shard.keys.header("") for shard in shards]
        self._packed: set[str] = set()  # These were packed at their last read.

    async def read(
        self, io: Port, items: Sequence[str], user: str | None, *, charge: bool = True
    ) -> list[LikeStatus | None]:
        """Return each item's status, or None if it does not exist.

        Misses count towards a background load of their items if ``charge`` is true.
        """
        field = HEADER_FIELD if user is None else field_of(user)
        statuses: dict[str, LikeStatus] = {}
        pending = items
        for attempt in range(self._shards[0].options.rounds):
            if not all(self._epochs):
                for number in set(self._numbers(pending)):
                    await self._open(io, number)
            if len(pending) == 1:
                answers = await self._read_single(io, pending[0], user, field)
            else:
                answers = await self.send(io, (pending, field))
            if pending is items and {LikeStatus}.issuperset(map(type, answers)):
                return cast("list[LikeStatus | None]", answers)
            missed: dict[str, int | None] = {}
            for item, cached in zip(pending, answers, strict=True):
                if type(cached) is LikeStatus:
                    statuses[item] = cached
                elif isinstance(cached, Exception):
                    raise copy_error(cached)
                elif cached != DELETED:
                    missed[item] = cached if type(cached) is int else None
            pending, rest = [], iter(missed.items())
            while batch := dict(islice(rest, MAX_LOAD_BATCH)):
                # At first, an item is likely to be dirty because a like has just cached it.
                pending += await self._answer_misses(io, batch, user, statuses, attempt > 0, charge)
            if not pending:
                return [*map(statuses.get, items)]
        raise retries_exhausted(self._shards[0], "a status read")

    async def _answer_misses(
        self,
        io: Port,
        missed: dict[str, int | None],
        user: str | None,
        statuses: dict[str, LikeStatus],
        flush: bool,
        charge: bool,
    ) -> list[str]:
        """Add the statuses of items with at most a cached count. Return those to read again."""
        shards = map(self._shards.__getitem__, self._numbers([*missed]))
        query = RowQuery(
            dict(zip(missed, shards, strict=True)),
            {item for item, count in missed.items() if count is None},
            set() if user is None else set(zip(missed, repeat(user))),
        )
        found = await self._misses.look_up(Lookup(query, probe=True))
        if isinstance(found, Exception):
            raise copy_error(found)
        rows, again, dirty, answered = found.rows, [], [], {}
        for item, cached in missed.items():
            if item in found.errors:
                raise copy_error(found.errors[item])
            if item in found.closed:
                again.append(item)
            elif cached is None and item in found.dirty:
                dirty.append(item)
            elif (count := rows.counts[item] if cached is None else cached) is not None:
                statuses[item], answered[item] = _status((item, user) in rows.liked, count), count
        if charge:
            self._misses.charge(answered, rows.items)
        return again + (await self._flush(io, dirty) if flush and dirty else dirty)

    def look_up(self, io: Port, lookups: Sequence[Lookup]) -> Awaitable[list[Found | Exception]]:
        """Serve the misses of several callers with one probe and one statement."""
        return look_up(io, self._epochs, self._per_shard, lookups)

    async def _read_single(self, io: Port, item: str, user: str | None, field: str) -> Answers:
        """Read one header with HMGET, or with the slower script if its buckets are needed."""
        number = zlib.crc32(item.encode()) % len(self._shards)
        known = self._epochs[number]
        if known is not None and (user is None or item not in self._packed):
            try:
                fields = await io.run(peek(self._shards[number], known, item, user))
            except OtherServer:
                self._epochs[number] = None
                return [None]
            cached = read_header(fields, known)
            if type(cached) is not int or fields[0] != known.epoch + PACKED_SUFFIX:
                return [cached]
            if len(self._packed) >= _MAX_PACKED_ITEMS:
                self._packed.clear()
            self._packed.add(item)
        return await self.read_one(io, ((item,), field))

    async def read_one(self, io: Port, page: PageRequest) -> Answers:
        """Return what is cached for one page."""
        items, user = page
        return _parse(await self._words(io, items, [[user]], self._per_shard))

    async def read_merged(self, io: Port, pages: Sequence[PageRequest]) -> list[Answers]:
        """Return what is cached for several pages. An item that they share is read once."""
        readers: defaultdict[str, list[str]] = defaultdict(list)
        for items, user in pages:
            for item in set(items):
                readers[item].append(user)
        words = await self._words(io, [*readers], [*readers.values()], self._per_shard)
        common = dict(zip(readers, _parse(words), strict=True))
        personal: defaultdict[str, dict[str, Cached]] = defaultdict(dict)
        for (item, answer), word in zip(common.items(), words, strict=True):
            if answer is None and b"," in word:
                for user, own in zip(readers[item], word.split(b","), strict=True):
                    personal[user][item] = read_answer(own)
        results: list[Answers] = []
        for items, user in pages:
            common.update(personal[user])
            results.append([*map(common.__getitem__, items)])
        return results

    def _numbers(self, items: Sequence[str]) -> list[int]:
        """Return each item's ``shard_number``, without a Python call per item."""
        count = len(self._shards)
        return [crc % count for crc in map(zlib.crc32, map(str.encode, items))]

    async def _open(self, io: Port, number: int) -> ShardEpoch:
        known = self._epochs[number]
        if known is None:
            known = self._epochs[number] = await ensure_open(io, self._shards[number])
        return known

    async def _words(
        self, io: Port, items: Sequence[str], users: list[list[str]], per_shard: bool
    ) -> list[Any]:
        """Return a word of read.lua or an error per item. One list of users can serve all items."""
        numbers = self._numbers(items)
        headers = [*map(add, map(self._prefixes.__getitem__, numbers), items)]
        known = {number: epoch for number in set(numbers) if (epoch := self._epochs[number])}
        places = {(epoch.epoch, epoch.server) for epoch in known.values()}
        uniform = len(places) == 1 and len(known) == len(set(numbers))
        if uniform and not per_shard and len(items) <= _ITEMS_PER_SCRIPT:
            ((shared, server),) = places
            try:
                return await io.run(read_call(self._shards[0], headers, [shared], users, server))
            except (OtherServer, Refused, ServerError):
                pass  # The general path below handles these.
        groups: defaultdict[object, list[int]] = defaultdict(list)
        for index, number in enumerate(numbers):
            if number in known:
                groups[number if per_shard else known[number].server].append(index)
        parts = [
            group[start : start + _ITEMS_PER_SCRIPT]
            for group in groups.values()
            for start in range(0, len(group), _ITEMS_PER_SCRIPT)
        ]
        calls = [
            read_call(
                self._shards[0],
                [headers[i] for i in part],
                [known[numbers[i]].epoch for i in (part[:1] if per_shard else part)],
                users if len(users) == 1 else [users[i] for i in part],
                known[numbers[part[0]]].server,
            )
            for part in parts
        ]
        replies: list[Any] = await io.all(calls, return_exceptions=True)
        if not per_shard and any(isinstance(reply, Refused | ServerError) for reply in replies):
            # A proxy may hide a cluster. If a request per shard works, that was the cause.
            words = await self._words(io, items, users, True)
            self._per_shard = {bytes}.issuperset(map(type, words))
            return words
        words = [b"miss"] * len(items)  # The probe finds out if a shard must be opened again.
        for part, reply in zip(parts, replies, strict=True):
            if not isinstance(reply, OtherServer):
                for index, word in zip(
                    part, reply if type(reply) is list else repeat(reply), strict=False
                ):
                    words[index] = word
        return words

    async def _flush(self, io: Port, items: Sequence[str]) -> list[str]:
        """Try once to flush uncached items that have pending changes. Return those that exist."""
        existing, requests = [], []
        for item, number in zip(items, self._numbers(items), strict=True):
            requests.append(
                LoadRequest(self._shards[number], await self._open(io, number), item, None)
            )
        for request, result in zip(requests, await self._misses.load(requests), strict=True):
            if isinstance(result, UnknownItem):
                continue
            if isinstance(result, Exception):
                raise copy_error(result)
            existing.append(request.item)
            if result != request.known:
                self._epochs[request.shard.shard_id.shard] = result
        return existing


@lru_cache(maxsize=4096)  # Most items have one of a few small counts.
def _status(liked: bool, count: int) -> LikeStatus:
    return LikeStatus(liked, max(count, int(liked)))  # The row can be newer than a cached count.


def _parse(words: Sequence[Any]) -> Answers:
    return [read_answer(word) if type(word) is bytes else word for word in words]
