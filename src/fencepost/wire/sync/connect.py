"""Open a blocking connection and run the handshake."""

from __future__ import annotations

import socket
import ssl
from time import monotonic
from typing import Any

from fencepost._core import forks
from fencepost._core.port import run_sync
from fencepost.errors import Refused
from fencepost.wire import tcp
from fencepost.wire.address import Address
from fencepost.wire.failures import handshake_failed, unreachable
from fencepost.wire.handshake import handshake
from fencepost.wire.sync.connection import Connection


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
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    else:
        sock = tcp.connect(address.host, address.port, timeout)
    try:
        if address.path:
            sock.settimeout(timeout)
            sock.connect(address.path)
            return sock
        tcp.tune(sock)
        if address.tls is not None:
            if address.tls.sslsocket_class.__module__ == "ssl":
                address.tls.sslsocket_class = ssl.SSLSocket  # gevent may have replaced it since.
            return address.tls.wrap_socket(sock, server_hostname=address.host)
        return sock
    except BaseException:
        sock.close()
        raise
