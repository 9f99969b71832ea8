"""Loads items from SQL into the cache: get a token, read a snapshot, fill.

A fill is accepted only while its token is still stored. A flush or an invalidation removes the
token, so a snapshot taken before either is never cached after it. An item with at most
``full_max`` likers is loaded completely. Of a larger item, only the count and the requested users
are loaded, until ``packing.py`` has loaded the rest in the background.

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
from fencepost.likes.protocol.acks import evict_excess
from fencepost.likes.protocol.flush import flush_batch
from fencepost.likes.protocol.shard import Shard, commit_unlocked, unknown_item
from fencepost.likes.store import LikeStore, Snapshot, SnapshotRequest, batch_method
from fencepost.observe import ColdLoad, DirtyDrain

MAX_LOAD_BATCH: Final = 400
"""The number of requests that callers should pass to ``load_many`` at most."""
_LIKERS_PER_PIPELINE: Final = 20_000  # Keeps a pipeline of fills well within the call timeout.
_VERDICTS: Final = {s.Revoked: "refused"}  # Other replies appear in events by their class name.

LoadResult = ShardEpoch | Exception | None
"""The shard's epoch after a load, the load's error, or None if the shard must be opened again."""


class ItemLocked(Overloaded):
    """An item must be flushed before it is loaded, but another transaction holds a lock it needs."""


class LoadRequest(NamedTuple):
    """A request to cache an item's count and, if ``user`` is given, that user's state."""

    shard: Shard
    known: ShardEpoch
    item: str
    user: str | None


class ItemLoad(NamedTuple):
    """The requests for one item. They share one script call per step."""

    shard: Shard
    known: ShardEpoch
    item: str
    users: list[str]


def group_by_item(requests: Iterable[LoadRequest]) -> list[ItemLoad]:
    """Combine the requests that have the same item and epoch."""
    loads: dict[tuple[ShardEpoch, str], ItemLoad] = {}
    for shard, known, item, user in requests:
        group = loads.get((known, item))
        if group is None:
            group = loads[known, item] = ItemLoad(shard, known, item, [])
        if user is not None:
            group.users.append(user)
    return list(loads.values())


async def load(
    io: Port, shard: Shard, known: ShardEpoch, item: str, user: str | None, *, wait: bool = True
) -> ShardEpoch | None:
    """Try once to load an item. Return the shard's epoch, or None if it must be opened again.

    The fill may be rejected, so the caller must read the cache again and bound its retries.

    Raises:
        UnknownItem: The item does not exist.
        Overloaded: The item has a pending change that cannot be flushed.
        ItemLocked: That flush would stall a shared load on a lock, and ``wait`` is False.
    """
    result: LoadResult
    if shard.shared_load is None:
        (result,) = await load_many(io, [LoadRequest(shard, known, item, user)])
    else:
        result = await shard.shared_load(known, item, user)
    if wait and isinstance(result, ItemLocked):  # Wait alone, so that a shared load can go on.
        result = (await _flush_dirty(io, shard, known, [item]))[item]
    if isinstance(result, Exception):
        raise result
    return result


async def load_many(
    io: Port, requests: Sequence[LoadRequest], *, with_likers: bool = True, wait: bool = True
) -> list[LoadResult]:
    """Try once to load items of any shards of one like cache. Return a result per request.

    If ``with_likers`` is False, only the requested users are loaded, even for a small item. If
    ``wait`` is False, an item whose flush needs a locked row gets ``ItemLocked``.
    """
    shard = requests[0].shard
    loads, full_max = group_by_item(requests), int(shard.options.full_max) if with_likers else 0
    permitted, missing = await _screen_items(io, shard, [group.item for group in loads])
    # The latest reply for each item. An item goes on to the next step only with a token.
    replies: list[Any] = [s.Gone()] * len(loads)
    wanted = [index for index, group in enumerate(loads) if group.item not in missing]
    for index, reply in zip(wanted, await _begin(io, [loads[i] for i in wanted]), strict=True):
        replies[index] = reply
    holders = [index for index in wanted if isinstance(replies[index], s.Token)]
    failed: set[str] = set()  # One user's read has failed, which must not fail the others.
    if holders:
        begun = [(loads[index], replies[index]) for index in holders]
        snapshots = await _read_snapshots(io, begun, full_max)
        for index, reply in zip(holders, await _fill(io, begun, snapshots), strict=True):
            replies[index] = reply
        for (group, _), read in zip(begun, snapshots, strict=True):
            if isinstance(read, Exception) and len(group.users) > 1:
                failed.add(group.item)
        if with_likers:
            _report_popular(begun, snapshots)
    gone = {g.item for g, reply in zip(loads, replies, strict=True) if isinstance(reply, s.Gone)}
    if shard.unknown_limiter is not None:
        shard.unknown_limiter.refund(len(permitted - gone))
    finished = zip(loads, await _finish(io, loads, replies, wait), strict=True)
    results = {(group.known, group.item): result for group, result in finished}
    return [
        (await load_many(io, [request], with_likers=with_likers, wait=wait))[0]
        if request.item in failed
        else results[request.known, request.item]
        for request in requests
    ]


async def _screen_items(io: Port, shard: Shard, items: Iterable[str]) -> tuple[set[str], set[str]]:
    """Return the items within the rate limit, and the items beyond it that do not exist.

    This runs before tokens are stored, so a flood of made-up ids cannot create a key for each.
    """
    store, limiter, unique = shard.store, shard.unknown_limiter, dict.fromkeys(items)
    permitted = {item for item in unique if limiter is None or limiter.acquire(io.now())}
    ids = {item: store.item_id(item) for item in unique if item not in permitted}
    existing = set(await io.call(store.existing, [*ids.values()])) if ids else set()
    return permitted, {item for item, item_id in ids.items() if item_id not in existing}


async def _begin(io: Port, loads: Sequence[ItemLoad]) -> list[Any]:
    """Get a token for each item. Return the script's replies or errors."""
    # The check for a failover behind a proxy is slow, so only the last call to each server does it.
    checker = {group.known.server: index for index, group in enumerate(loads)}
    calls = [_begin_call(io, g, checker[g.known.server] == i) for i, g in enumerate(loads)]
    replies: list[Any] = await io.all(calls, return_exceptions=True)
    suspect = {name for name, i in checker.items() if isinstance(replies[i], Closed | Exception)}
    repeat = [
        index
        for index, group in enumerate(loads)
        if group.known.server in suspect and isinstance(replies[index], s.Token)
    ]
    if repeat:
        calls = [_begin_call(io, loads[index], True) for index in repeat]
        for index, reply in zip(repeat, await io.all(calls, return_exceptions=True), strict=True):
            replies[index] = reply
    return replies


def _begin_call(io: Port, group: ItemLoad, check_server: bool) -> Call[Any]:
    shard, known, item, users = group
    keys, options = shard.keys, shard.options
    first, *others = map(field_of, users) if users else (s.HEADER_FIELD,)
    return shard.scripts.begin(
        (keys.epoch_record, keys.header(item), keys.journal(item), keys.due, keys.tokens(item)),
        (
            known.epoch,
            known.server if check_server else "?",
            item,
            first,
            io.token(),
            milliseconds(options.flush_delay),
            milliseconds(2 * options.load_timeout),
            *others,
        ),
        known.server,
    )


async def _read_snapshots(
    io: Port, loads: Sequence[tuple[ItemLoad, s.Token]], full_max: int
) -> Sequence[Sequence[Snapshot] | Exception]:
    """Read a snapshot per item and user, in one transaction if the store supports that."""
    store = loads[0][0].shard.store
    reads: list[list[SnapshotRequest]] = []
    for (shard, _, item, users), token in loads:
        item_id, limit = store.item_id(item), full_max if token.field == s.HEADER_FIELD else 0
        ids = map(store.user_id, users) if users else (None,)
        reads.append([SnapshotRequest(shard.shard_id, item_id, user, limit) for user in ids])
    flat = [read for of_item in reads for read in of_item]
    if len(flat) > 1 and (read_all := batch_method(store, "snapshot")):
        snapshots = iter(await io.call(read_all, flat))
        return [[next(snapshots) for _ in of_item] for of_item in reads]
    return [await _read_separately(io, store, of_item) for of_item in reads]


async def _read_separately(
    io: Port, store: LikeStore, reads: Sequence[SnapshotRequest]
) -> list[Snapshot] | Exception:
    """Read the users of one item with a transaction each, until one answers for all of them."""
    snapshots: list[Snapshot] = []
    for read in reads:
        try:
            snapshot: Snapshot = await io.call(store.snapshot, *read)
        except Unavailable:
            raise  # Each remaining read would wait for the same timeout.
        except Exception as error:
            return error
        if snapshot.count is None or snapshot.likers is not None:
            likers = set(snapshot.likers or ())
            return [replace(snapshot, liked=other.user in likers) for other in reads]
        snapshots.append(snapshot)
    return snapshots


async def _fill(
    io: Port,
    loads: Sequence[tuple[ItemLoad, s.Token]],
    snapshots: Sequence[Sequence[Snapshot] | Exception],
) -> list[Any]:
    """Cache the snapshots. Return the script's reply or an error for each item."""
    calls: list[Call[Any]] = []
    sent: list[Any] = []
    queued_likers = 0
    for (group, token), read in zip(loads, snapshots, strict=True):
        if not isinstance(read, Exception):
            calls.append(_fill_call(group, token, read))
            queued_likers += len(read[-1].likers or ())
        if queued_likers >= _LIKERS_PER_PIPELINE:
            sent += await io.all(calls, return_exceptions=True)
            calls, queued_likers = [], 0
    if calls:
        sent += await io.all(calls, return_exceptions=True)
    sent.reverse()
    replies = [read if isinstance(read, Exception) else sent.pop() for read in snapshots]
    for ((shard, _, item, _), _), reply in zip(loads, replies, strict=True):
        if shard.hook.listener is not None and not isinstance(reply, Exception):
            verdict = _VERDICTS.get(type(reply)) or type(reply).__name__.lower()
            shard.hook.listener(ColdLoad(shard.name, item, verdict))
    return replies


def _fill_call(group: ItemLoad, token: s.Token, snapshots: Sequence[Snapshot]) -> Call[Any]:
    shard, known, item, users = group
    keys, options = shard.keys, shard.options
    count, full, states = fill_arguments(shard.store, snapshots, token.field, users)
    # This is not the caller's epoch, because a snapshot of another epoch must be rejected.
    epoch = snapshots[0].epoch if snapshots[0].epoch == snapshots[-1].epoch else -1
    return shard.scripts.fill(
        (keys.epoch_record, keys.header(item), keys.journal(item), keys.tokens(item)),
        (
            str(epoch),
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
    store: LikeStore, snapshots: Sequence[Snapshot], token_field: str, users: Sequence[str]
) -> tuple[str, str, list[str]]:
    """Return the ``count``, ``full`` and ``states`` arguments of fill.lua."""
    last = snapshots[-1]
    if last.count is None:
        return "", "0", []
    # A row whose user was set to NULL still counts, but a complete header cannot represent it.
    if token_field == s.HEADER_FIELD and last.likers is not None and None not in last.likers:
        states = ["1"] * (2 * len(last.likers))
        states[::2] = map(field_of, map(store.user_key, last.likers))
        # Count the rows, so that the cache is consistent even if the count column has drifted.
        return str(len(last.likers)), "1", states
    states = []
    for user, snapshot in zip(users, snapshots, strict=False):  # A load may have no user.
        states += field_of(user), "1" if snapshot.liked else "0"
    return str(last.count), "0", states


def _report_popular(
    loads: Sequence[tuple[ItemLoad, s.Token]], snapshots: Sequence[Sequence[Snapshot] | Exception]
) -> None:
    """Ask for a background load of the items that could not be loaded completely."""
    for ((shard, _, item, _), token), read in zip(loads, snapshots, strict=True):
        if shard.on_popular is None or isinstance(read, Exception):
            continue
        count, likers = read[-1].count, read[-1].likers
        incomplete = token.field == s.HEADER_FIELD and (likers is None or None in likers)
        if count is not None and (incomplete or count > shard.options.full_max):
            shard.on_popular(item, count)


async def _finish(
    io: Port, requests: Sequence[ItemLoad], replies: Sequence[Any], wait: bool
) -> list[LoadResult]:
    """Flush dirty items and trim oversized ones. Convert each last reply to a result."""
    dirty: dict[int, dict[str, ItemLoad]] = {}
    filled: dict[str, tuple[Shard, int]] = {}
    for request, reply in zip(requests, replies, strict=True):
        if isinstance(reply, s.Dirty):
            dirty.setdefault(request.shard.shard_id.shard, {})[request.item] = request
        elif isinstance(reply, s.Filled):
            filled[request.item] = request.shard, reply.fields
    flushed: dict[str, LoadResult] = {}
    for group in dirty.values():
        shard, known, *_ = next(iter(group.values()))
        if not wait:
            shard = replace(shard, commit=commit_unlocked)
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
        flush, epoch = await flush_batch(io, shard, known, items, urgent=items)
    except Exception as error:
        return dict.fromkeys(items, error)
    results: dict[str, LoadResult] = dict.fromkeys(items, epoch)
    for item in map(shard.store.item_key, flush.done.locked):
        results[item] = ItemLocked(
            f"item {item!r} cannot be loaded: another transaction holds a lock that its pending "
            "changes need. Nothing was applied"
        )
    for rejected in flush.done.poison:
        if not rejected.kept:
            item = shard.store.item_key(rejected.item)
            results[item] = Overloaded(
                f"item {item!r} cannot be loaded: the database rejects one of its pending changes "
                f"({rejected.reason}). Nothing was applied. Fix the cause, or discard dead letters "
                "if the dead-letter table is full"
            )
    return results
