"""Loads items from SQL into the cache: get a token, read a snapshot, fill.

A fill is accepted only while its token is still stored. A flush or an invalidation removes the
token, so a snapshot taken before either is never cached after it. An item with at most
``full_max`` likers is loaded completely. A larger item is loaded one user at a time.

A batch runs each step for all its requests before the next step. That is one possible interleaving
of separate loads, so it needs no safety argument of its own.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

import msgspec

from fencepost._core.keys import field_of
from fencepost._core.port import Port
from fencepost._core.script import Call, OtherServer
from fencepost.errors import Overloaded, Unavailable
from fencepost.journal.protocol import ShardEpoch, max_items
from fencepost.journal.scripts import Closed
from fencepost.likes import scripts as s
from fencepost.likes.options import milliseconds
from fencepost.likes.protocol.flush import evict_excess, flush_batch
from fencepost.likes.protocol.shard import Shard, unknown_item
from fencepost.likes.store import LikeStore, Snapshot, SnapshotRequest, batch_method
from fencepost.observe import ColdLoad, DirtyDrain

MAX_LOAD_BATCH: Final = 400
"""The number of requests that callers should pass to ``load_many`` at most."""
_LIKERS_PER_PIPELINE: Final = 20_000  # Keeps a pipeline of fills well within the call timeout.

LoadResult = ShardEpoch | Exception | None
"""The shard's epoch after a load, the load's error, or None if the shard must be opened again."""


class LoadRequest(NamedTuple):
    """A request to cache an item's count and, if ``user`` is given, that user's state."""

    shard: Shard
    known: ShardEpoch
    item: str
    user: str | None


async def load(
    io: Port, shard: Shard, known: ShardEpoch, item: str, user: str | None
) -> ShardEpoch | None:
    """Try once to load an item. Return the shard's epoch, or None if it must be opened again.

    The fill may be rejected, so the caller must read the cache again and bound its retries.

    Raises:
        UnknownItem: The item does not exist.
        Overloaded: The item has a pending change that cannot be flushed.
    """
    if shard.shared_load is not None:
        return await shard.shared_load(known, item, user)
    (result,) = await load_many(io, [LoadRequest(shard, known, item, user)])
    if isinstance(result, Exception):
        raise result
    return result


async def load_many(
    io: Port, requests: Sequence[LoadRequest], *, with_likers: bool = True
) -> list[LoadResult]:
    """Try once to load items of any shards of one like cache. Return a result per request.

    If ``with_likers`` is False, only the requested users are loaded, even for a small item.
    """
    shard = requests[0].shard
    permitted, missing = await _screen_items(io, shard, [request.item for request in requests])
    # The latest reply for each request. A request goes on to the next step only with a token.
    replies: list[Any] = [s.Gone()] * len(requests)
    wanted = [index for index, request in enumerate(requests) if request.item not in missing]
    begun = await io.all([_begin_call(io, requests[i]) for i in wanted], return_exceptions=True)
    for index, reply in zip(wanted, begun, strict=True):
        replies[index] = reply
    holders = [index for index in wanted if isinstance(replies[index], s.Token)]
    if holders:
        loads = [(requests[index], replies[index]) for index in holders]
        snapshots = await _read_snapshots(io, loads, shard.options.full_max if with_likers else 0)
        for index, reply in zip(holders, await _fill(io, loads, snapshots), strict=True):
            replies[index] = reply
    gone = {r.item for r, reply in zip(requests, replies, strict=True) if isinstance(reply, s.Gone)}
    if shard.unknown_limiter is not None:
        shard.unknown_limiter.refund(len(permitted - gone))
    return await _finish(io, requests, replies)


async def _screen_items(io: Port, shard: Shard, items: Iterable[str]) -> tuple[set[str], set[str]]:
    """Return the items within the rate limit, and the items beyond it that do not exist.

    This runs before tokens are stored, so a flood of made-up ids cannot create a key for each.
    """
    store, limiter, unique = shard.store, shard.unknown_limiter, dict.fromkeys(items)
    permitted = {item for item in unique if limiter is None or limiter.acquire(io.now())}
    ids = {item: store.item_id(item) for item in unique if item not in permitted}
    existing = set(await io.call(store.existing, [*ids.values()])) if ids else set()
    return permitted, {item for item, item_id in ids.items() if item_id not in existing}


def _begin_call(io: Port, request: LoadRequest) -> Call[Any]:
    shard, known, item, user = request
    keys, options = shard.keys, shard.options
    return shard.scripts.begin(
        (keys.epoch_record, keys.header(item), keys.journal(item), keys.due, keys.tokens(item)),
        (
            known.epoch,
            known.server,
            item,
            s.HEADER_FIELD if user is None else field_of(user),
            io.token(),
            milliseconds(options.flush_delay),
            milliseconds(2 * options.load_limit),
        ),
        known.server,
    )


async def _read_snapshots(
    io: Port, loads: Sequence[tuple[LoadRequest, s.Token]], full_max: int
) -> Sequence[Snapshot | Exception]:
    """Read a snapshot per load, in one transaction if the store supports that."""
    store = loads[0][0].shard.store
    reads = [
        SnapshotRequest(
            shard.shard_id,
            store.item_id(item),
            None if user is None else store.user_id(user),
            full_max if token.field == s.HEADER_FIELD else 0,
        )
        for (shard, _, item, user), token in loads
    ]
    if len(reads) > 1 and (read_all := batch_method(store, "snapshot")):
        return list(await io.call(read_all, reads))
    snapshots: list[Snapshot | Exception] = []
    complete: dict[object, Snapshot] = {}  # Snapshots that answer for every user of their item.
    for read in reads:
        if (snapshot := complete.get(read.item)) is not None:
            snapshots.append(replace(snapshot, liked=read.user in (snapshot.likers or ())))
            continue
        try:
            snapshot = await io.call(store.snapshot, *read)
        except Unavailable:
            raise  # Each remaining read would wait for the same timeout.
        except Exception as error:
            snapshots.append(error)
            continue
        snapshots.append(snapshot)
        if snapshot.count is None or snapshot.likers is not None:
            complete[read.item] = snapshot
    return snapshots


async def _fill(
    io: Port,
    loads: Sequence[tuple[LoadRequest, s.Token]],
    snapshots: Sequence[Snapshot | Exception],
) -> list[Any]:
    """Cache the snapshots. Return the script's reply or an error for each load."""
    calls: list[Call[Any]] = []
    items: list[str] = []
    replies: list[Any] = []
    slots: list[int | Exception] = []
    slot_of: dict[object, int] = {}
    queued_likers = 0
    for (request, token), snapshot in zip(loads, snapshots, strict=True):
        if isinstance(snapshot, Exception):
            slots.append(snapshot)
            continue
        # All users of a completely loaded item would send the same fill.
        key = (request.item, token, request.user if snapshot.likers is None else None)
        if key not in slot_of:
            slot_of[key] = len(items)
            items.append(request.item)
            calls.append(_fill_call(request, token, snapshot))
            queued_likers += len(snapshot.likers or ())
        slots.append(slot_of[key])
        if queued_likers >= _LIKERS_PER_PIPELINE:
            replies += await io.all(calls, return_exceptions=True)
            calls, queued_likers = [], 0
    if calls:
        replies += await io.all(calls, return_exceptions=True)
    shard = loads[0][0].shard
    for item, reply in zip(items, replies, strict=True):
        if shard.hook.listener is not None and not isinstance(reply, Exception):
            shard.hook.listener(ColdLoad(shard.name, item, type(reply).__name__.lower()))
    return [slot if isinstance(slot, Exception) else replies[slot] for slot in slots]


def _fill_call(request: LoadRequest, token: s.Token, snapshot: Snapshot) -> Call[Any]:
    shard, known, item, user = request
    keys, options = shard.keys, shard.options
    count, full, states = fill_arguments(shard.store, snapshot, token.field, user)
    return shard.scripts.fill(
        (keys.epoch_record, keys.header(item), keys.journal(item), keys.tokens(item)),
        (
            str(snapshot.epoch),  # Not the caller's epoch: a snapshot of another must be rejected.
            token.token,
            token.field,
            count,
            full,
            milliseconds(options.ttl),
            milliseconds(options.missing_ttl),
            # One argument, because some managed servers limit a request to 3,999.
            msgspec.json.encode(states).decode(),
        ),
        known.server,
    )


def fill_arguments(
    store: LikeStore, snapshot: Snapshot, token_field: str, user: str | None
) -> tuple[str, str, list[str]]:
    """Return the ``count``, ``full`` and ``states`` arguments of fill.lua."""
    if snapshot.count is None:
        return "", "0", []
    if token_field == s.HEADER_FIELD and snapshot.likers is not None:
        likers = [field_of(store.user_key(liker)) for liker in snapshot.likers]
        # Count the rows, so that the cache is consistent even if the count column has drifted.
        return str(len(likers)), "1", [value for liker in likers for value in (liker, "1")]
    pair = [] if user is None else [field_of(user), "1" if snapshot.liked else "0"]
    return str(snapshot.count), "0", pair


async def _finish(
    io: Port, requests: Sequence[LoadRequest], replies: Sequence[Any]
) -> list[LoadResult]:
    """Flush dirty items and trim oversized ones. Convert each last reply to a result."""
    dirty: dict[int, dict[str, LoadRequest]] = {}
    filled: dict[str, tuple[Shard, int]] = {}
    for request, reply in zip(requests, replies, strict=True):
        if isinstance(reply, s.Dirty):
            dirty.setdefault(request.shard.shard_id.shard, {})[request.item] = request
        elif isinstance(reply, s.Filled):
            filled[request.item] = request.shard, reply.fields
    flushed: dict[str, LoadResult] = {}
    for group in dirty.values():
        shard, known, *_ = next(iter(group.values()))
        items, size = list(group), max_items(shard)
        for start in range(0, len(items), size):
            flushed |= await _flush_dirty(io, shard, known, items[start : start + size])
    for item, (shard, fields) in filled.items():
        await evict_excess(io, shard, item, fields)
    results: list[LoadResult] = []
    for request, reply in zip(requests, replies, strict=True):
        match reply:
            case Closed() | OtherServer():
                results.append(None)
            case Exception():
                results.append(reply)
            case s.Gone():
                results.append(unknown_item(request.item))
            case s.Dirty():
                results.append(flushed[request.item])
            case _:
                results.append(request.known)
    return results


async def _flush_dirty(
    io: Port, shard: Shard, known: ShardEpoch, items: Sequence[str]
) -> dict[str, LoadResult]:
    """Flush uncached items that have pending changes, so that the next attempt can load them."""
    if shard.hook.listener is not None:
        for item in items:
            shard.hook.listener(DirtyDrain(shard.name, item))
    try:
        flush, epoch = await flush_batch(io, shard, known, items)
    except Exception as error:
        return dict.fromkeys(items, error)
    results: dict[str, LoadResult] = dict.fromkeys(items, epoch)
    for rejected in flush.done.poison:
        if not rejected.kept:
            item = shard.store.item_key(rejected.item)
            results[item] = Overloaded(
                f"item {item!r} cannot be loaded: the database rejects one of its pending changes "
                f"({rejected.reason}) and the dead-letter table is full. Nothing was applied. Fix "
                "the cause or delete dead letters; see poison()"
            )
    return results
