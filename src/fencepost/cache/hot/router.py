"""Routes the reads of hot keys to copies or replicas. Tagged entries always come from the primary.

Copies follow these rules:

1. A copy expires at most ``copies_ttl`` after its entry was read. The absolute expiry is chosen before
   that read, so delayed, repeated or reordered writes of a copy are harmless.
2. After changing a key, a process reads the entry itself until all older copies have expired. It does
   the same when a key becomes hot, since it may have just changed the key.
3. A copy is used only if it is fresh and matches the header that this process last read from the
   entry. Otherwise the entry is read.

Other processes can return the previous value for up to ``copies_ttl``, plus the clock difference
between nodes.

Reads from replicas follow these rules:

1. Each process periodically writes a heartbeat next to the entry, containing its own clock from before
   the write. One ``MGET`` reads both from the replica. Replicas apply writes in order, so the entry is
   at least as recent as the heartbeat. No clocks of different machines are compared.
2. If the heartbeat is missing or older than ``lag``, the primary is read instead.
3. After changing a key, a process accepts only heartbeats that it wrote after the change.
4. A replica's entry is used only if it is fresh and matches the header last read from the primary.

Other processes can return the previous value for up to ``lag`` seconds.
"""

import contextlib
import math
import random
from collections.abc import Callable, Sequence
from typing import Any, Final

from fencepost._core import commands
from fencepost._core.aio import clock, token
from fencepost._core.keys import cache_copies, cache_heartbeat
from fencepost._core.port import Port
from fencepost._core.script import Call
from fencepost.cache.format import FINGERPRINT_BYTES
from fencepost.cache.options import HotOptions
from fencepost.cache.protocol.lookup import NO_SNAPSHOT, CachedHeader, Fetch
from fencepost.errors import FencepostError

_CLOCK_MARGIN: Final = 0.1  # Seconds of error allowed in the estimate of the server's clock.
_REWRITE_BELOW: Final = 0.75  # Copies are rewritten when less than this share of their TTL is left.
HostPort = tuple[str, int]
_PING: Final = commands.read("PING")


class Replicas:
    """The state that all replica readers of one cache share.

    Args:
        lag: Maximum lag in seconds.
        port: Returns the I/O port of a replica, given its host and TCP port.
        now: Monotonic clock.
    """

    def __init__(
        self, lag: float, port: Callable[[str, int], Port], now: Callable[[], float]
    ) -> None:
        self.lag, self.port, self.now = lag, port, now
        self.process_id = token()
        self.reads = 0


class ReplicaReader(CachedHeader):
    """Reads the Redis key ``entry`` from a random replica, and falls back to the primary."""

    __slots__ = ("_heartbeat_key", "_mget", "_replicas", "addresses", "first_heartbeat", "role")
    direct = False

    def __init__(self, entry: str, replicas: Replicas) -> None:
        super().__init__(commands.get(entry))
        self._replicas = replicas
        self._heartbeat_key = cache_heartbeat(entry, replicas.process_id)
        self._mget: Call[Any] = Call(
            "get", ("MGET", self._heartbeat_key, entry), commands.unchanged, (entry,), resend=True
        )
        self.role = Call("role", ("ROLE",), _parse_role, (entry,), resend=True)
        self.first_heartbeat = math.inf
        self.addresses: tuple[HostPort, ...] = ()  # Replaced as a whole; other threads read it.

    async def read(self, fetch: Fetch, server_ms: Callable[[], float]) -> bytes | None:
        raw = await self._read_replica()
        if not self.matches(raw, server_ms()):
            return await super().read(fetch, server_ms)
        self._replicas.reads += 1
        return raw

    async def _read_replica(self) -> bytes | None:
        replicas, addresses = self._replicas, self.addresses
        if not addresses or self.snapshot is NO_SNAPSHOT or self.snapshot.tag_versions:
            return None
        address = random.choice(addresses)
        heartbeat, raw = None, None
        with contextlib.suppress(FencepostError):
            port = replicas.port(*address)
            # run() batches the reads of several threads, which a large reply would delay.
            heartbeat, raw = (
                (await port.all([self._mget]))[0] if self.large else await port.run(self._mget)
            )
        # Read the clock after the reply, which may have been delayed.
        oldest = max(self.first_heartbeat, replicas.now() - replicas.lag)
        if heartbeat is None or float(heartbeat) < oldest:
            self.addresses = tuple(other for other in addresses if other != address)
            return None
        return raw

    def heartbeat(self, now: float) -> Call[Any]:
        """Build the heartbeat write. It is safe to repeat or delay."""
        ttl_ms = int(2 * self._replicas.lag * 1000)
        return commands.read("SET", self._heartbeat_key, repr(now), "PX", ttl_ms)


async def check_replicas(io: Port, readers: Sequence[ReplicaReader], replicas: Replicas) -> None:
    """Write the readers' heartbeats and update their lists of responsive replicas."""
    now = replicas.now()  # Taken before sending, so that a heartbeat never overstates freshness.
    for reader in readers:
        reader.first_heartbeat = min(reader.first_heartbeat, now)
    await io.all([reader.heartbeat(now) for reader in readers])
    roles = await io.all([reader.role for reader in readers])
    responsive = set()
    for address in {address for addresses in roles for address in addresses}:
        with contextlib.suppress(FencepostError):
            await replicas.port(*address).run(_PING)  # Spares reads the wait for a frozen replica.
            responsive.add(address)
    for reader, addresses in zip(readers, roles, strict=True):
        reader.addresses = tuple(address for address in addresses if address in responsive)


def _parse_role(reply: Any) -> tuple[HostPort, ...]:
    role, _, replicas = reply[:3]
    if role != b"master":
        return ()
    return tuple((host.decode(), int(port)) for host, port, _ in replicas)


class CopyReader(CachedHeader):
    """Reads a random copy, and falls back to the entry."""

    __slots__ = ("_copies",)
    direct = False

    def __init__(self, entry: Call[Any], copies: tuple[Call[Any], ...]) -> None:
        self._copies = copies
        super().__init__(entry)

    async def read(self, fetch: Fetch, server_ms: Callable[[], float]) -> bytes | None:
        raw = await fetch(random.choice(self._copies), self.large)
        return raw if self.matches(raw, server_ms()) else await super().read(fetch, server_ms)


def _set_until(copy: str, raw: bytes, expires_ms: int) -> Call[Any]:
    return Call(
        "copy", ("SET", copy, raw, "PXAT", expires_ms), commands.unchanged, (copy,), resend=True
    )


async def write_copies(
    io: Port,
    entry: str,
    copies: tuple[str, ...],
    now_ms: int,
    ttl_ms: int,
    write: Callable[[str, bytes, int], Call[Any]] = _set_until,
) -> bool:
    """Copy an entry unless its copies are recent, and return whether it was copied.

    ``now_ms`` is the server time *before* this call. ``write`` builds the command for one copy.
    """
    raw, fingerprint, left_ms = await io.all(
        [
            commands.get(entry),
            commands.read("GETRANGE", copies[0], 0, FINGERPRINT_BYTES - 1),
            commands.read("PTTL", copies[0]),
        ]
    )
    if raw is None or (
        raw[:FINGERPRINT_BYTES] == fingerprint and left_ms > _REWRITE_BELOW * ttl_ms
    ):
        return False
    await io.all([write(copy, raw, now_ms + ttl_ms) for copy in copies])
    return True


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

    def set_hot(self, hot: frozenset[str]) -> dict[str, str]:
        """Replace the hot keys. Returns the strategy of each added key, and "" for removed keys."""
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
