"""When each server may last have lost an invalidation. Older cache entries are not to be trusted.

A server that starts from a snapshot has forgotten the invalidations since that snapshot. A server that
rejects all writes, as when it cannot save, takes none. Connections report both, from their handshake
and their health checks.
"""

from collections.abc import Callable

from fencepost._core.aio import clock
from fencepost.wire.address import Endpoint, Routing
from fencepost.wire.handshake import ServerInfo


class Trust:
    """The record of one client. Its times are milliseconds on the server's clock.

    Args:
        endpoint: Returns the client's endpoint.

    Attributes:
        latest_ms: The latest time of any server. A hit on a newer entry tests only this.
        lose_likes: The ``ServerInfo.process`` of each server that shows no append-only file.
    """

    def __init__(self, endpoint: Callable[[], Endpoint | None]) -> None:
        self._endpoint = endpoint
        self._starts: dict[str, float] = {}  # By process.
        self._restored: dict[str, float] = {}
        self._rejecting: dict[str, float] = {}
        self.latest_ms = 0.0
        self.lose_likes: set[str] = set()

    def report(self, address: str, info: ServerInfo) -> None:
        """Record what a connection has found out about its server."""
        if info.may_lose_likes:
            self.lose_likes.add(info.process)
        else:
            self.lose_likes.discard(info.process)
        # Outside a cluster, each primary continues the data of the one before it.
        server = address if isinstance(self._endpoint(), Routing) else ""
        if info.restored_ms:
            # The earliest connection has the closest estimate.
            started = self._starts.setdefault(info.process, info.restored_ms)
            self._restored[server] = max(started, self._restored.get(server, 0.0))
        if info.rejects_writes:
            self._rejecting[server] = clock() * 1000 + info.offset_ms
        elif not (self._rejecting.pop(server, 0.0) or info.restored_ms):
            return
        times = [*self._restored.copy().values(), *self._rejecting.copy().values()]
        self.latest_ms = max([0.0, *times])

    def distrusts(self, key: str, created_ms: int) -> bool:
        """Return whether an entry with this Redis key and time may have missed an invalidation."""
        if created_ms >= self.latest_ms:
            return False
        endpoint = self._endpoint()
        server = str(endpoint.owner(key)) if isinstance(endpoint, Routing) else ""
        return created_ms < max(self._restored.get(server, 0.0), self._rejecting.get(server, 0.0))
