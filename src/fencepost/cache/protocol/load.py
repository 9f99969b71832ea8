"""Calling the user's loader and recording the outcome."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fencepost._core.port import Port
from fencepost.cache.arguments import ReadOptions
from fencepost.cache.entry import Missing
from fencepost.cache.format import StoredEntry
from fencepost.cache.protocol.candidate import Candidate
from fencepost.cache.protocol.context import CacheContext, Loader
from fencepost.cache.protocol.current_load import Stopped, limiter_for
from fencepost.cache.protocol.lookup import Lookup
from fencepost.cache.protocol.recorder import RefreshRecord
from fencepost.cache.protocol.result import Result
from fencepost.errors import Refused


def previous_entry(pending: Mapping[str, Lookup], read: ReadOptions) -> StoredEntry[Any] | None:
    """Return the entry that a single-key load replaces. Bulk loads do not use previous entries."""
    return None if read.bulk else next(iter(pending.values())).stored


async def call_loader(
    io: Port,
    ctx: CacheContext,
    tokens: Mapping[str, str],
    load: Loader,
    read: ReadOptions,
    previous: StoredEntry[Any] | None,
) -> dict[str, Candidate]:
    """Call the loader once for the keys of ``tokens``, which maps each key to its lease token."""
    began, began_ms = io.now(), io.server_ms()
    ctx.recorder.counts["loads"] += 1
    try:
        if read.bulk:
            values = await io.call(load, list(tokens))
        else:
            try:
                value = await io.call(load, *_arguments(ctx, read, previous))
            except Missing:
                value = None
            values = dict.fromkeys(tokens, value)
        ended_ms, candidates = io.server_ms(), {}
        for key in tokens:
            candidate = Candidate(began, began_ms, ended_ms, read.tags)
            candidates[key] = candidate.fill(ctx, values.get(key), previous)
            if read.bulk and candidate.tags != read.tags:
                raise Refused(f"load_many added tags to {key!r}; pass all tags to get_many instead")
    except Exception as error:
        _record_error(io, ctx, tokens, began_ms, error)
        raise
    return candidates


async def load_uncached(
    io: Port,
    ctx: CacheContext,
    pending: Mapping[str, Lookup],
    load: Loader,
    read: ReadOptions,
    reason: str,
) -> dict[str, Result]:
    """Load without a lease, within the load limit. ``reason`` is unpublished or unreachable."""
    limiter = limiter_for(ctx, read)
    if limiter is not None:
        await io.call(limiter.acquire)
    try:
        tokens, previous = dict.fromkeys(pending, ""), previous_entry(pending, read)
        candidates = await call_loader(io, ctx, tokens, load, read, previous)
    finally:
        if limiter is not None:
            limiter.release()
    results = {}
    for key, candidate in candidates.items():
        record(ctx, key, candidate, reason)
        results[key] = candidate.result(
            "loaded_unpublished" if reason == "unreachable" else "loaded", reason=reason
        )
    return results


def record(
    ctx: CacheContext,
    key: str,
    candidate: Candidate,
    outcome: str,
    token: str = "",
    reason: str = "",
) -> None:
    """Record what happened to a loaded value."""
    began, ended = candidate.began_ms / 1000, candidate.ended_ms / 1000
    ctx.recorder.record(
        RefreshRecord(ctx.name, key, began, ended, outcome, reason, candidate.revision, token)
    )


def _arguments(
    ctx: CacheContext, read: ReadOptions, previous: StoredEntry[Any] | None
) -> tuple[Any, ...]:
    if not read.conditional:
        return ()
    if previous is None:
        return (None,)
    # A caller may have received previous.value as a stale result, so the loader gets a copy.
    result = Result.from_stored(previous, "stale", 0.0).copy(ctx.codec)
    return (result.to_entry(previous.header.key),)


def _record_error(
    io: Port, ctx: CacheContext, tokens: Mapping[str, str], began_ms: float, error: Exception
) -> None:
    outcome, reason = "failed", type(error).__name__
    if isinstance(error, Stopped):
        outcome, reason = "rejected", error.reason
    began, ended = began_ms / 1000, io.server_ms() / 1000
    for key, token in tokens.items():
        refresh = RefreshRecord(ctx.name, key, began, ended, outcome, reason, None, token)
        ctx.recorder.record(refresh, aborted=outcome == "rejected")
