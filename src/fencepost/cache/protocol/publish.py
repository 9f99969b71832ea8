"""The owner's part of a refresh: load, and publish."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from fencepost._core import commands
from fencepost._core.port import Port, Task
from fencepost.cache.entry import (
    NO_REVISION,
    TOKEN_CHARS,
    Entry,
    Header,
    Missing,
    Status,
    Stored,
    encode,
    revision_text,
)
from fencepost.cache.protocol.context import CacheContext, Load, ReadOptions, remember_ms
from fencepost.cache.protocol.current_load import Stopped
from fencepost.cache.protocol.freshness import Candidate, as_read, candidate, life
from fencepost.cache.protocol.lease import RefreshState, a_place, is_silent, release, renew
from fencepost.cache.protocol.tags import outlive, stamps_of, with_tags_of_load
from fencepost.cache.scripts import Older, Published
from fencepost.errors import FencepostError, Refused
from fencepost.observe import Refresh


@dataclass(frozen=True, slots=True)
class Read:
    """A load that ended: what it said, and when, by both clocks."""

    said: Candidate
    began: float
    began_ms: float
    ended_ms: float


async def _read(
    io: Port,
    region: CacheContext,
    key: str,
    load: Load,
    ask: ReadOptions,
    seen: Stored[Any] | None,
    owner: str,
) -> Read:
    began, began_ms = io.now(), io.server_ms()
    shown = (seen.shown("stale") if seen is not None else None,) if ask.conditional else ()
    region.told.counts["loads"] += 1
    try:
        said = as_read(candidate(await io.call(load, *shown)), region.codec)
        if said.unchanged and seen is None:
            raise Refused(f"the loader of {key!r} said NotModified, but there was nothing to keep")
    except Missing:
        said = Candidate(None)
    except Exception as error:
        brought_nothing(io, region, key, began_ms, error, owner)
        raise
    return Read(said, began, began_ms, io.server_ms())


def brought_nothing(
    io: Port, region: CacheContext, key: str, began_ms: float, error: Exception, owner: str = ""
) -> None:
    """Tell of a load that was stopped, or raised an error, or gave what can't be stored."""
    times = began_ms / 1000, io.server_ms() / 1000
    if isinstance(error, Stopped):
        how = Refresh(region.name, key, *times, "rejected", error.reason, owner=owner)
    else:
        how = Refresh(region.name, key, *times, "failed", type(error).__name__, owner=owner)
    region.told.refreshed(how, whole=how.verdict == "failed")


async def load_only(
    io: Port,
    region: CacheContext,
    key: str,
    load: Load,
    ask: ReadOptions,
    seen: Stored[Any] | None,
    reason: str,
    owner: str = "",
) -> Entry[Any]:
    """Load without a lease: an answer for this caller, and for who joined it in this process.

    Args:
        io: The port.
        region: The cache.
        key: Its key.
        load: The loader.
        ask: How the caller asks.
        seen: What was there.
        reason: Why without.
        owner: Whose lease stood before the load began. If that still stands afterwards, or its entry
            does, then nothing was invalidated meanwhile, and the answer is as good for those who
            came while it was loaded.
    """
    async with a_place(io, region, ask):
        read = await _read(io, region, key, load, ask, seen, "")
    said = read.said
    entry = told(region, key, read, seen, reason, reason, "")
    if not owner or ask.tags or said.tags or (seen is not None and seen.header.stamps):
        return entry  # a dropped tag takes neither lease nor entry away
    sent, keys = io.now(), region.keys(key)
    try:
        stands = await io.all(
            [commands.get_text(keys.lease), commands.read("GETRANGE", keys.entry, 2, 23)]
        )
    except FencepostError:
        return entry
    lease, token = stands[0] or "", stands[1].decode(errors="replace")
    return replace(entry, as_of=sent) if owner in (lease[:TOKEN_CHARS], token) else entry


async def load_and_publish(
    io: Port,
    region: CacheContext,
    key: str,
    load: Load,
    ask: ReadOptions,
    seen: Stored[Any] | None,
    held: RefreshState,
) -> Entry[Any]:
    """The owner's part. The lease is gone when this returns or raises, and the place with it."""
    token = held.token
    renewal: Task | None = None
    read: Read | None = None
    try:
        try:
            if region.renews:
                owned = ((key, token, name_of(seen)),)
                renewal = io.spawn(renew(io, region, owned, held.load))
            tags = dict.fromkeys((*ask.tags, *(seen.header.stamps if seen is not None else ())))
            stamps = await stamps_of(io, region, tuple(tags))
            read = await _read(io, region, key, load, ask, seen, token)
            checked = await with_tags_of_load(io, region, read.said, tuple(ask.tags), stamps)
            if checked is None:  # tags that nobody knew of: the read may be older than their stamps
                stamps = await stamps_of(io, region, (*tags, *read.said.tags))
                read = await _read(io, region, key, load, ask, seen, token)
                checked = await with_tags_of_load(io, region, read.said, tuple(ask.tags), stamps)
            packed = pack(io, region, key, token, read, ask, seen, checked or {})
        except Stopped as stopped:
            held.token = ""
            return stopped_as(key, stopped.reason)
        except Exception as error:
            if not is_silent(error, held):
                await release(io, region, held)
                raise
            held.token = ""
            if read is None:
                raise
            return told(region, key, read, seen, "unreachable", "unreachable", token)
    finally:
        held.leave()
        if renewal is not None:
            renewal.cancel()
        if held.load is not None:
            held.load.stoppable = False  # what is loaded from here on has no lease to lose
    if checked is None:
        await release(io, region, held)
        return told(region, key, read, seen, "rejected", "invalidated", token)
    return await _publish(io, region, key, read, seen, held, packed)


def name_of(seen: Stored[Any] | None) -> str:
    """Which entry was seen."""
    return seen.token if seen is not None else ""


def stopped_as(key: str, reason: str) -> Entry[Any]:
    """The answer of a load that was stopped: none."""
    return Entry(key, None, "loaded", published=False, reason=reason)


async def _publish(
    io: Port,
    region: CacheContext,
    key: str,
    read: Read,
    seen: Stored[Any] | None,
    held: RefreshState,
    packed: Packed,
) -> Entry[Any]:
    token, sent = held.token, io.now()
    try:
        await outlive(io, region, packed.tags, packed.ttl_ms)
        answer = await io.run(
            region.scripts.publish(
                region.keys(key).all[:3],
                (
                    token,
                    packed.revision,
                    packed.entry,
                    packed.ttl_ms,
                    remember_ms(region),
                    name_of(seen),
                ),
            )
        )
    except FencepostError as error:
        if is_silent(error, held):
            held.token = ""
        else:
            await release(io, region, held)
        return told(region, key, read, seen, "unreachable", "unreachable", token)
    held.token = ""
    if isinstance(answer, Published):
        told(region, key, read, seen, "published", "", token)
        return published_as(key, read, seen, packed, token, sent)
    reason = "older" if isinstance(answer, Older) else answer.reason
    return told(region, key, read, seen, "rejected", reason, token)


def published_as(
    key: str, read: Read, seen: Stored[Any] | None, packed: Packed, token: str, sent: float
) -> Entry[Any]:
    """The entry of a publication: proven right when it was sent, but for its tags: one of them may have
    been dropped since the load began, and only a read compares their stamps."""
    value = seen.value if read.said.unchanged and seen is not None else read.said.value
    revision = packed.revision
    return Entry(
        key,
        value,
        "negative" if value is None else "loaded",
        read.began_ms / 1000,
        packed.fresh_until / 1000,
        None if revision == NO_REVISION else int(revision),
        tags=packed.tags,
        token=token,
        as_of=read.began if packed.tags else sent,
    )


def told(
    region: CacheContext,
    key: str,
    read: Read,
    seen: Stored[Any] | None,
    verdict: str,
    reason: str,
    token: str,
) -> Entry[Any]:
    said, began, ended = read.said, read.began_ms / 1000, read.ended_ms / 1000
    why = reason if verdict == "rejected" else ""
    region.told.refreshed(
        Refresh(region.name, key, began, ended, verdict, why, said.revision, token)
    )
    value = seen.value if said.unchanged and seen is not None else said.value
    status: Status = "loaded_unpublished" if reason == "unreachable" else "loaded"
    return Entry(
        key,
        value,
        "negative" if value is None else status,
        began,
        revision=said.revision,
        published=False,
        reason=reason,
        tags=said.tags,
        as_of=read.began,
    )


# -- what is published


@dataclass(frozen=True, slots=True)
class Packed:
    """An entry as it goes to the server."""

    entry: bytes
    revision: str
    fresh_until: int
    ttl_ms: int
    tags: tuple[str, ...]


def pack(
    io: Port,
    region: CacheContext,
    key: str,
    token: str,
    read: Read,
    ask: ReadOptions,
    seen: Stored[Any] | None,
    stamps: dict[str, str],
) -> Packed:
    """Put an entry together.

    Raises:
        Refused: The value can't be stored.
    """
    said = read.said
    if said.unchanged and seen is not None:
        header = seen.header
        negative, letter = header.negative, header.format
        payload = seen.raw[60 + int(seen.raw[56:60], 16) :]
        revision = seen.raw[24:43].decode()
        stale = header.stale_ms / 1000 if said.stale is None else said.stale
        said = replace(said, value=seen.value, stale=stale, unchanged=not negative)
    else:
        negative, revision = said.value is None, revision_text(said.revision)
        letter, payload = ("-", b"") if negative else region.codec.encode(said.value)
    ends = life(region.options, said, ask, read.began_ms, io.server_ms(), io.chance())
    cost = max(int(read.ended_ms - read.began_ms), 0)
    header = Header(key, int(read.began_ms), cost, ends.stale_ms, negative, letter, stamps)
    entry = encode(token, revision, ends.fresh_until, header, payload)
    return Packed(entry, revision, ends.fresh_until, ends.ttl_ms, tuple(stamps))
