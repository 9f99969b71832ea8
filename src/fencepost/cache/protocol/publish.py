"""The lease owner's part of a refresh: load the values and publish them."""

from __future__ import annotations

from typing import Any

from fencepost._core import commands
from fencepost._core.port import Port
from fencepost.cache.arguments import ReadOptions
from fencepost.cache.format import StoredEntry
from fencepost.cache.protocol.candidate import Candidate
from fencepost.cache.protocol.context import UNREACHABLE, CacheContext, Loader, run_all
from fencepost.cache.protocol.current_load import Stopped
from fencepost.cache.protocol.lease import RefreshState, Renewal, release_after, release_leases
from fencepost.cache.protocol.load import call_loader, record
from fencepost.cache.protocol.result import Result
from fencepost.cache.protocol.tags import add_loader_tags, extend_tags, tag_versions
from fencepost.cache.scripts import Older, Published, Rejected
from fencepost.errors import FencepostError

Outcomes = dict[str, Result | Rejected]
"""The outcome for each key. A rejection has no value, so a rejected value cannot be returned."""


async def load_and_publish(
    io: Port,
    ctx: CacheContext,
    load: Loader,
    read: ReadOptions,
    previous: StoredEntry[Any] | None,
    state: RefreshState,
) -> Outcomes:
    """Load and publish the keys of ``state.leases``, and release the limiter slot."""
    tokens = {lease.key: lease.token for lease in state.leases}
    tags = (*read.tags, *(previous.header.tag_versions if previous is not None else ()))
    candidates: dict[str, Candidate] = {}
    state.loads += 1
    if state.load is not None:
        state.load.stoppable, state.load.lost = True, ""
    renewal = None if ctx.call_later is None else Renewal(io, ctx, state, ctx.call_later)
    try:
        for _ in range(2):  # The second pass reads the versions of the loader's tags in advance.
            tags = (*tags, *ctx.implicit_tags)
            versions = await tag_versions(io, ctx, tags) if tags else {}
            candidates = await call_loader(io, ctx, tokens, load, read, previous)
            tags = next(iter(candidates.values())).tags  # The same for every key of a bulk load.
            if trusted := not tags or await add_loader_tags(io, ctx, tags, versions):
                break
    except Stopped as stopped:
        return dict.fromkeys(tokens, Rejected(stopped.reason))
    except UNREACHABLE as error:
        if not candidates or state.raised_by_loader(error):
            raise
        return await _unconfirmed(io, ctx, candidates, state, error)
    finally:
        state.release_slot()
        if renewal is not None:
            renewal.cancel()
        if state.load is not None:
            state.load.stoppable = False
    if trusted:
        return await _publish(io, ctx, candidates, read, versions, state)
    await release_leases(io, ctx, state)
    for key, candidate in candidates.items():
        record(ctx, key, candidate, "rejected", tokens[key], "invalidated")
    return dict.fromkeys(tokens, Rejected("invalidated"))


async def _publish(
    io: Port,
    ctx: CacheContext,
    candidates: dict[str, Candidate],
    read: ReadOptions,
    versions: dict[str, str],
    state: RefreshState,
) -> Outcomes:
    calls, expiries = [], []
    for lease in state.leases:
        candidate = candidates[lease.key]
        expiry = candidate.expiry(io, ctx, read)
        arguments = candidate.script_arguments(ctx, lease.key, lease.token, expiry, versions)
        calls.append(ctx.scripts.publish(lease.script_keys(), (*arguments, lease.seen)))
        expiries.append(expiry)
    sent = io.now()
    try:
        if versions:
            await extend_tags(io, ctx, versions, max(expiry.ttl_ms for expiry in expiries))
        replies = await run_all(io, calls)
    except FencepostError as error:
        return await _unconfirmed(io, ctx, candidates, state, error)
    outcomes: Outcomes = {}
    for lease, expiry, reply in zip(state.leases, expiries, replies, strict=True):
        key, token, candidate = lease.key, lease.token, candidates[lease.key]
        if isinstance(reply, Published):
            record(ctx, key, candidate, "published", token)
            result = candidate.result("loaded", fresh_until=expiry.fresh_until, token=token)
            if not candidate.tags:
                result.as_of = sent  # The lease proves this, but proves nothing about tags.
            outcomes[key] = result
        else:
            outcomes[key] = rejection = Rejected("older") if isinstance(reply, Older) else reply
            record(ctx, key, candidate, "rejected", token, rejection.reason)
    return outcomes


async def _unconfirmed(
    io: Port,
    ctx: CacheContext,
    candidates: dict[str, Candidate],
    state: RefreshState,
    error: Exception,
) -> Outcomes:
    """Handle a publication that failed or got no reply. Keep only values whose lease is intact."""
    leases = state.leases
    owners: list[str | None] = [None] * len(leases)
    lease_lost = state.load is not None and state.load.lost
    if not lease_lost and io.now() < state.renewed_at + ctx.options.lease:
        try:
            owners = await run_all(io, [commands.get_text(lease.keys.lease) for lease in leases])
        except FencepostError:
            owners = [lease.token for lease in leases]  # The local clock is the only evidence.
    await release_after(io, ctx, state, error)
    outcomes: Outcomes = {}
    for lease, owner in zip(leases, owners, strict=True):
        key, token = lease.key, lease.token
        record(ctx, key, candidates[key], "unreachable", token)
        if owner == token:
            outcomes[key] = candidates[key].result("loaded_unpublished", reason="unreachable")
        else:
            outcomes[key] = Rejected("unreachable")
    return outcomes
