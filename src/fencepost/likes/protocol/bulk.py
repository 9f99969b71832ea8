"""Reads many items at once, and merges the loads of concurrent callers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from fencepost._core.group_commit import copy_error
from fencepost._core.port import Port
from fencepost._core.script import OtherServer
from fencepost.errors import UnknownItem
from fencepost.journal.protocol import ShardEpoch, ensure_open, retries_exhausted
from fencepost.likes.protocol.load import MAX_LOAD_BATCH, LoadRequest, LoadResult, load_many
from fencepost.likes.protocol.shard import KnownEpochs, Shard
from fencepost.likes.protocol.state import LikeStatus, peek, read_header

Loader = Callable[[Sequence[LoadRequest]], Awaitable[Sequence[LoadResult]]]


async def status_many(
    io: Port,
    shards: Sequence[Shard],
    epochs: KnownEpochs,
    items: Mapping[str, int],
    user: str | None,
    loader: Loader,
) -> dict[str, LikeStatus]:
    """Return the status of each existing item. ``items`` maps items to their shard numbers."""
    statuses: dict[str, LikeStatus] = {}
    pending = dict(items)
    for _ in range(shards[0].options.rounds):
        requests = []
        for item, number in pending.items():
            known = epochs[number]
            if known is None:
                known = epochs[number] = await ensure_open(io, shards[number])
            requests.append(LoadRequest(shards[number], known, item, user))
        cold = []
        for request, cached in zip(requests, await _read_cached(io, requests), strict=True):
            if cached is None:
                cold.append(request)
            elif isinstance(cached, LikeStatus):
                statuses[request.item] = cached
            elif not isinstance(cached, UnknownItem):
                raise cached
        pending = {}
        for start in range(0, len(cold), MAX_LOAD_BATCH):
            batch = cold[start : start + MAX_LOAD_BATCH]
            for request, result in zip(batch, await loader(batch), strict=True):
                if isinstance(result, UnknownItem):
                    continue
                if isinstance(result, Exception):
                    raise copy_error(result)
                number = pending[request.item] = items[request.item]
                if result != request.known:
                    epochs[number] = result
        if not pending:
            return statuses
    raise retries_exhausted(shards[0], "a status read")


async def load_for_callers(
    io: Port, callers: Sequence[Sequence[LoadRequest]]
) -> list[list[LoadResult]]:
    """Load what several callers need, without duplicates. Return each caller's results."""
    unique = list({_identity(request): request for batch in callers for request in batch}.values())
    results: dict[object, LoadResult] = {}
    for start in range(0, len(unique), MAX_LOAD_BATCH):
        batch = unique[start : start + MAX_LOAD_BATCH]
        # These callers may have queued behind a load that has cached their items since.
        cached = await _read_cached(io, batch)
        cold = [request for request, hit in zip(batch, cached, strict=True) if hit is None]
        for request, hit in zip(batch, cached, strict=True):
            results[_identity(request)] = hit if isinstance(hit, Exception) else request.known
        if cold:
            results.update(zip(map(_identity, cold), await load_many(io, cold), strict=True))
    return [[results[_identity(request)] for request in batch] for batch in callers]


def _identity(request: LoadRequest) -> tuple[ShardEpoch, str, str | None]:
    return request.known, request.item, request.user


async def _read_cached(
    io: Port, requests: Sequence[LoadRequest]
) -> list[LikeStatus | Exception | None]:
    """Return each request's cached status, its error, or None on a miss."""
    replies: list[Any] = await io.all(
        [peek(*request) for request in requests], return_exceptions=True
    )
    results: list[LikeStatus | Exception | None] = []
    for request, reply in zip(requests, replies, strict=True):
        if isinstance(reply, Exception):
            # After a failover, the load will find that the shard must be opened again.
            results.append(None if isinstance(reply, OtherServer) else reply)
            continue
        try:
            results.append(read_header(reply, request.known, request.item))
        except UnknownItem as error:
            results.append(error)
    return results
