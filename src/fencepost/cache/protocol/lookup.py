"""Reading entries from the server, without loading."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from fencepost._core import commands
from fencepost._core.port import Port
from fencepost.cache.arguments import ReadOptions
from fencepost.cache.format import FINGERPRINT_BYTES, StoredEntry, Unreadable, decode
from fencepost.cache.protocol.context import CacheContext
from fencepost.cache.protocol.freshness import GONE, STALE, classify, classify_age
from fencepost.cache.protocol.result import Result
from fencepost.errors import FencepostError, ServerError
from fencepost.observe import EntryDiscarded

_NOT_A_STRING: Final = -1


@dataclass(frozen=True, slots=True)
class Lookup:
    """An entry, its freshness, and the local time at which it was requested."""

    state: str
    stored: StoredEntry[Any] | None
    as_of: float = field(default=0.0, compare=False)

    def result(self) -> Result | None:
        """Return the entry as a hit or a stale value, or None if it must not be served."""
        if self.stored is None or self.state is GONE:
            return None
        return Result.from_stored(
            self.stored, "stale" if self.state is STALE else "hit", self.as_of
        )


NOT_FOUND: Final = Lookup(GONE, None)


async def lookup(io: Port, ctx: CacheContext, key: str, read: ReadOptions) -> Lookup:
    """Read and classify one entry. The versions of ``read.tags`` share its round trip."""
    get, sent = commands.get(ctx.entry(key)), io.now()
    try:
        if read.tags:
            calls: list[Any] = [get, *(commands.get_text(ctx.tag_key(tag)) for tag in read.tags)]
            raw, *versions = await io.all(calls)
        else:
            raw, versions = await io.run(get), []
    except ServerError as error:
        if error.code != "WRONGTYPE":
            raise
        await _discard(io, ctx, key, b"", _NOT_A_STRING, "foreign")
        return NOT_FOUND
    prefetched = dict(zip(read.tags, versions, strict=True))
    return (await evaluate(io, ctx, {key: raw}, read, sent, prefetched))[key]


async def evaluate(
    io: Port,
    ctx: CacheContext,
    replies: Mapping[str, bytes | None],
    read: ReadOptions,
    as_of: float,
    prefetched: Mapping[str, str | None] | None = None,
) -> dict[str, Lookup]:
    """Decode and classify entries that were already fetched, and delete unreadable ones.

    Tag versions that were not ``prefetched`` cost one more round trip.
    """
    entries: dict[str, StoredEntry[Any]] = {}
    for key, raw in replies.items():
        if raw is not None:
            try:
                entries[key] = decode(raw, key, ctx.codec)
            except Unreadable as error:
                await _discard(io, ctx, key, raw[:FINGERPRINT_BYTES], len(raw), str(error))
    versions = dict(prefetched or {})
    tags = {tag for stored in entries.values() for tag in stored.header.tag_versions}
    if missing := sorted(tags - versions.keys()):
        fetched = await io.all([commands.get_text(ctx.tag_key(tag)) for tag in missing])
        versions.update(zip(missing, fetched, strict=True))
    found = dict.fromkeys(replies, NOT_FOUND)
    for key, stored in entries.items():
        found[key] = Lookup(classify(io, stored, read, versions, ctx.options.beta), stored, as_of)
    return found


async def still_usable(
    io: Port, ctx: CacheContext, key: str, found: Lookup, read: ReadOptions
) -> Result | None:
    """Return an entry that was found before a wait, unless its hard deadline has passed since."""
    if found.stored is None or found.state is GONE:
        return None
    if found.stored.fresh_until == 0:  # Softly invalidated: only the server has its deadline.
        try:
            return (await lookup(io, ctx, key, read)).result()
        except FencepostError:
            return None
    # as_of does not advance, because the entry may have been invalidated during the wait.
    state = classify_age(found.stored, io.server_ms(), read.stale)
    return Lookup(state, found.stored, found.as_of).result()


async def _discard(
    io: Port, ctx: CacheContext, key: str, fingerprint: bytes, size: int, reason: str
) -> None:
    ctx.recorder.counts["discarded"] += 1
    ctx.recorder.emit(EntryDiscarded(ctx.name, key, reason))
    await io.run(ctx.scripts.discard((ctx.entry(key),), (fingerprint, size)))
