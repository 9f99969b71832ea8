"""Reads the statuses of many items in one round trip, for one page or for several at once."""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from itertools import repeat
from operator import add
from typing import Any, Final, cast

from fencepost._core.group_commit import copy_error
from fencepost._core.keys import field_of
from fencepost._core.port import Port
from fencepost._core.script import OtherServer
from fencepost.errors import Refused, ServerError, UnknownItem
from fencepost.journal.protocol import ShardEpoch, ensure_open, retries_exhausted
from fencepost.likes.protocol.load import (
    MAX_LOAD_BATCH,
    LoadRequest,
    LoadResult,
)
from fencepost.likes.protocol.shard import KnownEpochs, Shard
from fencepost.likes.protocol.state import Cached, LikeStatus, read_answer, read_call
from fencepost.likes.scripts import HEADER_FIELD

Loader = Callable[[Sequence[LoadRequest]], Awaitable[Sequence[LoadResult]]]
PageRequest = tuple[Sequence[str], str]
"""The items of a page, and the field of its user."""
Answers = list[Cached | Exception]
_ITEMS_PER_SCRIPT: Final = 1_000


class PageReader:
    """Reads the statuses of many items in one round trip.

    Args:
        shards: All shards of the like cache.
        epochs: Their last known epochs.
        loader: Loads the items that are not cached.
        per_shard: Whether the keys of a request must share a hash slot.
    """

    def __init__(
        self, shards: Sequence[Shard], epochs: KnownEpochs, loader: Loader, per_shard: bool
    ) -> None:
        self._shards, self._epochs, self._loader = shards, epochs, loader
        self._per_shard = per_shard
        self.send: Callable[[Port, PageRequest], Awaitable[Answers]] = self.read_one
        self._prefixes = [shard.keys.header("") for shard in shards]

    async def read(
        self, io: Port, items: Sequence[str], user: str | None
    ) -> list[LikeStatus | None]:
        """Return each item's status, or None if it does not exist."""
        shards, field = self._shards, HEADER_FIELD if user is None else field_of(user)
        statuses: dict[str, LikeStatus] = {}
        pending = items
        for _ in range(shards[0].options.rounds):
            if not all(self._epochs):
                for number in set(self._numbers(pending)):
                    await self._open(io, number)
            answers = await self.send(io, (pending, field))
            if pending is items and {LikeStatus}.issuperset(map(type, answers)):
                return cast("list[LikeStatus | None]", answers)
            cold = []
            for item, number, cached in zip(pending, self._numbers(pending), answers, strict=True):
                if isinstance(cached, LikeStatus):
                    statuses[item] = cached
                elif isinstance(cached, Exception):
                    raise copy_error(cached)
                elif cached is None or not shards[number].trusts_tombstone(cached, io.now()):
                    cold.append(
                        LoadRequest(shards[number], await self._open(io, number), item, user)
                    )
            if not (pending := await self._load(cold)):
                return [*map(statuses.get, items)]
        raise retries_exhausted(shards[0], "a status read")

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
        words = [b"miss"] * len(items)  # The load finds out if a shard must be opened again.
        for part, reply in zip(parts, replies, strict=True):
            if not isinstance(reply, OtherServer):
                for index, word in zip(
                    part, reply if type(reply) is list else repeat(reply), strict=False
                ):
                    words[index] = word
        return words

    async def _load(self, requests: Sequence[LoadRequest]) -> list[str]:
        """Try once to load the items. Return those that exist."""
        existing = []
        for start in range(0, len(requests), MAX_LOAD_BATCH):
            batch = requests[start : start + MAX_LOAD_BATCH]
            for request, result in zip(batch, await self._loader(batch), strict=True):
                if isinstance(result, UnknownItem):
                    continue
                if isinstance(result, Exception):
                    raise copy_error(result)
                existing.append(request.item)
                if result != request.known:
                    self._epochs[request.shard.shard_id.shard] = result
        return existing


def _parse(words: Sequence[Any]) -> Answers:
    return [read_answer(word) if type(word) is bytes else word for word in words]
