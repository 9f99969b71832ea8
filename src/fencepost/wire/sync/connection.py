"""A blocking connection that one thread uses at a time.

Anything that interrupts a request, including a timeout or Ctrl-C, resets the connection. Otherwise
the next caller would read the reply that is still in flight, or the request could arrive late.

Timeouts use poll(), which Python resumes with the remaining time after a signal. SO_RCVTIMEO would
save a system call, but it restarts after each signal and so never expires under a periodic timer.
"""

import contextlib
import select
import socket
import ssl
from collections.abc import Sequence
from time import monotonic
from typing import Any, Final

from fencepost._core import forks, platforms
from fencepost._core.port import run_sync
from fencepost.errors import OutcomeUnknown, Refused, Unavailable
from fencepost.wire import resp, tcp
from fencepost.wire.address import Address
from fencepost.wire.failures import handshake_failed, lost, unreachable, unsent
from fencepost.wire.handshake import OnChecked, ServerInfo, handshake, reports_replica
from fencepost.wire.tcp import readable

_CHUNK_BYTES: Final = 64 * 1024
_RECENTLY_USED: Final = 0.005  # Seconds after a reply in which the socket is assumed to be open.
_MIN_WAIT: Final = 0.001
_MAX_WAIT: Final = 86_400.0


class Connection:
    """A blocking connection. Use ``open_connection`` to create one.

    All deadlines are ``monotonic()`` times, which a large reply postpones while it keeps arriving.
    Error replies are returned, not raised.

    Args:
        sock: A connected socket.
        server: The server's URL, for messages.
        timeout: The call timeout, in seconds.

    Attributes:
        lost: Why the connection ended, or "" while it is open.
        timed_out: Whether it ended because a reply did not arrive in time.
        used: When the last reply arrived.
        checked_at: When the server's role was last checked.
        on_checked: Receives ``server`` and ``info`` after each health check.
    """

    def __init__(self, sock: socket.socket, server: str, timeout: float) -> None:
        self._sock = sock
        self._call_timeout = timeout
        self._reader = resp.make_reader()
        self._buffer = bytearray(_CHUNK_BYTES)
        # Polling a plain socket directly takes half the system calls of settimeout().
        # TLS and gevent sockets must do their own waiting.
        self._poll = None
        if type(sock).__module__ == "socket" and hasattr(select, "poll"):
            sock.setblocking(False)
            self._poll = select.poll()
            self._poll.register(sock, select.POLLIN)
        self.server = server
        self.info = ServerInfo("", (), 3)
        self.on_checked: OnChecked | None = None
        self.lost = ""
        self.timed_out = False
        self.used = self.checked_at = monotonic()

    def request(self, packed: bytes, deadline: float) -> Any:
        """Send one command and return its reply.

        Raises:
            Unavailable: The command was not sent completely.
            OutcomeUnknown: The command was sent, and no reply arrived.
        """
        sent = False
        try:
            self._write(packed, deadline)
            sent = True
            replies: list[Any] = []
            self._read_replies(replies, 1, deadline)
        except BaseException as error:
            self._fail(error)
            raise (lost if sent else unsent)(self.lost) from error
        return replies[0]

    def request_all(self, packed: Sequence[bytes], deadline: float) -> list[Any]:
        """Pipeline commands and return their replies, or fewer if the connection ends."""
        self.send_all(packed, deadline)
        return self.read_all(len(packed), deadline)

    def send_all(self, packed: Sequence[bytes], deadline: float) -> None:
        """Pipeline commands. The next operation must be ``read_all`` or ``close``."""
        try:
            self._write(b"".join(packed), deadline)
        except BaseException as error:
            self._fail(error)

    def read_all(self, count: int, deadline: float) -> list[Any]:
        """Return the replies to ``send_all``, or fewer than ``count`` if the connection ends."""
        replies: list[Any] = []
        try:
            if not self.lost:
                self._read_replies(replies, count, deadline)
        except BaseException as error:
            self._fail(error)
        return replies[:count]

    def send(self, packed: bytes) -> None:
        """Send a command on a push connection, or raise ``OSError``."""
        self._write(packed, monotonic() + self._call_timeout)

    def receive(self) -> list[Any]:
        """Wait for data and return all complete messages and replies, or raise ``OSError``."""
        deadline = monotonic() + self._call_timeout
        self._read(deadline)
        while getattr(self._sock, "pending", int)():  # poll() cannot see decrypted TLS data.
            self._read(deadline)
        return list(iter(self._reader.gets, resp.NOTHING))

    def fileno(self) -> int:
        """Return the socket's descriptor."""
        return self._sock.fileno()

    def alive(self, health_interval: float) -> bool:
        """Return whether this idle connection is usable, running a health check if one is due."""
        if self.lost:
            self.close(self.lost)  # It may only have been interrupted.
            return False
        now = monotonic()
        if now - self.used > _RECENTLY_USED and readable((self.fileno(),)):
            self.close(resp.CLOSED_BY_SERVER)  # No reply is due, so this is EOF or garbage.
            return False
        if self.info.rejects_writes:
            health_interval = self.info.check_interval(health_interval)
        return now - self.checked_at < health_interval or self.check_health(self._call_timeout / 4)

    def check_health(self, timeout: float) -> bool:
        """Return whether the server answers and is still a primary. Otherwise close."""
        self.checked_at = monotonic()
        with contextlib.suppress(OutcomeUnknown, Unavailable):
            deadline = self.checked_at + timeout
            reply = self.request(self.info.health_check, deadline)
            if reports_replica(reply):
                self.close(resp.DEMOTED)
                return False
            info = self.info.updated(reply)
            if info.write_check:
                info = info.after_write_check(self.request(info.write_check, deadline))
            self.info = info
            if self.on_checked is not None:
                self.on_checked(self.server, info)
        return not self.lost

    def close(self, reason: str) -> None:
        """Close the descriptor without sending anything, which is also safe in a forked child."""
        self.lost = self.lost or reason
        if self.timed_out or self.lost in (resp.INTERRUPTED, resp.REPLACED):
            tcp.reset_on_close(self._sock)
        self._sock.close()

    def interrupt(self, reason: str) -> None:
        """End the connection from another thread. The thread that uses it wakes and closes it."""
        self.lost = self.lost or reason
        with contextlib.suppress(OSError):  # It is already closed.
            socket.socket.shutdown(self._sock, socket.SHUT_RDWR)

    def _write(self, data: bytes, deadline: float) -> None:
        sock, sent = self._sock, 0
        if self._poll is not None:
            try:
                sent = sock.send(data)
            except BlockingIOError:
                sent = 0
            if sent == len(data):
                return
        rest = memoryview(data)[sent:]
        while rest:
            sock.settimeout(_time_left(deadline))
            rest = rest[sock.send(rest[:_CHUNK_BYTES]) :]
            if rest and monotonic() >= deadline:
                raise TimeoutError
        if self._poll is not None:
            sock.setblocking(False)

    def _read(self, deadline: float) -> int:
        """Wait for data, feed it to the parser, and return its size."""
        if self._poll is None:
            self._sock.settimeout(_time_left(deadline))
        elif not self._poll.poll(_time_left(deadline) * 1000):
            raise TimeoutError
        size = self._sock.recv_into(self._buffer)
        if not size:
            raise ConnectionError(resp.CLOSED_BY_SERVER)
        self._reader.feed(self._buffer, 0, size)
        return size

    def _read_replies(self, replies: list[Any], count: int, deadline: float) -> None:
        """Append ``count`` replies to ``replies``, which keeps those read before an error."""
        reader = self._reader
        took_several_reads = False
        arrived = 0  # The bytes of the current reply.
        while True:
            arrived += self._read(deadline)
            while (reply := reader.gets()) is not resp.NOTHING:
                arrived = 0
                if type(reply) is not resp.Push:
                    replies.append(reply)
                    if len(replies) == count:
                        if reader.has_data():
                            raise ConnectionError("the server sent an unexpected reply")
                        if took_several_reads:
                            # The parser would keep its copy of a large reply until the next one.
                            self._reader = resp.make_reader()
                        self.used = monotonic()
                        return
            if arrived > resp.LARGE_REPLY_BYTES:
                deadline = max(deadline, monotonic() + self._call_timeout)
            elif monotonic() >= deadline:
                raise TimeoutError
            took_several_reads = True

    def _fail(self, error: BaseException) -> None:
        """Close the connection, and re-raise ``error`` unless it is a network error."""
        if not isinstance(error, OSError):
            self.close(resp.INTERRUPTED)
            raise error
        if isinstance(error, TimeoutError):
            self.timed_out = True
            self.close(f"no answer within {self._call_timeout:g} s")
        else:
            self.close(str(error) or type(error).__name__)


def _time_left(deadline: float) -> float:
    """Return a positive timeout, so that data which has already arrived is still read."""
    left = deadline - monotonic()
    return _MIN_WAIT if left < _MIN_WAIT else left if left < _MAX_WAIT else _MAX_WAIT


def open_connection(address: Address, call_timeout: float, timeout: float) -> Connection:
    """Return a connection that is ready for use.

    Args:
        address: The server to connect to.
        call_timeout: The call timeout of the connection, in seconds.
        timeout: Seconds allowed for connecting and for the handshake.

    Raises:
        Unavailable: The server is unreachable, or the handshake failed.
        Refused: gevent or eventlet patched the standard library too late. Greenlets would share
            our thread-local state and block on our unpatched locks.
    """
    if forks.patched_late():
        raise Refused(
            "the standard library was patched (by gevent or eventlet) after fencepost was "
            "imported: patch it first; with gunicorn --preload, do so in its configuration file"
        )
    address = address.with_current_credentials()
    deadline = monotonic() + timeout
    try:
        sock = open_socket(address, timeout)
    except (OSError, UnicodeError) as error:
        raise unreachable(str(address), error) from error

    async def send(commands: list[bytes]) -> list[Any]:
        replies = connection.request_all(commands, deadline)
        if connection.lost:
            raise handshake_failed(str(address), connection.lost)
        return replies

    try:
        tcp.limit_delivery(sock, max(call_timeout, timeout))
        connection = Connection(sock, str(address), call_timeout)
        connection.info = run_sync(handshake(address, send))
        if address.opened is not None:
            address.opened(connection)
    except BaseException:
        sock.close()
        raise
    return connection


def open_socket(address: Address, timeout: float) -> socket.socket:
    """Connect a Unix, TCP or TLS socket, or raise ``OSError``."""
    if address.path:
        platforms.require_unix_sockets()
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    else:
        sock = tcp.connect(address.host, address.port, timeout)
    try:
        if address.path:
            sock.settimeout(timeout)
            sock.connect(address.path)
            return sock
        tcp.tune(sock)
        if (tls := address.current_tls()) is not None:
            if tls.sslsocket_class.__module__ == "ssl":
                tls.sslsocket_class = ssl.SSLSocket  # gevent may have replaced it since.
            return tls.wrap_socket(sock, server_hostname=address.host)
        return sock
    except BaseException:
        sock.close()
        raise
