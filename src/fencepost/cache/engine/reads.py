"""Reading through: one text for loops and threads, over the port and the flights of each."""

from __future__ import annotations

import contextlib
from functools import partial
from typing import Any, TypeVar

from fencepost._core import commands
from fencepost.cache.engine.base import DOWN, CacheBase, must_be_key
from fencepost.cache.engine.singleflight import LATE, Crowded
from fencepost.cache.entry import TOKEN_CHARS, Entry, Head, Stored, shown
from fencepost.cache.near import Copy
from fencepost.cache.options import Consistency, near_will_do
from fencepost.cache.protocol import publish as loading
from fencepost.cache.protocol import refresh as protocol
from fencepost.cache.protocol.context import DEFAULT_READ, Load, ReadOptions
from fencepost.cache.protocol.current_load import UnderWay, gate_of
from fencepost.cache.protocol.freshness import EARLY, FRESH, GONE, STALE
from fencepost.cache.protocol.lease import RefreshState
from fencepost.cache.protocol.refresh import NOTHING, Look
from fencepost.errors import (
    RefreshRejected,
    Unavailable,
    WaitTimeout,
)

T = TypeVar("T")


class Reads(CacheBase[T]):
    """A cache, as far as it is read."""

    # -- what is held near

    def _value(self, copy: Copy) -> T:
        value: T = self._decode(copy.value) if self._copied else copy.value
        return value

    def _held(self, key: str, ask: ReadOptions, consistency: Consistency) -> Copy | None:
        if not near_will_do(consistency) or self._near is None or ask.tags:
            return None
        copy: Copy | None = self._near.get(key)
        return copy

    def _mark(self, key: str, ask: ReadOptions = DEFAULT_READ) -> object | None:
        """Before the server is asked: what it says may be held while this stands."""
        must_be_key(key)
        return None if self._near is None or ask.tags else self._near.mark(key)

    def _hold(
        self, key: str, mark: object, asked: float, seen: Head, raw: bytes, value: T | None
    ) -> None:
        """Hold what the server gave."""
        if self._near is not None:
            head, end, until_ms = seen
            copy = Copy(raw[end:] if self._copied else value, head, asked)
            fresh = (until_ms - self._io.server_ms()) / 1000
            self._near.keep(key, mark, copy, asked, fresh)

    def _learn(self, key: str, stored: Stored[T], mark: object | None, asked: float) -> None:
        """Remember a fresh entry for the short way, and hold it near if it was asked for with a mark."""
        known = self._known.get(key)
        if known is None and mark is None:
            return
        seen = (known or self._know(key)).learn(stored, self._region.codec, self._early)
        if mark is not None and seen is not None:
            self._hold(key, mark, asked, seen, stored.raw, stored.value)

    # -- one entry

    async def _get_entry(
        self, key: str, load: Load, ask: ReadOptions, consistency: Consistency
    ) -> Entry[T]:
        self._reads(key)
        copy = self._held(key, ask, consistency)
        if copy is not None:
            return shown(copy.head, self._value(copy), copy.as_of)
        return await self._entry(key, load, ask, self._mark(key, ask))

    async def _entry(
        self,
        key: str,
        load: Load,
        ask: ReadOptions,
        mark: object | None = None,
        raw: bytes | None = None,
        down: Exception | None = None,
        asked: float | None = None,
        missed: bool = False,
    ) -> Entry[T]:
        """Read through. ``mark`` is from before the server was asked, ``raw`` what was read already
        (``missed``: that there is nothing), ``down`` why it can't be asked, ``asked`` when the call began."""
        must_be_key(key)
        io, options = self._io, self.options
        asked = io.now() if asked is None else asked
        until = asked + options.wait
        for _ in range(options.rounds):
            found = NOTHING
            if down is None and not missed:
                found, down = await self._look(key, ask, raw, asked)
            if found.state is FRESH and found.stored is not None:
                self._hits += 1
                self._learn(key, found.stored, mark, asked)
                return found.stored.shown("hit", io.now())
            if found.state in (EARLY, STALE) and found.stored is not None:
                return await self._serve(key, load, ask, found, found.stored, asked)
            raw, missed, mark = None, False, None
            self._told.counts["misses"] += 1
            self._raise_recent_failure(key)
            place = self._flight(key, ask) if options.coalesce != "none" else f"{key} {io.token()}"
            work, down = partial(self._refresh, key, load, ask, found, down, until), None
            try:
                entry = await self._flights.share(place, work, max(until - io.now(), 0.0))
            except (RefreshRejected, WaitTimeout) as error:
                if error.as_of >= asked:
                    raise
                continue
            if entry is LATE:
                return await self._late(key, load, ask, asked)
            if entry is not None and entry.as_of >= asked and self._takes(ask, entry):
                return _checked(entry)
            # It was read, or refused, before this call began: somebody else's answer.
        place = f"{key} {io.token()}"
        work = partial(self._refresh, key, load, ask, NOTHING, None, until)
        entry = await self._flights.share(place, work, None)
        return _checked(entry)

    def _flight(self, key: str, ask: ReadOptions, how: str = "") -> str:
        """The name of a flight that callers share. Who reads within a load shares none with others, which may
        wait for the place that it has."""
        inside = " inside" if gate_of(self._region, ask) is None else ""
        return f"{key} {self._apart}{inside}{how}" if inside or how else key

    async def _look(
        self, key: str, ask: ReadOptions, raw: bytes | None = None, asked: float = 0.0
    ) -> tuple[Look, Exception | None]:
        """Read an entry, or judge what was ``raw`` already when it was ``asked`` for."""
        io = self._io
        if not self._breaker.admits(key, io.now()):
            return NOTHING, Unavailable(
                "the server did not answer several times; it is probed now and then"
            )
        try:
            if raw is not None:
                found = await protocol.judged(io, self._region, key, ask, raw, {}, asked)
            else:
                found = await protocol.look(io, self._region, key, ask)
        except DOWN as error:
            self._note_failure(error, key)
            return NOTHING, error
        self._note_answer(key)
        return found, None

    async def _serve(
        self, key: str, load: Load, ask: ReadOptions, found: Look, stored: Stored[T], asked: float
    ) -> Entry[T]:
        """An entry that may be served at once, and is refreshed: it is early or stale."""
        io, options, state = self._io, self.options, found.state
        patience = options.wait if self._flights.cut else options.soft_limit
        if not self._failed_lately(key):
            quiet = ReadOptions(ask.tags, ask.ttl, None, ask.conditional, background=True)
            self._flights.start(key, partial(self._refresh, key, load, quiet, found, None, 0.0))
        if state is EARLY:
            self._hits += 1
            self._told.counts["early"] += 1
            return stored.shown("hit", io.now())
        if patience:
            entry = await self._soon(key, ask, asked, patience)
            if entry is not None:
                return entry
        self._told.counts["stale"] += 1
        return stored.shown("stale", io.now())

    async def _soon(
        self, key: str, ask: ReadOptions, asked: float, patience: float
    ) -> Entry[T] | None:
        """What the refresh that was just begun brings within so many seconds. If that is left to another
        process, nobody waits for it: a stale value is at hand."""
        try:
            entry: Entry[T] | None = await self._flights.share(key, None, patience)
        except Exception:
            return None  # told as an event; the stale value is at hand
        if entry is LATE or entry is None:
            return None
        if entry.as_of >= asked:
            return entry
        found, _ = await self._look(key, ask)  # it was read before this call began
        if found.state not in (FRESH, EARLY) or found.stored is None:
            return None
        return found.stored.shown("waited", self._io.now())

    async def _refresh(
        self,
        key: str,
        load: Load,
        ask: ReadOptions,
        found: Look,
        down: Exception | None,
        until: float,
        held: RefreshState,
    ) -> Entry[T] | None:
        """Refresh, or load without the server where it can't be reached; ``until`` is that of ``RefreshState``."""
        under_way = held.load = UnderWay(self._region.gate)
        held.until = until
        limited = self._limited(load, under_way)
        try:
            if down is None:
                try:
                    await self._agree()
                    entry = await protocol.refresh(
                        self._io, self._region, key, limited, ask, found, held
                    )
                except DOWN as error:
                    if error is under_way.error or isinstance(error, Crowded):
                        raise
                    self._note_failure(error, key)
                    if ask.background:
                        return None
                    down = error
                else:
                    if entry is not None and entry.reason == "unreachable":
                        self._note_failure(
                            Unavailable("the server did not answer a publication"), key
                        )
                    self._note_end(key, entry)
                    return entry
                finally:
                    held.leave()
            if self.options.on_down == "raise":
                raise down
            return await loading.load_only(
                self._io, self._region, key, limited, ask, found.stored, "unreachable"
            )
        except Exception as error:
            if ask.background:
                self._log_failure(key, error)
            self._remember_failure(key, error if error is under_way.error else None)
            raise

    async def _late(self, key: str, load: Load, ask: ReadOptions, asked: float) -> Entry[T]:
        """A flight of this process took longer than its caller waits."""
        self._told.counts["wait_timeouts"] += 1
        if self.options.on_timeout != "load":
            raise WaitTimeout(
                f"{key!r} was being loaded by this process for {self.options.wait:g} s; "
                "raise wait, or choose on_timeout='load'"
            )

        async def work(held: RefreshState) -> Entry[Any]:
            held.load = UnderWay(self._region.gate)
            limited, owner = self._limited(load, held.load), ""
            if not self._is_down():
                with contextlib.suppress(*DOWN):
                    lease = self._region.keys(key).lease
                    holder = await self._io.run(commands.get_text(lease))
                    owner = holder or ""
            return await loading.load_only(
                *(self._io, self._region, key, limited, ask, None, "unpublished"),
                owner[:TOKEN_CHARS],
            )

        # Those who give up share a load, too: together they would overrun the source.
        place, limit = self._flight(key, ask, " late"), self.options.load_limit
        for _ in range(2):  # the first one may have begun before this call
            entry = await self._flights.share(place, work, limit)
            if entry is not LATE and entry.as_of >= asked:
                return _checked(entry)
        raise WaitTimeout(
            f"{key!r} took others of this process longer than load_limit, {limit:g} s"
        )

    async def _force(self, key: str, load: Load, ask: ReadOptions) -> Entry[T]:
        """Load now, whatever is there; somebody's load that began after this call will do."""
        must_be_key(key)
        self._reads(key)
        io = self._io
        found, down = await self._look(key, ask)
        newer = ReadOptions(
            ask.tags, ask.ttl, ask.stale, ask.conditional, newer_than=io.server_ms()
        )
        self._flights.detach(key)
        entry = await self._flights.share(
            f"{key} {io.token()}", partial(self._refresh, key, load, newer, found, down, 0.0), None
        )
        return _checked(entry)

    async def _peek(self, key: str, ask: ReadOptions, consistency: Consistency) -> Entry[T] | None:
        self._reads(key)
        copy = self._held(key, ask, consistency)
        if copy is not None:
            return shown(copy.head, self._value(copy), copy.as_of)
        mark, asked = self._mark(key, ask), self._io.now()
        found = await protocol.look(self._io, self._region, key, ask)
        if found.stored is None or found.state is GONE:
            await self._agree()
            return None
        if found.state is FRESH:
            self._learn(key, found.stored, mark, asked)
        return found.stored.shown("stale" if found.state is STALE else "hit", self._io.now())

    def _takes(self, ask: ReadOptions, entry: Entry[Any]) -> bool:
        """Whether a stale answer of a shared flight is fresh enough for this caller."""
        if entry.status != "stale" or ask.stale is None:
            return True
        return self._io.server_ms() / 1000 - entry.fresh_until < ask.stale


def _checked(entry: Any) -> Entry[Any]:
    if entry is None:
        raise Unavailable("the load ended without an answer")
    known: Entry[Any] = entry
    return known
