"""Find the primary through Sentinel, and leave it as soon as it is replaced.

The sentinels are queried for each new connection, never for a call. Their answer is only a hint:
the handshake rejects a server that turns out to be a replica.

After ``SENTINEL FAILOVER``, or after a pause, a replaced primary accepts writes for about ten more
seconds and then loses them. The client therefore subscribes to ``+switch-master`` on every sentinel
and disconnects at the first announcement, so a frozen sentinel delays nothing.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from time import monotonic
from typing import Any, ClassVar, Final, Protocol
from urllib.parse import unquote
from weakref import ref

from fencepost._core.forks import after_fork
from fencepost.errors import Denied, FencepostError, Refused, ServerError, Unavailable
from fencepost.wire.address import Address, pop_database
from fencepost.wire.notices import warn_once
from fencepost.wire.options import WireOptions
from fencepost.wire.push.base import PushConnection, message_kind
from fencepost.wire.resp import REPLACED, as_dict, pack
from fencepost.wire.sync.connection import Connection, open_connection
from fencepost.wire.url import Url

_DEFAULT_PORT: Final = 26379
_TIMEOUT: Final = 1.0
"""Seconds that discovery may take across all sentinels."""
_HEARTBEAT: Final = 2.0


class _PrimaryConnection(Protocol):
    server: str
    lost: str

    def interrupt(self, reason: str) -> None: ...


@dataclass(unsafe_hash=True)
class Sentinels:
    """The endpoint of a primary that sentinels monitor.

    Args:
        service: The name under which the sentinels monitor it.
        watchers: The address of each sentinel.
        primary: The primary's credentials, database and TLS settings. Host and port are ignored.
    """

    service: str
    watchers: tuple[Address, ...]
    primary: Address
    ready: ClassVar[bool] = True

    def __post_init__(self) -> None:
        self._preferred = self.watchers[0]
        self._connections: set[ref[_PrimaryConnection]] = set()
        self._last_switch = ("", 0.0)  # The replaced primary, and when that was announced.
        self._subscribers = [
            _SwitchSubscriber(address, self._in_use, partial(self._on_switch, address))
            for address in self.watchers
        ]
        after_fork(self._forget)

    @classmethod
    def from_url(cls, url: Url, settings: Address, service: str | None = None) -> Sentinels:
        """Create the endpoint of ``redis+sentinel://[user:password@]host,host/service[/db]``.

        The credentials are the primary's. The sentinels use the options ``sentinel_username`` and
        ``sentinel_password``.
        """
        name, _, db = url.path.removeprefix("/").partition("/")
        from_query = url.options.pop("master_name", "")
        service = service or unquote(name) or from_query
        if not service:
            raise Refused(
                "a sentinel URL needs a service name: write redis+sentinel://host,host/service "
                "or pass master_name"
            )
        sentinel = Address(
            username=url.options.pop("sentinel_username", ""),
            password=url.options.pop("sentinel_password", ""),
            tls=settings.tls,
            sentinel=True,
            protocol=2,
        )
        watchers = tuple(
            replace(sentinel, host=host or "localhost", port=port or _DEFAULT_PORT)
            for host, port in url.hosts
        )
        return cls(service, watchers, replace(settings, db=pop_database(url, db)))

    def __call__(self) -> Address:
        return self.discover(_TIMEOUT)

    def discover(self, timeout: float) -> Address:
        """Query the sentinels in turn, starting with the last one that responded. This blocks.

        Args:
            timeout: Seconds for all sentinels together.

        Raises:
            Denied: The credentials, certificate or service name are wrong.
            Unavailable: No sentinel is reachable, or the primary is down.
        """
        register = partial(self._register, monotonic())
        problems = []
        misconfigured = down = False
        for sentinel in dict.fromkeys((self._preferred, *self.watchers)):
            try:
                state = self._query(sentinel, min(timeout, _TIMEOUT) / len(self.watchers))
            except FencepostError as error:
                problems.append(f"{sentinel.host_port}: {error}")
                misconfigured |= isinstance(error, Denied)
                continue
            flags = set(state["flags"].split(","))
            if "master" in flags and not flags & {"s_down", "o_down"}:
                self._preferred = sentinel
                return replace(
                    self.primary, host=state["ip"], port=int(state["port"]), opened=register
                )
            problems.append(f"{sentinel.host_port}: the primary is down")
            down = True
        error_type = Denied if misconfigured and not down else Unavailable
        raise error_type(
            f"the sentinels report no primary of {self.service!r} ({'; '.join(problems)})"
        )

    def _query(self, sentinel: Address, timeout: float) -> dict[str, str]:
        """Return one sentinel's record of the service."""
        connection = open_connection(sentinel, timeout, timeout)
        try:
            reply = connection.request(pack(("SENTINEL", "MASTERS")), monotonic() + timeout)
        finally:
            connection.close("the query finished")
        if not isinstance(reply, list):
            busy = "max number of clients" in str(reply)
            code = reply.code if isinstance(reply, ServerError) else "an unexpected reply"
            raise (Unavailable if busy else Denied)(f"SENTINEL MASTERS failed with {code}")
        for state in map(as_dict, reply):
            if state.get("name") == self.service:
                return state
        raise Denied("it does not monitor this service")

    def _register(self, discovered_at: float, connection: _PrimaryConnection) -> None:
        """Track a new connection, so that a failover can interrupt it."""
        # Add it first: a concurrent announcement either finds it or is seen by the check below.
        self._connections.add(ref(connection, self._connections.discard))
        replaced, announced_at = self._last_switch
        if announced_at > discovered_at and connection.server == replaced:
            connection.interrupt(REPLACED)
        with contextlib.suppress(RuntimeError):  # No thread can start. The next connection retries.
            for subscriber in self._subscribers:
                subscriber.start()

    def _open_connections(self) -> list[_PrimaryConnection]:
        connections = (reference() for reference in self._connections.copy())
        return [connection for connection in connections if connection and not connection.lost]

    def _in_use(self) -> bool:
        return bool(self._open_connections())

    def _on_switch(self, sentinel: Address, message: str) -> None:
        """Handle the announcement ``service old-host old-port new-host new-port``."""
        service, host, port, *_ = message.split(" ")
        if service != self.service:
            return
        replaced = str(replace(self.primary, host=host, port=int(port)))
        self._preferred = sentinel  # The others may still report the old primary.
        self._last_switch = replaced, monotonic()
        for connection in self._open_connections():
            if connection.server == replaced:
                connection.interrupt(REPLACED)

    def _forget(self) -> None:
        self._connections.clear()  # Interrupting them in a child would disconnect the parent.

    def __str__(self) -> str:
        """Return the URL without credentials."""
        hosts = ",".join(address.host_port for address in self.watchers)
        scheme = "rediss" if self.primary.tls else "redis"
        return f"{scheme}+sentinel://{hosts}/{self.service}/{self.primary.db}"


class _SwitchSubscriber(PushConnection):
    """Receives one sentinel's failover announcements for as long as ``in_use()`` is true."""

    def __init__(
        self, sentinel: Address, in_use: Callable[[], bool], on_switch: Callable[[str], None]
    ) -> None:
        self._in_use = in_use
        self._on_switch = on_switch
        activity = f"the subscription to sentinel {sentinel.host_port}"
        super().__init__("fencepost-sentinels", activity, sentinel, WireOptions(), _HEARTBEAT)

    def _needed(self) -> bool:
        return self._in_use()

    def _on_connect(self, connection: Connection) -> None:
        connection.send(pack(("SUBSCRIBE", "+switch-master")))
        for message in connection.receive():  # Only a reply shows that the sentinel is up.
            self._on_message(connection, message)

    def _on_message(self, connection: Connection, message: Any) -> None:
        if message_kind(message) == b"message":
            self._on_switch(message[2].decode())
        elif isinstance(message, ServerError):
            warn_once(
                f"sentinel {connection.server} answered {message.code} to the subscription; allow "
                "PING and SUBSCRIBE +switch-master, or failovers will be detected late"
            )
