"""Reads of hot entries from replicas, with bounded lag.

1. Each process periodically writes a heartbeat next to the entry, containing its own clock from before
   the write. One ``MGET`` reads both from the replica. Replicas apply writes in order, so the entry is
   at least as recent as the heartbeat. No clocks of different machines are compared.
2. If the heartbeat is missing or older than ``lag``, the primary is read instead.
3. After changing a key, a process accepts only heartbeats that it wrote after the change.
4. A replica's entry is used only if it is fresh and matches the header last read from the primary.

Other processes can return the previous value for up to ``lag`` seconds.
"""

from __future__ import annotations

import contextlib
import math
import random
from collections.abc import Callable, Sequence
from typing import Any, Final

from fencepost._core import commands
from fencepost._core.aio import token
from fencepost._core.keys import cache_heartbeat
from fencepost._core.port import Port
from fencepost._core.script import Call
from fencepost.cache.protocol.lookup import NO_SNAPSHOT, CachedHeader, Fetch
from fencepost.errors import FencepostError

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
        if not addresses or self.snapshot is NO_SNAPSHOT:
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
