"""Reads the statuses of many items: one round trip for the cached ones, and SQL for the others."""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import islice, repeat
from operator import add
from typing import Any, Final, NamedTuple, cast

from fencepost._core.group_commit import copy_error
from fencepost._core.port import Port
from fencepost._core.script import Call, OtherServer
from fencepost.errors import Refused, ServerError, UnknownItem
from fencepost.journal.protocol import ShardEpoch, retries_exhausted
from fencepost.likes.protocol.layout import (
    Cached,
    LikeStatus,
    Viewer,
    interpret,
    status_of,
    viewer_of,
)
from fencepost.likes.protocol.load import MAX_LOAD_BATCH
from fencepost.likes.protocol.misses import Found, Lookup, look_up
from fencepost.likes.protocol.rows import RowQuery
from fencepost.likes.protocol.shard import OLD_FORMAT, LoadRequest, LoadResult, Shard
from fencepost.likes.protocol.upgrade import old_count
from fencepost.likes.scripts import Moved

Answers = list[Cached | Exception]
_ITEMS_PER_READ: Final = 1_000


class Page(NamedTuple):
    """What to read from the cache: for each item, its assumed mask and its viewer."""

    items: Sequence[str]
    masks: Sequence[int]
    viewers: Sequence[Viewer | None]

    @staticmethod
    def of(items: Sequence[str], masks: Mapping[str, int], viewer: Viewer | None) -> Page:
        """Return one viewer's page. An item without a known mask is assumed to have one bucket."""
        return Page(items, [*map(masks.get, items, repeat(0))], [viewer] * len(items))


class _Route(NamedTuple):
    """The shards' epochs, and their common server. That is None if one MGET cannot serve a page."""

    known: list[ShardEpoch | None]
    epochs: list[str]
    server: str | None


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
        misses: Serves the items that are not cached.
        per_shard: Whether the keys of a request must share a hash slot.
    """

    def __init__(self, shards: Sequence[Shard], misses: Misses, per_shard: bool) -> None:
        self._shards, self._epochs, self._misses = shards, shards[0].epochs, misses
        self.per_shard = per_shard
        self.send_split: Callable[[Port, Page], Awaitable[Answers]] = self.read_split
        self._masks = shards[0].masks
        self._heads = [shard.keys.head("") for shard in shards]
        self._buckets = [f"{shard.keys.tag}:L:" for shard in shards]
        self._route = _Route([], [], None)

    async def read(
        self, io: Port, items: Sequence[str], user: str | None, *, charge: bool = True
    ) -> list[LikeStatus | None]:
        """Return each item's status, or None if it does not exist.

        Misses count towards a background load of their items if ``charge`` is true.
        """
        viewer = None if user is None else viewer_of(user)
        if not all(self._epochs):
            await self._open(io, items)
        first = await self._read_cached(io, Page.of(items, self._masks.by_item, viewer))
        missing = [n for n, cached in enumerate(first) if type(cached) is not LikeStatus]
        if missing:
            found = await self._resolve(io, {items[n]: first[n] for n in missing}, user, charge)
            for n in missing:
                first[n] = found.get(items[n])
        return cast("list[LikeStatus | None]", first)

    async def _resolve(
        self, io: Port, answers: dict[str, Cached | Exception], user: str | None, charge: bool
    ) -> dict[str, LikeStatus]:
        """Return the statuses of the existing items for which the cache gave other answers."""
        statuses: dict[str, LikeStatus] = {}
        dirty_before = False
        for _ in range(self._shards[0].options.rounds):
            missed: dict[str, int | None] = {}
            masks = {}
            for item, cached in answers.items():
                if cached is None or type(cached) is int:
                    missed[item] = cached
                elif type(cached) is LikeStatus:
                    statuses[item] = cached
                elif isinstance(cached, Moved):
                    masks[item] = cached.mask
                    self._masks.remember(item, cached.mask)
                elif isinstance(cached, Exception):
                    raise copy_error(cached)
            again, rest = [], iter(missed.items())
            while batch := dict(islice(rest, MAX_LOAD_BATCH)):
                # At first, an item is likely to be dirty because a like has just cached it.
                again += await self._answer_misses(io, batch, user, statuses, dirty_before, charge)
            if not masks and not again:
                return statuses
            masks |= {item: self._masks.by_item.get(item, 0) for item in again}
            dirty_before = dirty_before or bool(again)
            await self._open(io, again)
            page = Page.of([*masks], masks, None if user is None else viewer_of(user))
            answers = dict(zip(masks, await self._read_cached(io, page), strict=True))
        raise retries_exhausted(self._shards[0], "a status read")

    async def _open(self, io: Port, items: Sequence[str]) -> None:
        for number in set(self._numbers(items)):
            await self._shards[number].open(io)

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
                liked = (item, user) in rows.liked
                if cached is not None and user is not None:
                    liked = found.pending.get((item, user), liked)
                statuses[item], answered[item] = status_of(liked, count), count
        if charge:
            self._misses.charge(answered, rows.items)
        return again + (await self._flush(io, dirty) if flush and dirty else dirty)

    def look_up(self, io: Port, lookups: Sequence[Lookup]) -> Awaitable[list[Found | Exception]]:
        """Serve the misses of several callers with one probe and one statement."""
        return look_up(io, self.per_shard, lookups)

    async def _read_cached(self, io: Port, page: Page) -> Answers:
        """Return what is cached, with one MGET if the keys allow that."""
        route = self._route
        if route.known != self._epochs:
            known = [*self._epochs]
            servers = {None if k.format == OLD_FORMAT else k.server for k in known if k}
            server = servers.pop() if len(servers) == 1 else None
            route = self._route = _Route(known, [k.epoch if k else "" for k in known], server)
        if (
            route.server is not None
            and not self.per_shard
            and 0 < len(page.items) <= _ITEMS_PER_READ
        ):
            numbers = self._numbers(page.items)
            try:
                return await io.run(self._read_call(page, numbers, route.epochs, route.server))
            except (OtherServer, Refused, ServerError):
                pass  # The general path handles these.
        return await self.send_split(io, page)

    def _read_call(
        self, page: Page, numbers: Sequence[int], epochs: Sequence[str], server: str
    ) -> Call[Any]:
        """Return the MGET of a page's heads and buckets. Its result has an answer per item."""
        items, masks, viewers = page
        # These are LikeShard.head and LikeShard.bucket, without a Python call per key.
        keys = [*map(add, map(self._heads.__getitem__, numbers), items)]
        if any(viewers):
            prefixes = map(self._buckets.__getitem__, numbers)
            keys += [
                f"{prefix}{viewer[0] & mask if mask and viewer else '0'}:{item}"
                for prefix, item, mask, viewer in zip(prefixes, items, masks, viewers, strict=True)
            ]

        def parse(reply: list[bytes | None]) -> list[Cached]:
            current, buckets = map(epochs.__getitem__, numbers), reply[len(items) :] or reply
            return interpret(reply, buckets, current, masks, viewers)

        return Call("mget", ("MGET", *keys), parse, (keys[0],), None, True, False, server)

    async def read_split(self, io: Port, page: Page) -> Answers:
        """Return what is cached or an error for each item, with a request per server or shard."""
        known, numbers, per_shard = [*self._epochs], self._numbers(page.items), self.per_shard
        epochs = [epoch.epoch if epoch else "" for epoch in known]
        groups: defaultdict[tuple[str, int], list[int]] = defaultdict(list)
        calls: list[Call[Any]] = []
        parts: list[list[int]] = []
        for index, number in enumerate(numbers):
            if (epoch := known[number]) is None:
                continue
            if epoch.format == OLD_FORMAT:
                calls.append(old_count(self._shards[number], epoch, page.items[index]))
                parts.append([index])
            else:
                groups[epoch.server, number if per_shard else 0].append(index)
        for (server, _), group in groups.items():
            for start in range(0, len(group), _ITEMS_PER_READ):
                parts.append(part := group[start : start + _ITEMS_PER_READ])
                items, masks, viewers, own = (
                    [*map(column.__getitem__, part)] for column in cast("Any", (*page, numbers))
                )
                calls.append(self._read_call(Page(items, masks, viewers), own, epochs, server))
        replies: list[Any] = await io.all(calls, return_exceptions=True)
        if not per_shard and any(isinstance(reply, Refused | ServerError) for reply in replies):
            # A proxy may hide a cluster. If a request per shard works, that was the cause.
            self.per_shard = True
            answers = await self.read_split(io, page)
            self.per_shard = not any(isinstance(answer, Exception) for answer in answers)
            return answers
        answers = [None] * len(numbers)  # The probe finds out if a shard must be opened again.
        for part, reply in zip(parts, replies, strict=True):
            if not isinstance(reply, OtherServer):
                found = reply if type(reply) is list else repeat(reply)
                for index, answer in zip(part, found, strict=False):
                    answers[index] = answer
        return answers

    async def read_merged(self, io: Port, pages: Sequence[Page]) -> list[Answers]:
        """Do what ``read_split`` does for several pages, which share their requests."""
        columns: Any = (
            [each for part in column for each in part] for column in zip(*pages, strict=True)
        )
        answers = iter(await self.read_split(io, Page(*columns)))
        return [[*islice(answers, len(page.items))] for page in pages]

    def _numbers(self, items: Sequence[str]) -> list[int]:
        """Return each item's ``shard_number``, without a Python call per item."""
        count = len(self._shards)
        return [crc % count for crc in map(zlib.crc32, map(str.encode, items))]

    async def _flush(self, io: Port, items: Sequence[str]) -> list[str]:
        """Try once to flush uncached items that have pending changes. Return those that exist."""
        shards = zip(items, map(self._shards.__getitem__, self._numbers(items)), strict=True)
        requests = [LoadRequest(shard, await shard.open(io), item, None) for item, shard in shards]
        errors = await self._misses.load(requests)
        for error in errors:
            if error is not None and not isinstance(error, UnknownItem):
                raise copy_error(error)
        return [item for item, error in zip(items, errors, strict=True) if error is None]
