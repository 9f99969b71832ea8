"""Invalidating all entries of a cache, or those whose key has a given prefix.

``SCAN`` only guarantees to return keys that exist during the whole scan. A load that publishes during
a single scan could be missed twice: its lease disappears ahead of the cursor, and its entry appears
behind it. So there are two scans. The first revokes leases and write intents. After it, every earlier
load has either published or lost its lease. The second scan removes the entries.

A generation number would avoid the scans, but every hit would have to read it from another hash slot.
"""

from __future__ import annotations

import re
from typing import Any, Final

from fencepost._core import commands
from fencepost._core.keys import CacheKeys, escape, unescape
from fencepost._core.outage import IndependentSteps
from fencepost._core.port import Port
from fencepost.cache.format import MAX_VALUE_OFFSET, Unreadable, decode_metadata
from fencepost.cache.protocol.clear_log import encode_scope, note_clear
from fencepost.cache.protocol.context import TAG_EPOCH, CacheContext
from fencepost.cache.protocol.write import invalidation
from fencepost.cache.scope import ALL_KEYS, KeyScope
from fencepost.errors import ServerError

SCANS: Final = ("[lw]", "v")
"""The key suffixes of each scan: leases and write intents, then entries."""
_PAGE: Final = 500
_GLOB_SPECIAL: Final = re.compile(r"[\\*?\[\]]")
# These match the part of a Redis key after the cache's prefix. Hot-key copies contain "#".
_OWN_SLOT: Final = re.compile(r"([^:#}]+)\}:[vlw]")
_SHARDED: Final = re.compile(r"\d{3}\}:([^:]+):[vlw]")


async def clear(io: Port, ctx: CacheContext, scope: KeyScope = ALL_KEYS) -> None:
    """Invalidate every cache key in ``scope``."""
    escaped = _GLOB_SPECIAL.sub(r"\\\g<0>", ctx.prefix)

    async def remove(page: list[bytes]) -> None:
        if selected := await _select(io, ctx, page, scope):
            await io.all([invalidation(io, ctx, keys, recorded=False) for keys in selected])

    with IndependentSteps() as steps:
        # This must precede the scans. A load that misses this record already has a lease to revoke.
        with steps.step():
            await _record(io, ctx, scope)
        for suffix in SCANS:
            await steps.scan(io, f"{escaped}*:{suffix}", _PAGE, remove)


async def _record(io: Port, ctx: CacheContext, scope: KeyScope) -> None:
    record = ctx.tag_meta(TAG_EPOCH)
    encoded = encode_scope(scope)
    keys = (ctx.tag_key(TAG_EPOCH), record)
    await io.run(ctx.scripts.record_clear(keys, (ctx.remember_ms, encoded)))
    note_clear(record, encoded)


async def _select(
    io: Port, ctx: CacheContext, page: list[bytes], scope: KeyScope
) -> list[CacheKeys]:
    """Return the entries to invalidate for one page of Redis keys."""
    layout = _SHARDED if ctx.options.shards else _OWN_SLOT
    escaped_prefix = escape(scope.prefix) if scope.prefix else ""
    selected, hashed = [], []
    for raw_name in page:
        name = raw_name.decode(errors="replace")
        if (parsed := layout.fullmatch(name, len(ctx.prefix))) is None:
            continue
        keys = CacheKeys(*(name[:-1] + suffix for suffix in "vlmwj"))
        start, _, digest = parsed[1].partition("~")
        if scope == ALL_KEYS or (not digest and scope.covers(unescape(start))):
            selected.append(keys)
        elif digest and start.startswith(escaped_prefix[: len(start)]):
            hashed.append(keys)
    if hashed:
        # Only the entry's header contains a long key. If there is no entry yet, revoke the load
        # anyway: at worst, an unrelated load is repeated.
        calls = [commands.read("GETRANGE", keys.entry, 0, MAX_VALUE_OFFSET) for keys in hashed]
        for keys, reply in zip(hashed, await io.all(calls, True), strict=True):
            if (key := _stored_key(reply)) is None or scope.covers(key):
                selected.append(keys)
    return selected


def _stored_key(reply: Any) -> str | None:
    if isinstance(reply, ServerError) and reply.code == "WRONGTYPE":
        return None
    if isinstance(reply, Exception):
        raise reply
    try:
        return decode_metadata(reply).header.key
    except Unreadable:
        return None
