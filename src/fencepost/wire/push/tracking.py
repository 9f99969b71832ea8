"""Receive invalidations for the near cache with ``CLIENT TRACKING ... BCAST``.

With RESP3 the server pushes the changed keys on the tracking connection. With RESP2 it publishes
them on ``__redis__:invalidate``, so one connection subscribes and a second one enables tracking
with REDIRECT. Neither is notified if the other closes, so both get heartbeats.
"""

from collections.abc import Iterable
from time import monotonic
from typing import Any, Final, Protocol

from fencepost.errors import Unavailable
from fencepost.wire.address import Endpoint
from fencepost.wire.options import WireOptions
from fencepost.wire.push.base import PushConnection, Unsupported, message_kind
from fencepost.wire.resp import NotReady, pack
from fencepost.wire.sync.connection import Connection

HEARTBEAT: Final = 1.0
"""Seconds between pings of a tracking connection."""
_CHANNEL: Final = "__redis__:invalidate"
Prefixes = tuple[str, ...]
"""The starts of the keys to track. None may start with another, or the server refuses them."""


class InvalidationListener(Protocol):
    """Receives the events of a tracker, in the tracker's thread."""

    def on_invalidate(self, keys: Iterable[str] | None, /) -> None:
        """Handle changed keys. None means that any key may have changed."""

    def on_connect(self) -> None:
        """Handle the start of tracking. Every later change will be reported."""

    def on_disconnect(self) -> None:
        """Handle the loss of tracking. Changes go unreported until ``on_connect``."""


class Tracker(PushConnection):
    """Reports changes to the keys under some prefixes on one server.

    Args:
        endpoint: Resolves the server's address for each connection.
        options: Timeouts.
        prefixes: The key prefixes to track.
        listener: Receives the changes.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        options: WireOptions,
        prefixes: Prefixes,
        listener: InvalidationListener,
    ) -> None:
        super().__init__("fencepost-tracker", "near-cache tracking", endpoint, options, HEARTBEAT)
        self._prefixes = prefixes
        self._listener = listener
        self._redirecting: Connection | None = None  # The second connection under RESP2.

    def close(self) -> None:
        """Stop tracking, and notify the listener even if the thread is still busy."""
        super().close()
        self._listener.on_disconnect()

    def _on_connect(self, connection: Connection) -> None:
        selection = [word for prefix in self._prefixes for word in ("PREFIX", prefix)]
        enable = ("CLIENT", "TRACKING", "ON", "BCAST", *selection)
        if connection.info.protocol == 3:
            self._request(connection, *enable)
        else:
            self._redirecting = self._connect()
            client_id = self._request(connection, "CLIENT", "ID")
            self._request(connection, "SUBSCRIBE", _CHANNEL)  # First, so that nothing is missed.
            self._request(self._redirecting, *enable, "REDIRECT", client_id)
        self._listener.on_connect()

    def _request(self, connection: Connection, *args: Any) -> Any:
        """Run a set-up command. Invalidations are skipped, because nothing is cached yet."""
        connection.send(pack(args))
        deadline = monotonic() + self._options.timeout
        while monotonic() < deadline:
            for reply in connection.receive():
                if isinstance(reply, NotReady):
                    raise reply
                if isinstance(reply, Exception):
                    raise Unsupported(
                        f"{connection.server} rejects CLIENT TRACKING, so near caches are "
                        "disabled and every read goes to the server"
                    )
                if message_kind(reply) != b"invalidate":
                    return reply
        raise Unavailable(f"{connection.server} did not confirm tracking in time")

    def _on_disconnect(self) -> None:
        self._redirecting = None
        self._listener.on_disconnect()

    def _ping(self, connection: Connection) -> None:
        if self._redirecting and not self._redirecting.check_health(self._options.timeout):
            raise Unavailable(f"the tracking connection ended: {self._redirecting.lost}")
        super()._ping(connection)

    def _on_message(self, connection: Connection, message: Any) -> None:
        if message_kind(message) in (b"invalidate", b"message"):
            keys = message[-1]
            self._listener.on_invalidate(
                None if keys is None else [key.decode(errors="surrogateescape") for key in keys]
            )
