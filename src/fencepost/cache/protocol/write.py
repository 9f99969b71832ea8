"""How an entry is changed by who knows better than it: set, touch, invalidate, and writes to the source.

A write announces itself before it saves (``write_begin``) and says when it is done (``write_end``).
In between, nothing is published. A writer that was alone publishes what it saved; writers that
overlapped can't know whose save came last, so all of them forget the entry. A writer that dies
between its save and its end leaves an older entry behind for no longer than ``intent``, since that
is what its announcement shortened the entry's life to.

Where it ends: a writer whose save takes longer than ``intent`` *and* that dies before its end
leaves the older value until the entry's own end.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from fencepost._core import commands
from fencepost._core.port import Port
from fencepost.cache.entry import NO_REVISION, UNSAVED, Entry, Loaded, revision_text
from fencepost.cache.protocol.context import (
    DEFAULT_READ,
    CacheContext,
    ReadOptions,
    new_token,
    remember_ms,
)
from fencepost.cache.protocol.freshness import GONE, Candidate, as_read, candidate, life
from fencepost.cache.protocol.lease import UNREACHABLE
from fencepost.cache.protocol.publish import Packed, Read, pack
from fencepost.cache.protocol.refresh import look
from fencepost.cache.protocol.tags import kept, outlive, stamps_of
from fencepost.cache.scripts import Older, Published, Touched
from fencepost.errors import FencepostError, RefreshRejected, Refused


@dataclass(frozen=True, slots=True)
class Written:
    """How a write to the source ended; the source has it in any case.

    Args:
        published: Whether the cache holds what was saved. If not, it holds nothing.
        reason: Why not: ``around``, ``overlapped`` with other writes (or outlived its announcement),
            ``refused`` (it can't be stored, or the server has no room for it), or ``unreachable``: the
            server did not answer the end of it, and an entry from before lives for ``intent`` seconds
            at most.
        saved: What ``save`` returned.
    """

    published: bool
    reason: str
    saved: Any


async def _now_known(
    io: Port, region: CacheContext, key: str, said: Candidate, ask: ReadOptions, token: str
) -> tuple[Any, Any]:
    """An entry of a value that is right now."""
    said = as_read(said, region.codec)
    tags = tuple(dict.fromkeys((*ask.tags, *said.tags)))
    stamps = {tag: stamp for tag, stamp in (await stamps_of(io, region, tags)).items() if tag}
    now_ms = io.server_ms()
    read = Read(said, io.now(), now_ms, now_ms)
    packed = pack(io, region, key, token, read, ask, None, stamps)
    await outlive(io, region, packed.tags, packed.ttl_ms)
    return packed, read


async def set_value(
    io: Port, region: CacheContext, key: str, value: Any, ask: ReadOptions
) -> Entry[Any]:
    """Write a value that the caller knows to be the newest; loads that began before are refused.

    Raises:
        RefreshRejected: The source has been seen at a newer revision.
    """
    token = new_token(io)
    said = candidate(value)
    packed, read = await _now_known(io, region, key, said, ask, token)
    answer = await io.run(
        region.scripts.set(
            region.keys(key).all,
            (token, packed.revision, packed.entry, packed.ttl_ms, remember_ms(region)),
        )
    )
    if isinstance(answer, Older):
        raise RefreshRejected(
            f"{key!r} has been seen at revision {int(answer.revision)}; nothing was written",
            reason="older",
        )
    return Entry(
        key,
        read.said.value,
        "negative" if said.value is None else "hit",
        read.began_ms / 1000,
        packed.fresh_until / 1000,
        said.revision,
        tags=packed.tags,
        token=token,
        as_of=read.began,
    )


async def touch(io: Port, region: CacheContext, key: str, ttl: float | None) -> bool:
    """Let an entry live anew from now, unless it was invalidated, or changed meanwhile."""
    found = await look(io, region, key, DEFAULT_READ)
    stored = found.stored
    # Without a time it is softly invalidated.
    if stored is None or found.state is GONE or not stored.fresh_until:
        return False
    if stored.fresh_until == UNSAVED:
        return True  # it lives until it is saved, and anew from then on
    now = io.server_ms()
    one = Candidate(stored.value, stale=stored.header.stale_ms / 1000)
    ends = life(region.options, one, ReadOptions(ttl=ttl), now, now, io.chance())
    await kept(io, region, tuple(stored.header.stamps), ends.ttl_ms)
    answer = await io.run(
        region.scripts.touch(
            (region.entry(key), region.keys(key).intents),
            (stored.token, f"{ends.fresh_until:013d}", ends.ttl_ms),
        )
    )
    return isinstance(answer, Touched)


async def invalidate(
    io: Port, region: CacheContext, keys: tuple[str, ...], *, hard: bool, revision: int | None
) -> None:
    """Forget entries, and refuse the loads that are under way."""
    floor = revision_text(revision)
    await io.all(
        [
            region.scripts.invalidate(
                (*region.keys(key).all, region.keys(key).journal),
                (floor, remember_ms(region), "0" if hard else "1", new_token(io)),
            )
            for key in keys
        ]
    )


async def invalidate_tags(io: Port, region: CacheContext, tags: tuple[str, ...]) -> None:
    """Make every entry that carries one of the tags a miss, at once and whoever publishes later."""
    # The epoch first: a loader that reads a stamp of after this sees another epoch too.
    await io.run(commands.delete(region.stamp("")))
    await io.all([commands.delete(region.stamp(tag)) for tag in tags])


async def write_through(
    io: Port, region: CacheContext, key: str, value: Any, save: Callable[..., Any], ask: ReadOptions
) -> Written:
    """Save a value to the source, and publish it if no other write overlapped.

    Args:
        io: The port.
        region: The cache.
        key: Its key.
        value: What to save; ``save`` is given it.
        save: Writes the source; a ``Loaded`` that it returns is published instead of the value.
        ask: Tags and ``ttl`` of the entry.
    """
    token, floor = await _begin(io, region, key), NO_REVISION
    try:
        saved = await io.call(save, value)
    except Exception:
        await _end(io, region, key, token, NO_REVISION)  # saved or not: nobody knows
        raise
    except BaseException as error:
        await _interrupted(io, region, key, error)
        raise
    # The source has it: from here on nothing is raised, or the caller would take it for not saved.
    try:
        said = candidate(saved if isinstance(saved, Loaded) else value)
        floor = revision_text(said.revision)
        packed, _ = await _now_known(io, region, key, said, ask, token)
    except UNREACHABLE:  # the end would be waited for as long, and for nothing
        region.told.counts["ends_lost"] += 1
        return Written(False, "unreachable", saved)
    except FencepostError:
        return Written(False, await _forget(io, region, key, token, floor, "refused"), saved)
    reason = await _end(io, region, key, token, packed.revision, packed)
    return Written(not reason, reason, saved)


async def write_around(
    io: Port, region: CacheContext, key: str, save: Callable[..., Any]
) -> Written:
    """Write the source, and forget the entry."""
    token = await _begin(io, region, key)
    try:
        saved = await io.call(save)
    except Exception:
        await _end(io, region, key, token, NO_REVISION)
        raise
    except BaseException as error:
        await _interrupted(io, region, key, error)
        raise
    reason = "around"
    try:
        floor = revision_text(saved.revision if isinstance(saved, Loaded) else None)
    except Refused:
        floor, reason = NO_REVISION, "refused"
    return Written(False, await _forget(io, region, key, token, floor, reason), saved)


async def _begin(io: Port, region: CacheContext, key: str) -> str:
    token = new_token(io)
    intent_ms = int(region.options.intent * 1000)
    await io.run(
        region.scripts.write_begin(region.keys(key).all, (token, intent_ms, remember_ms(region)))
    )
    return token


async def _interrupted(io: Port, region: CacheContext, key: str, error: BaseException) -> None:
    """Forget what a cancelled save may have made old. Its announcement stands: a thread or a driver may save
    yet, and until then nothing is to be published."""
    if isinstance(error, GeneratorExit):  # nothing can be awaited any more
        return
    with contextlib.suppress(FencepostError):
        await invalidate(io, region, (key,), hard=True, revision=None)


async def _end(
    io: Port,
    region: CacheContext,
    key: str,
    token: str,
    revision: str,
    packed: Packed | None = None,
) -> str:
    """End a write; why it was not published, or ''."""
    entry, ttl_ms = (packed.entry, packed.ttl_ms) if packed is not None else (b"", 1)
    try:
        answer = await io.run(
            region.scripts.write_end(
                region.keys(key).all, (token, revision, entry, ttl_ms, remember_ms(region))
            )
        )
    except FencepostError as error:
        if packed is not None and not isinstance(error, UNREACHABLE):  # no memory for it, say
            return await _forget(io, region, key, token, revision, "refused")
        region.told.counts["ends_lost"] += 1
        return "unreachable"
    return "" if isinstance(answer, Published) else "overlapped"


async def _forget(
    io: Port, region: CacheContext, key: str, token: str, revision: str, reason: str
) -> str:
    """End a write with nothing to publish, for this reason."""
    ended = await _end(io, region, key, token, revision)
    return ended if ended == "unreachable" else reason
