"""A dedicated connection whose thread receives messages, sends heartbeats and reconnects.

Only that thread uses the socket, because a TLS socket must not be shared between threads. Other
threads queue their work and call ``_wake()``.
"""

import contextlib
import socket
import threading
from abc import ABC, abstractmethod
from time import monotonic
from typing import Any, Final

from fencepost._core.background import BackgroundThread, FailureLog
from fencepost._core.forks import after_fork
from fencepost._core.services import Service, Stage
from fencepost.errors import Unavailable
from fencepost.wire.address import Endpoint
from fencepost.wire.handshake import reports_replica
from fencepost.wire.notices import log, warn_once
from fencepost.wire.options import WireOptions
from fencepost.wire.resp import DEMOTED, PING
from fencepost.wire.retry import RECONNECT
from fencepost.wire.sync.connection import Connection, open_connection
from fencepost.wire.tcp import readable

_FAILING_CLOSE_WAIT: Final = 0.1  # An attempt to connect to a silent server ends later, by itself.
_UNSUPPORTED_RETRY: Final = 60.0
"""Seconds before asking again for something that the server has rejected."""


class Unsupported(Unavailable):
    """The server does not permit this kind of push connection."""


class PushConnection(Service, ABC):
    """Base class of the pub/sub subscriber, the invalidation tracker and the Sentinel subscriber.

    Args:
        name: Name of the thread.
        activity: Subject of log messages about failures.
        endpoint: Resolves the server's address for each connection.
        options: Timeouts.
        heartbeat: Seconds between pings. A connection that is silent for one interval after a
            ping is replaced.

    Attributes:
        connections: Number of times that the connection was established.
    """

    stage = Stage.SUPPORT

    def __init__(
        self, name: str, activity: str, endpoint: Endpoint, options: WireOptions, heartbeat: float
    ) -> None:
        self._endpoint = endpoint
        self._options = options
        self._heartbeat = heartbeat
        self._thread = BackgroundThread(
            name,
            self._run_session,
            failure_log=FailureLog(activity, log),
            backoff=RECONNECT,
            optional=True,
        )
        self._lock = threading.RLock()
        self._sockets = contextlib.ExitStack()
        self._waker: socket.socket | None = None
        self.connections = 0
        after_fork(self.forget)

    def start(self) -> None:
        """Start the thread unless it is running or has been closed."""
        self._thread.start()

    def close(self) -> None:
        """Close the connection and stop the thread."""
        self._thread.close(0)
        self._wake()
        failing = self._thread.failure_log.failures
        self._thread.join(_FAILING_CLOSE_WAIT if failing else self._options.timeout)

    def forget(self) -> None:
        """Drop the parent's sockets in a forked child."""
        self._lock = threading.RLock()
        self._close_sockets()

    def _needed(self) -> bool:
        """Return whether the connection should stay open."""
        return True

    @abstractmethod
    def _on_connect(self, connection: Connection) -> None:
        """Set up a new connection, for example by subscribing."""

    @abstractmethod
    def _on_message(self, connection: Connection, message: Any) -> None:
        """Handle a pushed message or a reply."""

    def _before_wait(self, connection: Connection) -> None:
        """Do pending work. This runs after every wake-up and at least once per heartbeat."""

    def _on_disconnect(self) -> None:
        """Handle the end of a connection, or a failure to connect."""

    def _wake(self) -> None:
        with self._lock:
            if self._waker is not None:
                with contextlib.suppress(OSError):  # A full buffer already wakes the thread.
                    self._waker.send(b".")

    def _connect(self) -> Connection:
        """Open a connection that is closed when the session ends."""
        timeout = self._options.timeout
        connection = open_connection(self._endpoint(), timeout, timeout)
        self._sockets.callback(connection.close, "it is no longer needed")
        return connection

    def _close_sockets(self) -> None:
        with self._lock:
            self._waker = None
            self._sockets.close()

    def _run_session(self) -> float | None:
        """Serve one connection until it fails or is no longer needed."""
        if not self._needed():
            return None
        try:
            wakeups, waker = map(self._sockets.enter_context, socket.socketpair())
            waker.setblocking(False)
            self._waker = waker
            connection = self._connect()
            self._on_connect(connection)
            self.connections += 1
            self._thread.failure_log.succeeded()
            self._receive(connection, wakeups)
        except Unsupported as error:
            warn_once(str(error))
            return _UNSUPPORTED_RETRY
        except OSError, Unavailable:
            if self._needed():
                raise
        finally:
            self._on_disconnect()
            self._close_sockets()
        return None

    def _receive(self, connection: Connection, wakeups: socket.socket) -> None:
        next_ping = monotonic() + self._heartbeat
        responded = True
        while not self._thread.stopping and self._needed():
            self._before_wait(connection)
            ready = readable((connection.fileno(), wakeups.fileno()), next_ping - monotonic())
            if wakeups.fileno() in ready:
                wakeups.recv(4096)
            if connection.fileno() in ready:
                for message in connection.receive():
                    # A stream of pushed messages does not prove that they are recent.
                    if message_kind(message) in (b"", b"pong"):
                        responded = True
                        if reports_replica(message):
                            raise Unavailable(DEMOTED)
                    self._on_message(connection, message)
            if monotonic() >= next_ping:
                if not responded:
                    raise Unavailable(f"{connection.server} did not answer a heartbeat")
                self._ping(connection)
                next_ping, responded = monotonic() + self._heartbeat, False

    def _ping(self, connection: Connection) -> None:
        command = PING  # A subscribed RESP2 connection allows no other health check.
        check_role = monotonic() - connection.checked_at > self._options.health
        if check_role and connection.info.protocol == 3:
            command, connection.checked_at = connection.info.health_check, monotonic()
        connection.send(command)


def message_kind(message: Any) -> bytes:
    """Return the first element of a pushed message, or b"" for an ordinary reply."""
    return message[0] if isinstance(message, list) and message else b""
