"""Routes the reads of hot keys to copies or replicas."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Final

from fencepost._core import commands
from fencepost._core.aio import clock
from fencepost._core.keys import cache_copies
from fencepost._core.port import Port
from fencepost.cache.hot.copies import CopyReader, write_copies
from fencepost.cache.hot.near import Rates, mostly_read
from fencepost.cache.hot.replicas import ReplicaReader, Replicas, check_replicas
from fencepost.cache.options import HotOptions
from fencepost.cache.protocol.lookup import CachedHeader
from fencepost.errors import FencepostError

_CLOCK_MARGIN: Final = 0.1  # Seconds of error allowed in the estimate of the server's clock.


class HotRouter:
    """Replaces the cached header of each hot key with a reader of copies or replicas.

    Args:
        options: Selects copies or replicas.
        prefix: Common prefix of the cache's Redis keys.
        headers: The cache's headers by key, which this class modifies.
        redis_key: Maps a cache key to the Redis key of its entry.
        replica: Returns the I/O port of a replica.
        now: Monotonic clock.
    """

    def __init__(
        self,
        options: HotOptions,
        prefix: str,
        headers: dict[str, CachedHeader],
        redis_key: Callable[[str], str],
        replica: Callable[[str, int], Port],
        now: Callable[[], float] = clock,
    ) -> None:
        self._options, self._prefix = options, prefix
        self._headers, self._redis_key, self._now = headers, redis_key, now
        self._not_before: dict[str, float] = {}  # When each hot key may be routed again.
        self._replicas: Replicas | None = None
        self.strategy = "copied"
        if options.replica_lag is not None:
            self._replicas = Replicas(options.replica_lag, replica, now)
            self.strategy = "replica"
        self.hot: frozenset[str] = frozenset()

    def set_hot(self, rates: Rates) -> dict[str, str]:
        """Replace the hot keys. Returns the strategy of each added key, and "" for removed keys."""
        hot = mostly_read(rates, self._options.read_share)
        before, self.hot = self.hot, hot
        for key in before - hot:
            del self._not_before[key]
            self._headers.pop(key, None)
        for key in hot - before:
            self._suspend(key)
        now = self._now()
        for key in hot:
            header = self._headers.get(key)
            if self._not_before[key] <= now and (header is None or header.direct):
                reader = self._make_reader(key)
                if header is not None:
                    reader.snapshot, reader.large = header.snapshot, header.large
                self._headers[key] = reader
                # Check again: another thread may have changed the key just before the assignment.
                if self._not_before[key] > now:
                    self._headers.pop(key, None)
        return {key: self.strategy if key in hot else "" for key in sorted(hot ^ before)}

    def _make_reader(self, key: str) -> CachedHeader:
        entry = self._redis_key(key)
        if self._replicas is not None:
            return ReplicaReader(entry, self._replicas)
        return CopyReader(commands.get(entry), tuple(map(commands.get, self.copy_keys(key))))

    def copy_keys(self, key: str) -> tuple[str, ...]:
        """Return the Redis keys of an entry's copies."""
        return cache_copies(self._prefix, key, self._options.copies)

    async def write_copies(self, io: Port, key: str) -> None:
        """Update the copies of a key. A failure is retried in the next hot-key interval."""
        with contextlib.suppress(FencepostError):
            now_ms, ttl_ms = int(io.server_ms()), int(self._options.copies_ttl * 1000)
            await write_copies(io, self._redis_key(key), self.copy_keys(key), now_ms, ttl_ms)

    async def check_replicas(self, io: Port) -> None:
        """Write heartbeats and find replicas. A failure is retried in the next hot-key interval."""
        headers = map(self._headers.get, self.hot)
        readers = [header for header in headers if isinstance(header, ReplicaReader)]
        if readers and self._replicas is not None:
            with contextlib.suppress(FencepostError):
                await check_replicas(io, readers, self._replicas)

    def changed(self, key: str) -> None:
        """Read a key directly until its copies or replicas include a change by this process."""
        if key in self._not_before:
            self._suspend(key)
            self._headers.pop(key, None)

    def _suspend(self, key: str) -> None:
        delay = self._options.copies_ttl + _CLOCK_MARGIN if self._options.copies else 0
        self._not_before[key] = self._now() + delay

    def stats(self) -> dict[str, int]:
        """Return the number of reads that replicas served."""
        return {"replica_reads": 0 if self._replicas is None else self._replicas.reads}
