"""The cache protocols without a client, as actors for scripted and explored interleavings."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

from msgspec.structs import replace

from fencepost._core import commands
from fencepost._core.keys import CacheKeys, cache_prefix
from fencepost._core.port import Port
from fencepost._serialization.codec import Codec
from fencepost.cache import Loaded
from fencepost.cache.arguments import DEFAULT_READ, ReadOptions
from fencepost.cache.format import Header, StoredEntry, decode, encode, revision_text
from fencepost.cache.options import CacheOptions
from fencepost.cache.protocol import write
from fencepost.cache.protocol.context import CacheContext, Loader
from fencepost.cache.protocol.lease import RefreshState
from fencepost.cache.protocol.lookup import GONE, NOT_FOUND, STALE, Lookup, Result, lookup
from fencepost.cache.protocol.refresh import refresh_keys
from fencepost.cache.scripts import SCRIPTS, Published, Scripts
from fencepost.testing import Cell, SimPort, View

Actor = Callable[[SimPort], Coroutine[Any, Any, Any]]
KEY = "k"
FAR_MS = 9_999_999_999_999


def make_context(
    namespace: str = "t", name: str = "c", *, scripts: Scripts = SCRIPTS, **options: Any
) -> CacheContext:
    """Return a context without renewal, a load limit or, by default, early refresh."""
    settings = CacheOptions(**{"beta": 0.0, **options})
    prefix = cache_prefix(namespace, name)
    return CacheContext(name, prefix, settings, Codec(), scripts=scripts)


def packed(
    value: Any,
    *,
    key: str = KEY,
    token: str = "old",
    revision: int | None = None,
    fresh_until: int = FAR_MS,
    cost_ms: int = 0,
    stale_ms: int = 0,
    stamps: dict[str, str] | None = None,
) -> bytes:
    """Encode an entry."""
    letter, payload = Codec[Any]().encode(value)
    header = Header(key, 0, cost_ms, stale_ms, value is None, letter, stamps or {})
    return encode(token.ljust(22, "_"), revision_text(revision), fresh_until, header, payload)


def unpacked(raw: bytes | str | None, key: str = KEY) -> StoredEntry[Any] | None:
    """Decode an entry."""
    if isinstance(raw, str):
        raw = raw.encode(errors="surrogateescape")
    return None if raw is None else decode(raw, key, Codec())


async def refresh_key(
    io: Port,
    ctx: CacheContext,
    key: str,
    load: Loader,
    read: ReadOptions,
    found: Lookup = NOT_FOUND,
    state: RefreshState | None = None,
) -> Result | None:
    """Refresh one key. Returns None only if ``read.optional`` allowed the refresh to be skipped."""
    return (await refresh_keys(io, ctx, {key: found}, load, read, state or RefreshState())).get(key)


async def read_through(
    io: Port,
    ctx: CacheContext,
    load: Callable[..., Any],
    read: ReadOptions = DEFAULT_READ,
    key: str = KEY,
) -> Result:
    """Read like the public API, but without single-flight."""
    found = await lookup(io, ctx, key, read)
    if found.stored is not None and found.state not in (GONE, STALE):
        return found.result()
    entry = await refresh_key(io, ctx, key, load, read, found)
    assert entry is not None
    return entry


@dataclasses.dataclass
class JumpingClock:
    """A clock that stands still for a number of readings and then jumps past every deadline."""

    readings: int

    def __call__(self) -> float:
        self.readings = max(self.readings - 1, 0)
        return 0.0 if self.readings else 1e6


class Observed(NamedTuple):
    """The oldest value that a new read may return, and the number of loads."""

    floor: int = 1
    loads: int = 0
    short: bool = False  # A write intent has shortened the entry's TTL.


class Source(NamedTuple):
    """The value in the source and in its lagging replica."""

    value: int = 1
    lagging: int = 1


class CacheWorld:
    """One cache key, its source, and the actors that use them."""

    def __init__(self, ctx: CacheContext | None = None, **options: Any) -> None:
        self.ctx = ctx or make_context(**options)
        self.keys: CacheKeys = self.ctx.keys(KEY)
        self.source = Cell(Source())
        self.truth = Cell(Observed())

    @property
    def cells(self) -> tuple[Any, ...]:
        return (self.source, self.truth)

    # -- actors

    def reads(
        self,
        times: int = 1,
        *,
        read: ReadOptions = DEFAULT_READ,
        lagging: bool = False,
        revisions: bool = False,
        clock_readings: int = 0,
    ) -> Actor:
        """Read, and assert that the value is no older than was acknowledged before the read."""
        source, truth = self.source, self.truth

        def begin() -> int:
            return truth.state.floor

        def load() -> Any:
            truth.state = truth.state._replace(loads=truth.state.loads + 1)
            value = source.state.lagging if lagging else source.state.value
            return _loaded(value, revisions)

        async def work(io: SimPort) -> tuple[Any, ...]:
            if clock_readings:
                io.clock = JumpingClock(clock_readings)
            seen = []
            for _ in range(times):
                floor = await io.call(begin)
                entry = await read_through(io, self.ctx, load, read)
                assert entry.value >= floor, f"read {entry.value}, {floor} was known before"
                seen.append((entry.value, entry.status, entry.published))
            return tuple(seen)

        return work

    def refreshes(self, seen: bytes, *, read: ReadOptions = DEFAULT_READ) -> Actor:
        """A background refresh of an entry that was found early or stale."""
        source, truth = self.source, self.truth

        def load() -> int:
            truth.state = truth.state._replace(loads=truth.state.loads + 1)
            return source.state.value

        background = replace(read, optional=True, background=True)

        async def work(io: SimPort) -> Any:
            old = Lookup("early", unpacked(seen))
            entry = await refresh_key(io, self.ctx, KEY, load, background, old)
            return None if entry is None else (entry.value, entry.published)

        return work

    def changes(self, value: int = 2, *, revision: bool = False, replicated: bool = False) -> Actor:
        """Save a value and then invalidate the key."""
        source = self.source

        def save() -> None:
            lagging = value if replicated else source.state.lagging
            source.state = Source(value, lagging)

        async def work(io: SimPort) -> None:
            await io.call(save)
            number = value if revision else None
            await write.invalidate(io, self.ctx, {KEY: number})
            await io.call(self.known(value))

        return work

    def renews(self, token: str, times: int = 1) -> Actor:
        """Renew a lease that may be lost. The first token of actor ``a`` is ``a.1``."""

        async def work(io: SimPort) -> tuple[Any, ...]:
            keys, replies = self.keys, []
            for _ in range(times):
                call = self.ctx.scripts.renew(
                    (keys.entry, keys.lease, keys.meta), (token.ljust(22, "_"), 5_000, "")
                )
                replies.append(type(await io.run(call)).__name__)
            return tuple(replies)

        return work

    def sets(self, value: int = 2) -> Actor:
        """Save a value and then store it with ``set``."""
        source = self.source

        def save() -> None:
            source.state = source.state._replace(value=value)

        async def work(io: SimPort) -> None:
            await io.call(save)
            await write.set_value(io, self.ctx, KEY, value, DEFAULT_READ)
            await io.call(self.known(value))

        return work

    def known(self, value: int) -> Callable[[], None]:
        """Return a step that records a value as acknowledged."""
        truth = self.truth

        def known() -> None:
            truth.state = truth.state._replace(floor=max(truth.state.floor, value))

        return known

    def writes_through(self) -> Actor:
        """Increment the source with write-through."""
        source = self.source

        def save(value: Any) -> Any:
            up = source.state.value + 1
            source.state = Source(up, source.state.lagging)
            return _loaded(up, False, always=True)

        async def work(io: SimPort) -> tuple[bool, str]:
            written = await write.write_through(io, self.ctx, KEY, None, save, DEFAULT_READ)
            return (written.published, written.reason)

        return work

    def writes_around(self) -> Actor:
        """Increment the source with write-around."""
        source = self.source

        def save() -> None:
            source.state = Source(source.state.value + 1, source.state.lagging)

        async def work(io: SimPort) -> str:
            return (await write.write_around(io, self.ctx, KEY, save)).reason

        return work

    def dies_after_save(self) -> Actor:
        """Register a write intent, save and crash. The intent then expires."""
        source = self.source

        def save() -> None:
            source.state = Source(source.state.value + 1, source.state.lagging)

        async def work(io: SimPort) -> None:
            await write._SourceWrite(io, self.ctx, KEY, write._REFUSE, write.WriteState()).save(
                save
            )
            await io.run(commands.delete(self.keys.intents))

        return work

    # -- checks

    def shortened(self, actor: str, call: Any, reply: Any) -> None:
        """Record that the current entry expires with a write intent."""
        self.truth.state = self.truth.state._replace(short=True)

    def lengthened(self, actor: str, call: Any, reply: Any) -> None:
        """Record that an entry was stored with its full TTL."""
        if isinstance(reply, Published):
            self.truth.state = self.truth.state._replace(short=False)

    def stored(self, view: View) -> StoredEntry[Any] | None:
        """Return the stored entry."""
        return unpacked(view.value(self.keys.entry))

    def not_stale(self, view: View) -> str | None:
        """Check that the final entry matches the source, unless it expires with a write intent."""
        stored = self.stored(view)
        if stored is None or self.truth.state.short:
            return None
        versions = stored.header.tag_versions
        if any(view.value(self.ctx.tag_key(tag)) != version for tag, version in versions.items()):
            return None  # a miss for every reader
        if stored.value != self.source.state.value:
            return f"the cache holds {stored.value}, the source {self.source.state.value}"
        return None


def _loaded(value: int, revisions: bool, *, always: bool = False) -> Any:
    return Loaded(value, revision=value if revisions else None) if revisions or always else value
