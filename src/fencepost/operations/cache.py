"""Find, explain and invalidate cache entries without knowing the cache's options or value type.

A ``Cache`` deletes any entry that its codec cannot decode, and an operator's tool does not have the
application's codec. This module therefore parses only entry headers, and ``explain`` sends only reads.
"""

import contextlib
import heapq
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final
from urllib.parse import unquote

from fencepost._context import ClientContext
from fencepost._core import commands
from fencepost._core.keys import cache_prefix, cache_remember, cache_shards, escape, escape_glob
from fencepost._core.port import Port
from fencepost._serialization.codec import Codec
from fencepost.cache.arguments import DEFAULT_READ, MAX_KEY_CHARS, cache_key
from fencepost.cache.format import MAX_VALUE_OFFSET, UNSAVED, Unreadable, decode_metadata
from fencepost.cache.options import DEFAULT_REMEMBER as DEFAULT_REMEMBER
from fencepost.cache.options import CacheOptions
from fencepost.cache.protocol import write
from fencepost.cache.protocol.context import CacheContext
from fencepost.cache.protocol.lookup import classify, with_soft_invalidations
from fencepost.cache.scope import entry_key
from fencepost.errors import FencepostError, ServerError


@dataclass(frozen=True, slots=True)
class KeyReport:
    """The stored state of one key. The fields are the JSON output of ``fencepost cache explain``.

    Attributes:
        key: The cache key.
        redis_key: The Redis key of the entry.
        shards: The cache's shard count, or 0.
        revision_floor: The remembered revision below which values are rejected.
        lease_left: Seconds until the lease of a load in progress expires, or 0.
        writers: The number of ``write_through`` and ``write_around`` calls in progress.
        unsaved: Whether a write-behind value is waiting to be flushed.
        ends_in: Seconds until the server deletes the entry.
        state: ``fresh``, ``stale``, ``gone`` (a read would miss) or ``unreadable``.
        size: The size of the encoded value in bytes, or None without a readable entry.
        negative: Whether the entry records that the source has no value.
        fresh_for: Seconds until the entry becomes stale. It is negative afterwards, and None for an
            unsaved or softly invalidated entry.
        load_time: Seconds that the loader took to produce the value.
        revision: The entry's revision.
        tags: Whether each of the entry's tags is still valid. A softly invalidated tag is not.
    """

    key: str
    redis_key: str
    shards: int
    revision_floor: int | None
    lease_left: float
    writers: int
    unsaved: bool
    ends_in: float | None
    state: str = "gone"
    size: int | None = None
    negative: bool = False
    fresh_for: float | None = None
    load_time: float | None = None
    revision: int | None = None
    tags: dict[str, bool] = field(default_factory=dict)

    @property
    def is_missing(self) -> bool:
        """Whether no value is stored under the key."""
        return self.state == "gone" and self.size is None and not self.unsaved

    @property
    def is_in_use(self) -> bool:
        """Whether the key has a value, or a load or a write in progress."""
        return bool(not self.is_missing or self.lease_left or self.writers)


async def cache_context(
    client: ClientContext, name: str, remember: float = DEFAULT_REMEMBER
) -> CacheContext:
    """Return a context with the options that the application recorded on the server."""
    prefix = cache_prefix(client.namespace, name)
    names = cache_shards(prefix), cache_remember(prefix)
    shards, recorded = await client.port.all([commands.get(name) for name in names])
    remember = max(remember, float(recorded or 0), DEFAULT_REMEMBER)
    options = CacheOptions(shards=int(shards or 0), on_down="raise", remember=remember)
    return CacheContext(name, prefix, options, Codec())


async def explain(client: ClientContext, name: str, key: str) -> KeyReport:
    """Read everything that is stored for a key, and change nothing."""
    io, ctx = client.port, await cache_context(client, name)
    keys = ctx.keys(cache_key(key))
    floor, lease_ms, writers, unsaved, ttl_ms = await io.all(
        [
            commands.read("HGET", keys.meta, "revision"),
            commands.read("PTTL", keys.lease),
            commands.read("HLEN", keys.intents),
            commands.read("EXISTS", keys.journal),
            commands.read("PTTL", keys.entry),
        ]
    )
    report = KeyReport(
        key=key,
        redis_key=keys.entry,
        shards=ctx.options.shards,
        revision_floor=int(floor) if floor and floor.isdigit() else None,
        lease_left=max(lease_ms, 0) / 1000,
        writers=writers,
        unsaved=bool(unsaved),
        ends_in=ttl_ms / 1000 if ttl_ms >= 0 else None,
    )
    try:
        return await _with_entry(io, ctx, report)
    except (Unreadable, ServerError) as error:
        if isinstance(error, ServerError) and error.code != "WRONGTYPE":
            raise
        return replace(report, state="unreadable")


async def _with_entry(io: Port, ctx: CacheContext, report: KeyReport) -> KeyReport:
    """Add the facts from the entry's header, if there is an entry."""
    head, length = await io.all(
        [
            commands.read("GETRANGE", report.redis_key, 0, MAX_VALUE_OFFSET),
            commands.read("STRLEN", report.redis_key),
        ]
    )
    if not head or not length:
        return report
    stored = decode_metadata(head)
    header = stored.header
    if header.key != cache_key(report.key):
        raise Unreadable("foreign")
    current: dict[str, Any] = {}
    if tags := header.tag_versions:
        versions = await io.all([commands.get_text(ctx.tag_key(tag)) for tag in tags])
        current = dict(zip(tags, versions, strict=True))
    stored = with_soft_invalidations(io, stored, current)
    has_deadline = stored.fresh_until not in (0, UNSAVED)
    return replace(
        report,
        state=classify(io, stored, DEFAULT_READ, current, beta=0),
        size=length - stored.offset,
        negative=header.negative,
        fresh_for=(stored.fresh_until - io.server_ms()) / 1000 if has_deadline else None,
        load_time=header.cost_ms / 1000,
        revision=stored.revision,
        tags={tag: version == current[tag] for tag, version in tags.items()},
    )


async def invalidate(
    client: ClientContext,
    name: str,
    keys: Sequence[str],
    *,
    hard: bool = True,
    remember: float = DEFAULT_REMEMBER,
) -> dict[str, str]:
    """Invalidate keys and revoke their loads.

    Returns:
        For each key ``invalidated``, ``missing``, or ``unsaved`` if a write-behind value was kept.
    """
    names = {key: cache_key(key) for key in keys}
    io, ctx = client.port, await cache_context(client, name, remember)
    outcomes = {}
    for key, stored_name in names.items():
        stored = ctx.keys(stored_name)
        existed, unsaved, floor_ms = await io.all(
            [
                commands.read("EXISTS", stored.entry),
                commands.read("EXISTS", stored.journal),
                commands.read("PTTL", stored.meta),
            ]
        )
        # Invalidation resets the TTL of the revision floor. Keep a longer one from the application.
        options = replace(ctx.options, remember=max(ctx.options.remember, floor_ms / 1000))
        await io.run(write.invalidation(io, replace(ctx, options=options), stored, hard))
        outcomes[key] = "unsaved" if unsaved else "invalidated" if existed else "missing"
    return outcomes


# -- Find the key that an operator means, from pasted text or the argument of a cached function.

_MAX_SCANS: Final = 100
_KEYS_PER_SCAN: Final = 1000
_MAX_HEADERS: Final = 100
_MAX_TEXTS: Final = 20
_MAX_SHOWN: Final = 5
# The key after the cache's prefix, with or without shards. Hot-key copies contain "#".
_SEPARATOR: Final = re.compile(r"\\?[:/|,;= !]")
_ENTRY: Final = re.compile(r"(?:\d{3}\}:)?([^:#}]+)\}?:v")


@dataclass(frozen=True, slots=True)
class SimilarKeys:
    """The best ``matches`` of each text.

    The search is ``complete`` if it saw every key, and ``is_empty`` if the cache has no entry at all.
    ``has_entries`` is whether it met one. After an incomplete search, both can be false.
    """

    matches: dict[str, list[str]]
    complete: bool
    is_empty: bool = False
    has_entries: bool = False


async def find_similar(client: ClientContext, name: str, texts: Sequence[str]) -> SimilarKeys:
    """Search for the first few texts in one bounded scan. A failed scan is only incomplete."""
    if not texts:
        return SimilarKeys({}, complete=True)
    try:
        keys, complete = await _scan(client.port, cache_prefix(client.namespace, name))
    except FencepostError:
        return SimilarKeys({}, complete=False)
    matches = {text: _best_matches(keys, text) for text in texts[:_MAX_TEXTS]}
    return SimilarKeys(matches, complete, is_empty=complete and not keys, has_entries=bool(keys))


async def meant_name(client: ClientContext, name: str) -> str:
    """Remove the spaces around a pasted name, unless a cache with those spaces has entries."""
    if name == name.strip():
        return name
    prefix = cache_prefix(client.namespace, name)
    has_shards = await client.port.run(commands.get(cache_shards(prefix)))
    return name if has_shards or (await _scan(client.port, prefix))[0] else name.strip()


async def meant_key(client: ClientContext, name: str, key: str) -> str:
    """Remove the spaces and a hot key's prefix from a pasted key, unless that very key is in use."""
    plain = key.strip().removeprefix(f"cache:{escape(name)}:")
    if key == plain:
        return key
    return key if (await explain(client, name, key)).is_in_use else plain or key


async def _scan(io: Port, prefix: str) -> tuple[set[str], bool]:
    keys: set[str] = set()
    hashed: list[str] = []
    cursor = 0
    for _ in range(_MAX_SCANS):
        scan = commands.Scan(cursor, f"{escape_glob(prefix)}*:v", _KEYS_PER_SCAN)
        next_cursor, page = await io.run(scan)
        for stored in page:
            entry = _ENTRY.fullmatch(stored.decode(errors="replace"), len(prefix))
            if entry and "~" in entry[1]:
                hashed.append(entry.string)
            elif entry:
                keys.add(unquote(entry[1]))
        if not (cursor := int(next_cursor)):
            break
    keys |= await _long_keys(io, hashed[:_MAX_HEADERS])
    return keys, not cursor and len(hashed) <= _MAX_HEADERS


async def _long_keys(io: Port, entries: list[str]) -> set[str]:
    """Read the keys that only the headers of their entries contain in full."""
    calls = [commands.read("GETRANGE", entry, 0, MAX_VALUE_OFFSET) for entry in entries]
    keys = set()
    for head in await io.all(calls):
        with contextlib.suppress(Unreadable):
            keys.add(decode_metadata(head).header.key)
    return {key for key in keys if len(key) <= MAX_KEY_CHARS}


def _best_matches(keys: set[str], text: str) -> list[str]:
    """Rank whole words first, so that 142 and 420 do not crowd out 42."""
    # An argument's separators are escaped, but those of its template are not.
    forms = re.compile(_SEPARATOR.sub(_plain_or_escaped, re.escape(text)))
    word = re.compile(rf"(?<![^\W_])({forms.pattern})(?![^\W_])")
    found = filter(forms.search, set(map(entry_key, keys)))
    return heapq.nsmallest(_MAX_SHOWN, found, key=lambda key: (not word.search(key), len(key), key))


def _plain_or_escaped(match: re.Match[str]) -> str:
    return rf"(?:{match[0]}|%{ord(match[0][-1]):X}\.)"
