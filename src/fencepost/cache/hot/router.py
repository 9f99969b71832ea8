"""How hot keys are read that are not held in the process: from copies, or from replicas."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any, Final

from fencepost._core import commands
from fencepost._core.aio import clock
from fencepost._core.keys import cache_copies
from fencepost._core.port import Port
from fencepost.cache.entry import CachedHeader
from fencepost.cache.hot.copies import Copied, lay
from fencepost.cache.hot.near import HotOptions, mostly_read
from fencepost.cache.hot.replicas import Followed, Replicas, follow
from fencepost.errors import FencepostError

_MARGIN: Final = 0.1  # seconds: the server's clock is known by an estimate


class HotReads:
    """The hot keys of a cache, and how this process reads them.

    Args:
        options: See ``HotOptions``.
        prefix: What the cache's keys begin with.
        known: What the process knows of entries: how it reads them stands there.
        entry: A key's entry on the server.
        replica: The way to a replica.
        now: A clock that never goes back.
    """

    def __init__(
        self,
        options: HotOptions,
        prefix: str,
        known: dict[str, CachedHeader[Any]],
        entry: Callable[[str], str],
        replica: Callable[[str, int], Port],
        now: Callable[[], float] = clock,
    ) -> None:
        self._options, self._prefix = options, prefix
        self._known, self._entry, self._now = known, entry, now
        self._not_before: dict[str, float] = {}  # of each hot key: when its copies may be read
        self._replicas: Replicas | None = None
        self.how = "copied"
        if options.replica_lag is not None:
            self._replicas = Replicas(options.replica_lag, replica, now)
            self.how = "replica"
        self.hot: frozenset[str] = frozenset()

    def heat(self, calls: dict[str, tuple[int, int]]) -> dict[str, str]:
        """These are hot now, with their reads and writes a second. Of those that came, how they are read; of
        those that went, ''."""
        hot = mostly_read(calls, self._options.read_share)
        before, self.hot = self.hot, hot
        for key in before - hot:
            del self._not_before[key]
            self._known.pop(key, None)
        for key in hot - before:
            self._wait(key)
        now = self._now()
        for key in hot:
            known = self._known.get(key)
            if self._not_before[key] <= now and (known is None or known.plain):
                made = self._make(key)
                if known is not None:
                    made.seen, made.big = known.seen, known.big
                self._known[key] = made
                # After that: a thread that changes the key now takes it away by itself.
                if self._not_before[key] > now:
                    self._known.pop(key, None)
        return {key: self.how if key in hot else "" for key in sorted(hot ^ before)}

    def _make(self, key: str) -> CachedHeader[Any]:
        entry = self._entry(key)
        if self._replicas is not None:
            return Followed(entry, self._replicas)
        return Copied(commands.get(entry), tuple(commands.get(name) for name in self.names(key)))

    def names(self, key: str) -> tuple[str, ...]:
        """Of a key's copies."""
        return cache_copies(self._prefix, key, self._options.copies)

    async def lay(self, io: Port, key: str) -> None:
        """Lay the copies of a key, if that is due; who can't be reached is asked again with the next merge."""
        with contextlib.suppress(FencepostError):
            now_ms, ttl_ms = int(io.server_ms()), int(self._options.copies_ttl * 1000)
            await lay(io, self._entry(key), self.names(key), now_ms, ttl_ms)

    async def follow(self, io: Port) -> None:
        """Find out which replicas follow closely; who can't be reached is asked again with the next merge."""
        known = [one for key in self.hot if isinstance(one := self._known.get(key), Followed)]
        if known and self._replicas is not None:
            with contextlib.suppress(FencepostError):
                await follow(io, known, self._replicas)

    def changed(self, key: str) -> None:
        """This process changes a key: copies from before may live for ``copies_ttl`` seconds yet, and replicas
        may not have it."""
        if key in self._not_before:
            self._wait(key)
            self._known.pop(key, None)

    def _wait(self, key: str) -> None:
        copies = self._options.copies
        self._not_before[key] = self._now() + (self._options.copies_ttl + _MARGIN if copies else 0)

    def stats(self) -> dict[str, int]:
        """How many reads replicas answered."""
        return {"replica_reads": 0 if self._replicas is None else self._replicas.answers}
