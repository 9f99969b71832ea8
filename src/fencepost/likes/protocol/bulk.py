"""Merges the loads of concurrent callers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from fencepost._core.port import Port
from fencepost._core.script import OtherServer
from fencepost.likes.protocol.load import (
    MAX_LOAD_BATCH,
    LoadRequest,
    LoadResult,
    group_by_item,
    load_many,
)
from fencepost.likes.protocol.state import LikeStatus, peek, read_header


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
            loaded = await load_many(io, cold, wait=False)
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
