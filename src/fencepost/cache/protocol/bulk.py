"""Many entries at once: one write to read them, one load for all that are missing, one to publish."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from fencepost._core import commands
from fencepost._core.port import Port, Task
from fencepost.cache.entry import Entry, Missing, Status
from fencepost.cache.protocol.context import CacheContext, Load, ReadOptions, new_token, remember_ms
from fencepost.cache.protocol.current_load import Stopped
from fencepost.cache.protocol.freshness import EARLY, FRESH, Candidate, as_read, candidate
from fencepost.cache.protocol.lease import (
    RefreshState,
    a_place,
    admitted,
    is_silent,
    release_many,
    renew,
)
from fencepost.cache.protocol.publish import (
    Read,
    brought_nothing,
    name_of,
    pack,
    published_as,
    stopped_as,
    told,
)
from fencepost.cache.protocol.refresh import (
    NOTHING,
    Look,
    after_refusal,
    claimed,
    look,
    pause,
    readable,
    servable,
    state_of,
)
from fencepost.cache.protocol.tags import kept, outlive
from fencepost.cache.scripts import Older, Published, Value, Wait
from fencepost.errors import FencepostError, Refused, ServerError, WaitTimeout

Seen = dict[str, Look]


async def look_many(
    io: Port,
    region: CacheContext,
    keys: Sequence[str],
    ask: ReadOptions,
    read: Mapping[str, bytes | None] | None = None,
) -> dict[str, Look]:
    """Read and judge many: one write (none if they were ``read`` already), and one more if entries
    have tags."""
    try:
        raws: Sequence[bytes | None]
        if read is not None:
            raws = [read[key] for key in keys]
        else:
            raws = await io.all([commands.get(region.entry(key)) for key in keys])
    except ServerError as error:
        if error.code != "WRONGTYPE":
            raise
        return {key: await look(io, region, key, ask) for key in keys}  # which drops it
    stored = {
        key: None if raw is None else await readable(io, region, key, raw)
        for key, raw in zip(keys, raws, strict=True)
    }
    tags = {tag for one in stored.values() if one is not None for tag in one.header.stamps}
    stamps: dict[str, str | None] = {}
    if tags:
        wanted = sorted(tags)
        found = await io.all([commands.get_text(region.stamp(tag)) for tag in wanted])
        stamps = dict(zip(wanted, found, strict=True))
    return {
        key: NOTHING if one is None else Look(state_of(io, region, one, ask, stamps), one)
        for key, one in stored.items()
    }


async def refresh_many(
    io: Port,
    region: CacheContext,
    pending: Seen,
    load_many: Load,
    ask: ReadOptions,
    held: RefreshState | None = None,
) -> dict[str, Entry[Any]]:
    """Load what is pending in one call, and wait for what others are loading.

    Args:
        io: The port.
        region: The cache.
        pending: The keys, each with the entry that was judged stale or gone.
        load_many: Is given the keys that are ours to load; returns a mapping. What it leaves out
            the source does not have.
        ask: How the caller asks; ``background`` leaves to others what they are loading.
        held: Told which leases are held, for who stops this from outside.

    Raises:
        WaitTimeout: Others took too long, and ``on_timeout`` says so.
        RefreshRejected: A load was refused, and ``on_rejected`` says so.
    """
    options, pending, held = region.options, dict(pending), held or RefreshState()
    results: dict[str, Entry[Any]] = {}
    deadline, waits, loads = io.now() + options.wait, 0, 0
    while pending:
        status: Status = "waited" if waits else "hit"
        sent = io.now()
        mine, owners = await _claim_many(io, region, pending, ask, results, status, held)
        if mine:
            if not await admitted(io, region, ask, held, sent):
                deadline = io.now() + options.wait
                continue
            loads += 1
            if held.load is not None:
                held.load.stoppable = options.on_rejected != "reread" or loads < options.rounds
                held.load.lost = ""
            seen = {key: name_of(pending[key].stored) for key in mine}
            done = await _load_many(io, region, mine, seen, load_many, ask, held)
            held.many = ()
            for key, entry in done.items():
                answer: Entry[Any] | None = entry
                if not entry.published and entry.reason != "unreachable":
                    answer = after_refusal(io, region, ask, pending[key], entry, loads, io.now())
                if answer is None:
                    pending[key] = NOTHING
                else:
                    results[key] = answer
                    del pending[key]
            continue
        held.leave()
        if not pending or ask.background:
            break
        alone = [key for key, owner in owners.items() if not region.waits_for(owner)]
        if alone:
            results.update(await load_many_only(io, region, alone, load_many, ask, "unpublished"))
            pending = {key: found for key, found in pending.items() if key not in results}
            continue
        left = deadline - io.now()
        if left <= 0:
            results.update(await _waited_enough(io, region, pending, load_many, ask))
            break
        first = region.keys(next(iter(pending))).lease  # the others are looked at with it
        await pause(io, region, first, held, waits, left, options.lease)
        waits += 1
    return results


async def _claim_many(
    io: Port,
    region: CacheContext,
    pending: Seen,
    ask: ReadOptions,
    results: dict[str, Entry[Any]],
    status: Status,
    held: RefreshState,
) -> tuple[dict[str, str], dict[str, str]]:
    """Claim all that is pending; the tokens of those that are ours, and of those who load the others."""
    sent, tokens, lease_ms = io.now(), {}, int(region.options.lease * 1000)
    owners: dict[str, str] = {}
    calls = []
    for key, found in pending.items():
        keys, tokens[key] = region.keys(key), new_token(io)
        region.claims(tokens[key])
        seen = found.stored.token if found.stored is not None else ""
        words = (tokens[key], seen, lease_ms)
        calls.append(
            region.scripts.claim((keys.entry, keys.lease, keys.intents, keys.journal), words)
        )
    held.many = tuple((region.keys(key).lease, token) for key, token in tokens.items())
    for key, answer in zip(list(pending), await io.all(calls), strict=True):
        if isinstance(answer, Value):
            del tokens[key]
            try:
                found = await claimed(io, region, key, ask, answer.entry, sent)
            except Exception:
                await release_many(io, region, held.many)
                raise
            pending[key] = found
            if found.stored is not None and found.state in (FRESH, EARLY):
                results[key] = found.stored.shown(status, sent)
                del pending[key]
        elif isinstance(answer, Wait):
            del tokens[key]
            owners[key] = answer.owner
    held.many = tuple((region.keys(key).lease, token) for key, token in tokens.items())
    return tokens, owners


async def _load_many(
    io: Port,
    region: CacheContext,
    mine: dict[str, str],
    seen: dict[str, str],
    load_many: Load,
    ask: ReadOptions,
    held: RefreshState,
) -> dict[str, Entry[Any]]:
    """The owner's part for all of them. The leases are gone when this returns or raises, or the server is."""
    leases = tuple((region.keys(key).lease, token) for key, token in mine.items())
    owned = tuple((key, token, seen[key]) for key, token in mine.items())
    renewal: Task | None = None
    try:
        try:
            if region.renews:
                renewal = io.spawn(renew(io, region, owned, held.load))
            stamps = await kept(io, region, ask.tags)
            reads = await _read_many(io, region, mine, load_many, ask)
            packed = {
                key: pack(io, region, key, mine[key], read, ask, None, stamps)
                for key, read in reads.items()
            }
        except Stopped as stopped:
            return {key: stopped_as(key, stopped.reason) for key in mine}
        except Exception as error:
            if not is_silent(error, held):
                await release_many(io, region, leases)
            raise
    finally:
        held.leave()
        if renewal is not None:
            renewal.cancel()
        if held.load is not None:
            held.load.stoppable = False  # what is loaded from here on has no lease to lose
    sent = io.now()
    calls = [
        region.scripts.publish(
            region.keys(key).all[:3],
            (mine[key], one.revision, one.entry, one.ttl_ms, remember_ms(region), seen[key]),
        )
        for key, one in packed.items()
    ]
    try:
        await outlive(io, region, ask.tags, max(one.ttl_ms for one in packed.values()))
        answers = await io.all(calls)
    except FencepostError as error:
        if not is_silent(error, held):
            await release_many(io, region, leases)
        return {
            key: told(region, key, read, None, "unreachable", "unreachable", mine[key])
            for key, read in reads.items()
        }
    done: dict[str, Entry[Any]] = {}
    for (key, one), answer in zip(packed.items(), answers, strict=True):
        read = reads[key]
        if isinstance(answer, Published):
            told(region, key, read, None, "published", "", mine[key])
            done[key] = published_as(key, read, None, one, mine[key], sent)
        else:
            reason = "older" if isinstance(answer, Older) else answer.reason
            done[key] = told(region, key, read, None, "rejected", reason, mine[key])
    return done


async def _read_many(
    io: Port, region: CacheContext, owners: Mapping[str, str], load_many: Load, ask: ReadOptions
) -> dict[str, Read]:
    began, began_ms = io.now(), io.server_ms()
    region.told.counts["loads"] += 1
    try:
        answer = await io.call(load_many, list(owners))
        said = {key: as_read(_said(answer, key, ask), region.codec) for key in owners}
    except Exception as error:
        for key, owner in owners.items():
            brought_nothing(io, region, key, began_ms, error, owner)
        raise
    ended_ms = io.server_ms()
    return {key: Read(one, began, began_ms, ended_ms) for key, one in said.items()}


def _said(answer: Any, key: str, ask: ReadOptions) -> Candidate:
    if not isinstance(answer, Mapping):
        raise Refused(f"load_many returns a mapping of keys to values, got {type(answer).__name__}")
    one = answer.get(key)
    said = candidate(None if one is Missing or isinstance(one, Missing) else one)
    if said.unchanged:
        raise Refused("get_many is not conditional: NotModified has no meaning there")
    if any(tag not in ask.tags for tag in said.tags):
        raise Refused(
            f"load_many gave {key!r} tags that get_many was not given; give it all of them"
        )
    return said


async def _waited_enough(
    io: Port, region: CacheContext, pending: Seen, load_many: Load, ask: ReadOptions
) -> dict[str, Entry[Any]]:
    """What others are loading for too long, by ``on_timeout``."""
    options = region.options
    region.told.counts["wait_timeouts"] += 1
    if options.on_timeout == "load":
        return await load_many_only(io, region, list(pending), load_many, ask, "unpublished")
    stale = {key: servable(io, found, ask) for key, found in pending.items()}
    late = [key for key, entry in stale.items() if entry is None or options.on_timeout == "raise"]
    if late:
        raise WaitTimeout(
            f"{len(late)} keys, {late[0]!r} among them, were being loaded by others for "
            f"{options.wait:g} s; raise wait, or choose on_timeout='load'"
        )
    return {key: entry for key, entry in stale.items() if entry is not None}


async def load_many_only(
    io: Port,
    region: CacheContext,
    keys: Sequence[str],
    load_many: Load,
    ask: ReadOptions,
    reason: str,
) -> dict[str, Entry[Any]]:
    """Load without leases: answers for this caller, which nobody else gets."""
    async with a_place(io, region, ask):
        reads = await _read_many(io, region, dict.fromkeys(keys, ""), load_many, ask)
    return {key: told(region, key, read, None, reason, reason, "") for key, read in reads.items()}


def values(entries: Mapping[str, Entry[Any]], keys: Sequence[str]) -> dict[str, Any]:
    """What there is, in the order of the keys; what the source does not have is left out."""
    return {
        key: entries[key].value for key in keys if key in entries and entries[key].value is not None
    }
