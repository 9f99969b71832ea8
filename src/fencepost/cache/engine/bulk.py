"""Reading many at once: one text for loops and threads, over the port and the flights of each."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from typing import Any, TypeVar

from fencepost._core.codec import BROKEN
from fencepost.cache.engine.base import DOWN, must_be_key
from fencepost.cache.engine.reads import Reads
from fencepost.cache.engine.singleflight import Crowded, Ended
from fencepost.cache.entry import Entry
from fencepost.cache.options import Consistency
from fencepost.cache.protocol import bulk as many
from fencepost.cache.protocol.context import DEFAULT_READ, Load, ReadOptions
from fencepost.cache.protocol.current_load import UnderWay
from fencepost.cache.protocol.freshness import FRESH, GONE, STALE
from fencepost.cache.protocol.lease import RefreshState
from fencepost.errors import ServerError, Unavailable

T = TypeVar("T")


class ManyReads(Reads[T]):
    """A cache, as far as it is read: one entry at a time, or many."""

    async def _get_many(
        self, wanted: Iterable[str], load_many: Load, ask: ReadOptions, consistency: Consistency
    ) -> dict[str, Any]:
        names = list(dict.fromkeys(wanted))
        seen: dict[str, Any] = {}
        for name in names:
            must_be_key(name)
            self._reads(name)
            if (copy := self._held(name, ask, consistency)) is not None:
                seen[name] = self._value(copy)
        if len(seen) == len(names):
            return seen
        away: list[str] = []
        if self._breaker.failing:
            now = self._io.now()
            left = [name for name in names if name not in seen]
            away = [name for name in left if not self._breaker.admits(name, now)]
        if not away:
            return await self._read_many(names, seen, load_many, ask)
        limited = self._limited(load_many, UnderWay(self._region.gate))
        values = seen | await self._many_without(away, limited, ask, None)
        if rest := [name for name in left if name not in set(away)]:
            values |= await self._read_many(rest, {}, load_many, ask)
        return _in_order(names, values)

    async def _read_many(
        self, names: Sequence[str], seen: dict[str, Any], load_many: Load, ask: ReadOptions
    ) -> dict[str, Any]:
        """What is not ``seen`` yet, from the server or the source."""
        io, region, under_way = self._io, self._region, UnderWay(self._region.gate)
        limited = self._limited(load_many, under_way)
        near = len(seen)
        found: dict[str, Entry[Any]] = {}
        lost: list[str] = []  # names whose server did not answer the first look
        try:
            left = [name for name in names if name not in seen] if seen else names
            asked = io.now()
            marks = {name: self._mark(name, ask) for name in left} if self._near else {}
            raws = (
                await self._glance(left, seen, marks, asked, lost) if ask is DEFAULT_READ else None
            )
            left = [name for name in left if name not in seen] if seen else names
            looks = await many.look_many(io, region, left, ask, raws) if left else {}
            for name in names if self._breaker.failing else ():
                self._note_answer(name)
            old: many.Seen = {}
            pending: many.Seen = {}
            for name, look in looks.items():
                if look.stored is None or look.state is GONE:
                    pending[name] = look
                    continue
                found[name] = look.stored.shown("stale" if look.state is STALE else "hit")
                if look.state is not FRESH:
                    old[name] = look
                elif ask is DEFAULT_READ:
                    self._learn(name, look.stored, marks.get(name), asked)
            self._hits += len(seen) - near + len(found) - len(old)
            self._told.counts["misses"] += len(pending)
            if old:
                await self._refresh_old(old, load_many, ask)
            if pending:
                await self._agree()
                for name in pending:
                    self._raise_recent_failure(name)

                def work(held: RefreshState) -> Any:
                    held.load = under_way
                    return self._refresh_many(pending, limited, ask, held)

                # A flight of its own: if its caller is cancelled, its leases are given back.
                found.update(await self._flights.share(f"many {io.token()}", work, None))
        except DOWN as error:
            if error is under_way.error or isinstance(error, Crowded | Ended):
                raise
            if lost:
                self._hits += len(seen) - near
            self._note_failure(error, *(lost or names))
            missing = [name for name in names if name not in found and name not in seen]
            rest = await self._many_without(missing, limited, ask, error)
            return _in_order(names, seen | many.values(found, names) | rest)
        if not seen:
            return many.values(found, names)
        return _in_order(names, seen | many.values(found, names))

    async def _glance(
        self,
        names: Sequence[str],
        seen: dict[str, Any],
        marks: dict[str, object | None],
        asked: float,
        lost: list[str],
    ) -> dict[str, bytes | None] | None:
        """Read many as ``get`` reads one: what is still the entry that this process knows goes into
        ``seen`` at once; all that was read is returned, None if it has to be read with more care. Raises the
        first error when all others are ``seen``; ``lost`` are those that have one."""
        known = [self._known.get(name) or self._know(name) for name in names]
        raws: list[Any] = await self._io.all([one.call for one in known], return_exceptions=True)
        now_ms, first = self._io.server_ms(), None
        for name, one, raw in zip(names, known, raws, strict=True):
            if isinstance(raw, Exception):
                if isinstance(raw, ServerError) and raw.code == "WRONGTYPE":
                    return None
                first = first or raw
                lost.append(name)
                continue
            head, end, until_ms = known_head = one.seen
            if raw is not None and raw.startswith(head) and now_ms < until_ms:
                with contextlib.suppress(*BROKEN):
                    value = seen[name] = self._decode(raw[end:])
                    if (mark := marks.get(name)) is not None:
                        self._hold(name, mark, asked, known_head, raw, value)
        if first is not None:
            raise first
        return dict(zip(names, raws, strict=True))

    async def _many_without(
        self, names: Sequence[str], load_many: Load, ask: ReadOptions, error: Exception | None
    ) -> dict[str, Any]:
        if self.options.on_down == "raise":
            raise error or Unavailable("the server does not answer; it is probed now and then")
        entries = await many.load_many_only(
            self._io, self._region, names, load_many, ask, "unreachable"
        )
        return many.values(entries, names)

    async def _refresh_old(self, old: many.Seen, load_many: Load, ask: ReadOptions) -> None:
        old = {name: look for name, look in old.items() if not self._failed_lately(name)}
        if not old:
            return
        quiet, under_way = (
            ReadOptions(ask.tags, ask.ttl, background=True),
            UnderWay(self._region.gate),
        )
        limited = self._limited(load_many, under_way)

        def work(held: RefreshState) -> Any:
            held.load = under_way
            return self._refresh_many(old, limited, quiet, held)

        place, cut = f"many {self._io.token()}", self._flights.cut
        self._flights.start(place, work)
        if cut:  # or this one would be, too
            with contextlib.suppress(Exception):  # told as an event
                await self._flights.share(place, None, self.options.wait)

    async def _refresh_many(
        self, pending: many.Seen, load_many: Load, ask: ReadOptions, held: RefreshState
    ) -> dict[str, Entry[Any]]:
        try:
            done = await many.refresh_many(self._io, self._region, pending, load_many, ask, held)
        except Exception as error:
            failed = held.load is not None and error is held.load.error
            if ask.background:
                self._log_failure(next(iter(pending)), error)
            for name in pending:
                self._remember_failure(name, error if failed else None)
            raise
        finally:
            held.leave()
        for name, entry in done.items():
            self._note_end(name, entry)
        return done


def _in_order(names: Sequence[str], values: dict[str, Any]) -> dict[str, Any]:
    return {name: values[name] for name in names if name in values}
