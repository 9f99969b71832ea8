"""What a refresh returns when it cannot publish: after a rejection, or without a lease."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any

from fencepost._core import commands
from fencepost._core.port import Port
from fencepost.cache.arguments import ReadOptions
from fencepost.cache.entry import Status
from fencepost.cache.format import TOKEN_CHARS, TOKEN_RANGE, UNSAVED
from fencepost.cache.protocol.context import CacheContext, Loader
from fencepost.cache.protocol.lease import RefreshState
from fencepost.cache.protocol.lookup import (
    EARLY,
    FRESH,
    NOT_FOUND,
    Lookup,
    Result,
    evaluate,
    still_usable,
)
from fencepost.cache.protocol.publish import load_uncached
from fencepost.cache.protocol.view_check import ViewCheck
from fencepost.errors import FencepostError, RefreshRejected, WaitTimeout


def fresh_result(found: Lookup, read: ReadOptions, status: Status) -> Result | None:
    """Return the entry if it is fresh and recent enough to make a load unnecessary."""
    stored = found.stored
    if stored is None or found.state not in (FRESH, EARLY):
        return None
    if stored.header.created_ms < read.newer_than and stored.fresh_until != UNSAVED:
        return None
    return Result.from_stored(stored, status, found.as_of)


def rejection_error(key: str, reason: str, as_of: float) -> RefreshRejected:
    """Build the error for a rejected load. Callers that arrived before ``as_of`` share it."""
    message = f"the server rejected the value loaded for {key!r} ({reason}); it was discarded"
    return RefreshRejected(message, reason=reason, as_of=as_of)


def dismiss_waiters_if_private(io: Port, ctx: CacheContext, state: RefreshState) -> None:
    """Dismiss a flight's other callers if its load cannot be shared without a lease."""
    if state.view is not None and ViewCheck(io, ctx, state.view).needs_proof():
        state.make_private()


async def last_load(
    io: Port,
    ctx: CacheContext,
    reasons: Mapping[str, str],
    load: Loader,
    read: ReadOptions,
    state: RefreshState,
) -> dict[str, Result]:
    """Read keys once more, and load those that are still missing without a lease.

    Nothing can reject this load, so it serves every caller that arrived before it began. A key is
    omitted if the source returns an older revision than the cache has seen.
    """
    found, floors = await _reread(io, ctx, list(reasons), read)
    results, missing = {}, {}
    for key, reason in reasons.items():
        if (result := fresh_result(found[key], read, "reread")) is not None:
            results[key] = result
        elif reason != "older":
            missing[key] = found[key]
    if not missing or read.optional:
        return results
    outcome = "unreachable" if "unreachable" in reasons.values() else "unpublished"
    state.closed = True
    dismiss_waiters_if_private(io, ctx, state)
    for key, result in (await load_uncached(io, ctx, missing, load, read, outcome)).items():
        result.reason = reasons[key]
        if ctx.options.shards:
            result.as_of = state.claimed_at  # Only the claim proved that no write was left unsaved.
        if result.revision is None or result.revision >= floors.get(key, 0):
            results[key] = result
    return results


async def _reread(
    io: Port, ctx: CacheContext, keys: list[str], read: ReadOptions
) -> tuple[dict[str, Lookup], dict[str, int]]:
    """Return the entries and revision floors of keys, or nothing if the server fails."""
    calls: list[Any] = [commands.get(ctx.entry(key)) for key in keys]
    calls += [commands.read("HGET", ctx.keys(key).meta, "revision") for key in keys]
    sent = io.now()
    try:
        replies = await io.all(calls)
        found = await evaluate(io, ctx, dict(zip(keys, replies, strict=False)), read, sent)
    except FencepostError:
        return dict.fromkeys(keys, NOT_FOUND), {}
    floors = zip(keys, replies[len(keys) :], strict=True)
    return found, {key: int(floor) for key, floor in floors if floor and floor.isdigit()}


async def load_uncommitted(
    io: Port, ctx: CacheContext, keys: list[str], load: Loader, read: ReadOptions
) -> dict[str, Result]:
    """Load for a transaction that has written. Only unsaved values are newer than its own view."""
    results, sent = {}, io.now()
    if ctx.options.shards:
        replies = await io.all(
            [commands.read("HGET", ctx.keys(key).journal, "entry") for key in keys]
        )
        found = await evaluate(io, ctx, dict(zip(keys, replies, strict=True)), read, sent)
        results = {key: result for key in keys if (result := found[key].result()) is not None}
    if missing := {key: NOT_FOUND for key in keys if key not in results}:
        results |= await load_uncached(io, ctx, missing, load, read, "unpublished")
    return results


async def after_timeout(
    io: Port,
    ctx: CacheContext,
    pending: Mapping[str, Lookup],
    load: Loader,
    read: ReadOptions,
    owner: str,
) -> dict[str, Result]:
    """Apply ``on_timeout`` to keys that other callers are still loading."""
    options = ctx.options
    ctx.recorder.counts["wait_timeouts"] += 1
    if options.on_timeout == "load":
        return await load_without_waiting(io, ctx, pending, load, read, owner)
    results = {}
    for key, found in pending.items():
        stale = (
            await still_usable(io, ctx, key, found, read) if options.on_timeout == "stale" else None
        )
        if stale is None:
            error = WaitTimeout(
                f"timed out after {options.max_wait:g} s waiting for another caller to load {key!r}; "
                "increase wait or use on_timeout='load'"
            )
            error.as_of = (
                io.now() - options.max_wait / 2
            )  # Callers that arrived later keep waiting.
            raise error
        results[key] = stale
    return results


async def load_without_waiting(
    io: Port,
    ctx: CacheContext,
    pending: Mapping[str, Lookup],
    load: Loader,
    read: ReadOptions,
    owner: str,
) -> dict[str, Result]:
    """Load without caching while the load with the token ``owner`` has the lease.

    If that lease or its entry still exists afterwards, the key was not invalidated meanwhile. The
    result is then also valid for callers that joined during the load.
    """
    results = await load_uncached(io, ctx, pending, load, read, "unpublished")
    key, result = next(iter(results.items()))
    if read.bulk or result.tags or not owner:
        return results  # Bulk loads are not shared, and tag invalidation does not revoke leases.
    sent, keys = io.now(), ctx.keys(key)
    with contextlib.suppress(FencepostError):
        lease, token = await io.all(
            [commands.get(keys.lease), commands.read("GETRANGE", keys.entry, *TOKEN_RANGE)]
        )
        if owner.encode() in ((lease or b"")[:TOKEN_CHARS], token):
            result.as_of = sent
    return results
