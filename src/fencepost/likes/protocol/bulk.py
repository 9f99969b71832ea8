"""Reads many items at once, and merges the loads of concurrent callers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import repeat
from operator import add, itemgetter
from typing import Any, Final, cast

from fencepost._core.group_commit import copy_error
from fencepost._core.keys import field_of, shard_number
from fencepost._core.port import Port
from fencepost._core.script import OtherServer, Script
from fencepost.errors import Refused, ServerError, UnknownItem
from fencepost.journal.protocol import ShardEpoch, ensure_open, retries_exhausted
from fencepost.likes.protocol.load import (
    MAX_LOAD_BATCH,
    LoadRequest,
    LoadResult,
    group_by_item,
    load_many,
)
from fencepost.likes.protocol.shard import KnownEpochs, Shard
from fencepost.likes.protocol.state import Cached, LikeStatus, peek, read_answer, read_header

Loader = Callable[[Sequence[LoadRequest]], Awaitable[Sequence[LoadResult]]]
ItemRead = tuple[tuple[int, str], str, str, str]
"""The shard number and the server, the header's key, the epoch, and the user's field."""
SendReads = Callable[[Port, Script[list[bytes]], Sequence[ItemRead]], Awaitable[list[Any]]]
"""``send_reads``, or a replacement that merges concurrent pages."""
_ITEMS_PER_SCRIPT: Final = 500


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
        self.send: SendReads = send_reads
        self._prefixes = [shard.keys.header("") for shard in shards]

    async def read(
        self, io: Port, items: Sequence[str], user: str | None
    ) -> list[LikeStatus | None]:
        """Return each item's status, or None if it does not exist."""
        shards, epochs, count = self._shards, self._epochs, len(self._shards)
        statuses: dict[str, LikeStatus] = {}
        pending = items
        for _ in range(shards[0].options.rounds):
            numbers = [shard_number(item, count) for item in pending]
            known = [epochs[number] or await self._open(io, number) for number in numbers]
            answers = await self._read_cached(io, pending, numbers, known, user, self._per_shard)
            if pending is items and {LikeStatus}.issuperset(map(type, answers)):
                return cast("list[LikeStatus | None]", answers)
            cold = []
            for item, number, epoch, cached in zip(pending, numbers, known, answers, strict=True):
                if isinstance(cached, LikeStatus):
                    statuses[item] = cached
                elif cached is None or not shards[number].trusts_tombstone(cached, io.now()):
                    cold.append(LoadRequest(shards[number], epoch, item, user))
            if not (pending := await self._load(cold)):
                return [*map(statuses.get, items)]
        raise retries_exhausted(shards[0], "a status read")

    async def _open(self, io: Port, number: int) -> ShardEpoch:
        known = self._epochs[number] = await ensure_open(io, self._shards[number])
        return known

    async def _read_cached(
        self,
        io: Port,
        items: Sequence[str],
        numbers: Sequence[int],
        known: Sequence[ShardEpoch],
        user: str | None,
        per_shard: bool,
    ) -> list[Cached]:
        read, user_field = self._shards[0].scripts.read, "" if user is None else field_of(user)
        headers = [*map(add, map(self._prefixes.__getitem__, numbers), items)]
        epochs, servers = [k.epoch for k in known], [k.server for k in known]
        try:
            if not per_shard and len(items) <= _ITEMS_PER_SCRIPT and len(set(servers)) == 1:
                words = await io.run(read(headers, (user_field, " ".join(epochs)), servers[0]))
                return [*map(read_answer, words)]
            slots = numbers if per_shard else [0] * len(items)
            reads = [
                *zip(
                    zip(slots, servers, strict=True),
                    headers,
                    epochs,
                    repeat(user_field),
                    strict=False,
                )
            ]
            replies = await self.send(io, read, reads)
            if errors := [reply for reply in replies if type(reply) is not bytes]:
                raise copy_error(errors[0])
            return [*map(read_answer, replies)]
        except OtherServer:  # The load finds out which shards must be opened again.
            return [None] * len(items)
        except (Refused, ServerError):
            if per_shard:
                raise
            # A proxy may hide a cluster. If a request per shard works, that was the cause.
            answers = await self._read_cached(io, items, numbers, known, user, True)
            self._per_shard = True
            return answers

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


async def send_reads(io: Port, read: Script[list[bytes]], reads: Sequence[ItemRead]) -> list[Any]:
    """Send a request per shard and server, in one round trip. Return a word or an error per item."""
    parts, calls = _partition(map(itemgetter(0), reads)), []
    for part in parts:
        routes, headers, epochs, users = zip(*map(reads.__getitem__, part), strict=True)
        calls.append(read(headers, ("", " ".join(epochs), *users), routes[0][1]))
    replies: list[Any] = await io.all(calls, return_exceptions=True)
    by_index: dict[int, Any] = {}
    for part, reply in zip(parts, replies, strict=True):
        by_index.update(zip(part, reply if type(reply) is list else repeat(reply), strict=False))
    return [*map(by_index.__getitem__, range(len(reads)))]


def _partition(labels: Iterable[object]) -> list[list[int]]:
    """Group the positions that have equal labels, in parts that fit one script call."""
    groups: dict[object, list[int]] = {}
    for index, label in enumerate(labels):
        groups.setdefault(label, []).append(index)
    return [
        group[start : start + _ITEMS_PER_SCRIPT]
        for group in groups.values()
        for start in range(0, len(group), _ITEMS_PER_SCRIPT)
    ]


async def load_for_callers(
    io: Port, callers: Sequence[Sequence[LoadRequest]]
) -> list[list[LoadResult]]:
    """Load what several callers need, without duplicates. Return each caller's results."""
    unique = list({request[1:]: request for batch in callers for request in batch}.values())
    results: dict[object, LoadResult] = {}
    for start in range(0, len(unique), MAX_LOAD_BATCH):
        batch = unique[start : start + MAX_LOAD_BATCH]
        results |= await _already_loaded(io, batch)
        if cold := [request for request in batch if request[1:] not in results]:
            loaded = await load_many(io, cold)
            results.update(zip([request[1:] for request in cold], loaded, strict=True))
    return [[results[request[1:]] for request in batch] for batch in callers]


async def _already_loaded(io: Port, requests: Sequence[LoadRequest]) -> dict[object, LoadResult]:
    """Return results for the requests that an earlier load has cached while they were queued."""
    loads = group_by_item(requests)
    replies: list[Any] = await io.all([peek(*load) for load in loads], return_exceptions=True)
    results: dict[object, LoadResult] = {}
    for (_, known, item, users), reply in zip(loads, replies, strict=True):
        if isinstance(reply, Exception):
            error = None if isinstance(reply, OtherServer) else reply
            results |= {(known, item, user): error for user in (None, *users)}
        elif isinstance(read_header(reply[:4], known), LikeStatus):
            complete = read_header([*reply[:4], None], known) is not None
            states = zip((None, *users), ("0", *reply[4:]), strict=True)
            results |= {(known, item, user): known for user, state in states if complete or state}
    return results
