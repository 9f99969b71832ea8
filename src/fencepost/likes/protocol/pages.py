"""Reads the statuses of many items: one round trip for the cached ones, and SQL for the others."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import repeat
from typing import Any, Final, NamedTuple, get_args

from msgspec import Struct
from msgspec.structs import replace

from fencepost._core.commands import EncodedMget
from fencepost._core.group_commit import copy_error
from fencepost._core.keys import shard_number
from fencepost._core.port import Port
from fencepost._core.script import Call, OtherServer
from fencepost.errors import Refused, ServerError, UnknownItem
from fencepost.journal.protocol import ShardEpoch, retries_exhausted
from fencepost.likes.protocol.layout import (
    Cached,
    Head,
    LikeStatus,
    Viewer,
    interpret,
    parse_head,
    status_of,
    viewer_of,
)
from fencepost.likes.protocol.load import MAX_LOAD_BATCH
from fencepost.likes.protocol.misses import Found, Lookup, look_up
from fencepost.likes.protocol.rows import RowQuery
from fencepost.likes.protocol.shard import OLD_FORMAT, LoadRequest, LoadResult, Shard
from fencepost.likes.protocol.upgrade import old_count
from fencepost.likes.scripts import Moved
from fencepost.likes.store import Id

Values = list[Any]
"""Each item's head, and with a viewer its bucket. An error or a count of format 1 can replace them."""
_ITEMS_PER_READ: Final = 1_000
_MAX_REMEMBERED: Final = 50_000  # Each item takes an estimated 400 bytes.
_NOTHING: Final[Found | Exception] = Found()
_ID_TYPES: Final = frozenset(get_args(Id))  # True and 1.0 would find the entry of 1.


class Item(Struct, frozen=True, gc=False):
    """An item's id and location, and the head that this process last read of it.

    A head rarely changes between two reads. Comparing its bytes is much quicker than parsing them.

    Attributes:
        head_start: The RESP length line of the head's key, and the part of that key before ``key``.
        bucket_key_size: The bytes in the key of a bucket, without the bucket's number.
        stored: The last head. The attributes after it are its meaning, as in ``Head``.
        route: The route under which that head had its shard's epoch.
    """

    id: Any
    key: str
    shard: int
    head_start: str
    bucket_key_size: int
    mask: int
    stored: bytes = b""
    route: Route | None = None
    prefix: bytes = b""
    not_liked: LikeStatus | None = None
    liked: LikeStatus | None = None


class Route(Struct, frozen=True, eq=False):
    """The shards' epochs, and their common server. That is empty if one MGET cannot serve a page."""

    known: list[ShardEpoch | None]
    epochs: list[str]
    server: str


class Page(NamedTuple):
    """Some items, the encoded keys of each, and how many keys that is."""

    items: Sequence[Item]
    keys: list[str]
    width: int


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
        with_fallback: Returns a context in which calls fail at once if their server is down. It is
            given only if the reader's callers can then use SQL.
    """

    def __init__(
        self,
        shards: Sequence[Shard],
        misses: Misses,
        per_shard: bool,
        with_fallback: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        self._shards, self._epochs, self._misses = shards, shards[0].epochs, misses
        self.per_shard = per_shard
        self.send_split: Callable[[Port, Route, Page], Awaitable[Values]] = self.read_split
        self._masks, self._store = shards[0].masks, shards[0].store
        self._heads = [shard.keys.head("") for shard in shards]
        self._buckets = [f"{shard.keys.tag}:L:" for shard in shards]
        self._route = Route([], [], "")
        self._with_fallback = with_fallback
        self._remembered: dict[Any, Item] = {}

    def locate(self, ids: Sequence[Any]) -> list[Item]:
        """Return the items that have these ids, or raise the store's error for an invalid id."""
        if not _ID_TYPES.issuperset(map(type, ids)):
            return [*map(self._locate, ids)]
        remembered = self._remembered
        return [remembered.get(item_id) or self._locate(item_id) for item_id in ids]

    def _locate(self, item_id: Any) -> Item:
        key = self._store.item_key(item_id)
        number = shard_number(key, len(self._shards))
        head = self._heads[number]
        size = len((head + key).encode())  # A bucket's key has a number and a colon more.
        mask = self._masks.by_item.get(key, 0)
        return Item(item_id, key, number, f"${size}\r\n{head}", size + 1, mask)

    async def read(
        self, io: Port, items: list[Item], user: str | None, charge: bool = True
    ) -> list[LikeStatus | None]:
        """Return each item's status, or None if it does not exist.

        Misses count towards a background load of their items if ``charge`` is true.
        """
        viewer, route = None if user is None else viewer_of(user), self._current_route()
        answers: list[Any] = []
        rejected = False
        if self._fits_one_request(route, items):
            size = len(items) * (2 if viewer else 1)
            call = EncodedMget(self._keys(items, viewer), size, self._heads[0], route.server)
            call.fallback = self._with_fallback is not nullcontext  # A context costs more.
            try:
                answers, left = self._interpret(items, await io.run(call), route, viewer)
                if not left:
                    return answers
            except (OtherServer, Refused, ServerError) as error:
                rejected = not isinstance(error, OtherServer)
        if not answers:
            with self._with_fallback():
                answers, left = await self.read_cached(io, items, viewer)
            self.per_shard |= rejected  # Requests per shard work, so a proxy hides a cluster.
        for start in range(0, len(left), MAX_LOAD_BATCH):
            await self._resolve(
                io, items, answers, left[start : start + MAX_LOAD_BATCH], user, charge
            )
        return answers

    def _current_route(self) -> Route:
        if self._route.known != self._epochs:
            known = [*self._epochs]
            servers = {"" if k.format == OLD_FORMAT else k.server for k in known if k}
            server = servers.pop() if len(servers) == 1 else ""
            self._route = Route(known, [k.epoch if k else "" for k in known], server)
        return self._route

    def _fits_one_request(self, route: Route, items: Sequence[Item]) -> bool:
        if self.per_shard or not route.server or not 0 < len(items) <= _ITEMS_PER_READ:
            return False
        return all(route.epochs) or all(route.epochs[item.shard] for item in items)

    def _keys(self, items: Sequence[Item], viewer: Viewer | None) -> list[str]:
        """Encode the key of each item's head, followed by that of the viewer's bucket."""
        if viewer is None:
            return [f"{item.head_start}{item.key}\r\n" for item in items]
        crc, buckets = viewer.hash, self._buckets
        return [
            f"{item.head_start}{item.key}\r\n"
            f"${item.bucket_key_size + len(number := f'{crc & item.mask}')}\r\n"
            f"{buckets[item.shard]}{number}:{item.key}\r\n"
            for item in items
        ]

    async def read_cached(
        self, io: Port, items: Sequence[Item], viewer: Viewer | None = None
    ) -> tuple[list[Any], list[int]]:
        """Return what the cache shows of each item, and the positions that lack a status."""
        if not all(self._epochs):
            for number in {item.shard for item in items}:
                await self._shards[number].open(io)
        route = self._current_route()
        values: Values = []
        for start in range(0, len(items), _ITEMS_PER_READ):
            part = items[start : start + _ITEMS_PER_READ]
            page = Page(part, self._keys(part, viewer), 2 if viewer else 1)
            values += await self.send_split(io, route, page)
        return self._interpret(items, values, route, viewer)

    def _interpret(
        self, items: Sequence[Item], values: Values, route: Route, viewer: Viewer | None
    ) -> tuple[list[Any], list[int]]:
        answers = _unchanged(items, values, route, viewer)
        if all(answers):
            return answers, []
        left = []
        for n in [n for n, answer in enumerate(answers) if answer is None]:
            item, cached = items[n], values[2 * n if viewer else n]
            if type(cached) is bytes:
                stored, head = cached, parse_head(cached)
                bucket = values[2 * n + 1] if viewer else None
                cached = interpret(head, bucket, route.epochs[item.shard], item.mask, viewer)
                # A head of another epoch gives None, and must not be remembered under this route.
                if head.prefix and cached is not None and type(item.id) in _ID_TYPES:
                    self._remember(item, stored, head, route)
            elif isinstance(cached, Exception):
                raise copy_error(cached)
            answers[n] = cached
            if type(cached) is not LikeStatus:
                left.append(n)
        return answers, left

    def _remember(self, item: Item, stored: bytes, head: Head, route: Route) -> None:
        latest = self._remembered.get(item.id, item)
        if latest.stored == stored and latest.route is route:
            return  # A concurrent page has read the same change.
        if len(self._remembered) >= _MAX_REMEMBERED:
            self._remembered.clear()
        # Items share this string, so that a page touches less memory.
        location = item.id, item.key, item.shard, sys.intern(item.head_start), item.bucket_key_size
        meaning = route, head.prefix, head.not_liked, head.liked
        self._remembered[item.id] = Item(*location, head.mask, stored, *meaning)

    async def _resolve(
        self,
        io: Port,
        items: list[Item],
        answers: list[Cached],
        left: list[int],
        user: str | None,
        charge: bool,
    ) -> None:
        """Replace the answers at the positions ``left`` with statuses, or None for unknown items."""
        flush = False  # At first, an item is likely to be dirty because a like has just cached it.
        for _ in range(self._shards[0].options.rounds):
            query, found = self._query(items, answers, left, user), _NOTHING
            if query.shards:
                found = await self._misses.look_up(Lookup(query, True))
            unread, dirty = self._answer_misses(items, answers, left, user, found, charge)
            if not unread and not dirty:
                return
            with self._with_fallback():
                unread += await self._flush(io, items, dirty) if flush else dirty
                viewer, flush = None if user is None else viewer_of(user), flush or bool(dirty)
                read, rest = await self.read_cached(io, [items[n] for n in unread], viewer)
            for n, cached in zip(unread, read, strict=True):
                answers[n] = cached
            if not (left := [unread[n] for n in rest]):
                return
        raise retries_exhausted(self._shards[0], "a status read")

    def _query(
        self, items: list[Item], answers: list[Cached], left: list[int], user: str | None
    ) -> RowQuery:
        """Return what SQL must supply. An item whose bucket has moved gets its new mask instead."""
        shards, counted, pairs = {}, [], []
        for n in left:
            item, cached = items[n], answers[n]
            if type(cached) is Moved:
                items[n] = replace(item, mask=cached.mask, route=None)
                self._masks.remember(item.key, cached.mask)
                continue
            shards[item.key] = self._shards[item.shard]
            if cached is None:
                counted.append(item.key)
            if user is not None:
                pairs.append((item.key, user))
        return RowQuery(shards, counted, pairs)

    def _answer_misses(
        self,
        items: list[Item],
        answers: list[Any],
        left: list[int],
        user: str | None,
        found: Found | Exception,
        charge: bool,
    ) -> tuple[list[int], list[int]]:
        """Answer items with at most a cached count. Return those to read again, and the dirty ones."""
        if isinstance(found, Exception):
            raise copy_error(found)
        rows, unread, dirty, answered = found.rows, [], [], {}
        for n in left:
            key, cached = items[n].key, answers[n]
            if key in found.errors:
                raise copy_error(found.errors[key])
            if key in found.closed or type(cached) is Moved:
                unread.append(n)
            elif cached is None and key in found.dirty:
                dirty.append(n)
            elif (total := rows.counts[key] if cached is None else cached) is not None:
                liked = (key, user) in rows.liked
                if cached is not None and user is not None:
                    liked = found.pending.get((key, user), liked)
                answers[n], answered[key] = status_of(liked, total), total
        if charge and answered:
            self._misses.charge(answered, rows.items)
        return unread, dirty

    async def look_up(self, io: Port, lookups: Sequence[Lookup]) -> list[Found | Exception]:
        """Serve the misses of several callers with one probe and one statement."""
        with self._with_fallback():
            return await look_up(io, self.per_shard, lookups)

    async def read_split(self, io: Port, route: Route, page: Page) -> Values:
        """Read a page's keys with a request per shard."""
        return (await self.read_merged(io, route, [page]))[0]

    async def read_merged(self, io: Port, route: Route, pages: Sequence[Page]) -> list[Values]:
        """Do what ``read_split`` does for several pages, which share their requests."""
        wanted: list[list[tuple[Item, str, int]]] = [[] for _ in self._shards]
        for items, keys, width in pages:
            for item, encoded in zip(items, keys, strict=True):
                wanted[item.shard].append((item, encoded, width))
        values: list[Values] = [[] for _ in self._shards]
        requests: list[tuple[Call[Any], int, Values]] = []
        for shard, known, own, found in zip(self._shards, route.known, wanted, values, strict=True):
            if known is None or not own:
                continue  # These become misses, whose probe has the shard opened again.
            if known.format == OLD_FORMAT:
                requests += [(old_count(shard, known, i.key), size, found) for i, _, size in own]
            else:
                _, parts, sizes = zip(*own, strict=True)
                call = EncodedMget(parts, sum(sizes), shard.keys.epoch_record, known.server)
                requests.append((call, sum(sizes), found))
        replies = await io.all([call for call, _, _ in requests], return_exceptions=True)
        for (_, size, found), reply in zip(requests, replies, strict=True):
            same = None if isinstance(reply, OtherServer) else reply
            found.extend(reply if type(reply) is list else repeat(same, size))
        unread = [*map(iter, values)]
        return [
            [next(unread[item.shard], None) for item in items for _ in range(width)]
            for items, _, width in pages
        ]

    async def _flush(self, io: Port, items: list[Item], dirty: list[int]) -> list[int]:
        """Try once to flush uncached items that have pending changes. Return those that exist."""
        shards = [(self._shards[items[n].shard], items[n].key) for n in dirty]
        requests = [LoadRequest(shard, await shard.open(io), key, None) for shard, key in shards]
        errors = await self._misses.load(requests) if requests else ()
        for error in errors:
            if error is not None and not isinstance(error, UnknownItem):
                raise copy_error(error)
        return [n for n, error in zip(dirty, errors, strict=True) if error is None]


def _unchanged(
    items: Sequence[Item], values: Values, route: Route, viewer: Viewer | None
) -> list[Cached]:
    """Return what ``interpret`` would for each item whose head is the remembered one, or else None."""
    if viewer is None:
        return [
            item.not_liked if stored == item.stored and item.route is route else None
            for item, stored in zip(items, values, strict=True)
        ]
    needle, pairs = viewer.needle, iter(values)
    return [
        (item.liked if bucket.partition(needle)[1] else item.not_liked)
        if stored == item.stored
        and item.route is route
        and bucket is not None
        and bucket.startswith(item.prefix)
        else None
        for item, stored, bucket in zip(items, pairs, pairs, strict=True)
    ]
