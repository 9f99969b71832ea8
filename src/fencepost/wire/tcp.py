"""Socket helpers.

A host name can resolve to several addresses, some of which never answer, so each address gets a
share of the timeout. asyncio's ``happy_eyeballs_delay`` is not an option because uvloop lacks it.
"""

import asyncio
import contextlib
import select
import socket
import struct
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from time import monotonic
from typing import Any, Final

from fencepost._core import platforms

_BYTE_COUNTS: Final = struct.Struct("=120x Q 16x I 52x Q Q")  # Fields of Linux's tcp_info.
_NO_LINGER: Final = struct.pack("ii", 1, 0)
_KERNEL_MARGIN: Final = 0.5  # A running caller notices its timeout before the kernel does.


def connect(host: str, port: int, timeout: float) -> socket.socket:
    """Connect to the first address of ``host`` that accepts, or raise ``OSError``."""
    deadline = monotonic() + timeout
    addresses = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    for (*kind, _, address), seconds, is_last in _share_timeout(addresses, deadline):
        sock = None
        try:
            sock = socket.socket(*kind)
            sock.settimeout(seconds)
            sock.connect(address)
            return sock
        except BaseException as error:
            if sock is not None:
                sock.close()
            if is_last or not isinstance(error, OSError):
                raise
    raise OSError(f"{host} has no address")


async def connect_async[T](
    create: Callable[[str, int], Awaitable[T]], host: str, port: int, timeout: float
) -> T:
    """Call ``create`` for each address of ``host`` until it succeeds, or raise ``OSError``."""
    deadline = monotonic() + timeout
    addresses = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    for (*_, (ip, _port, *ipv6)), seconds, is_last in _share_timeout(addresses, deadline):
        scope_id = ipv6[1] if ipv6 else 0
        try:
            async with asyncio.timeout(seconds):
                return await create(f"{ip}%{scope_id}" if scope_id else ip, port)
        except OSError:
            if is_last:
                raise
    raise OSError(f"{host} has no address")


def _share_timeout(addresses: Sequence[Any], deadline: float) -> Iterator[tuple[Any, float, bool]]:
    """Yield each address, its timeout, and whether it is the last."""
    for remaining, address in zip(range(len(addresses), 0, -1), addresses, strict=True):
        yield address, max(deadline - monotonic(), 0.001) / remaining, remaining == 1


def tune(sock: socket.socket) -> None:
    """Disable Nagle's algorithm and enable keepalive on a TCP socket."""
    if sock.family == platforms.AF_UNIX:
        return
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (("TCP_KEEPIDLE", 30), ("TCP_KEEPINTVL", 5), ("TCP_KEEPCNT", 3)):
        if hasattr(socket, name):
            platforms.set_keepalive_option(sock, getattr(socket, name), value)


def limit_delivery(sock: socket.socket, timeout: float) -> None:
    """Make Linux give up on data that the server's host has not received within ``timeout``.

    This covers the requests that nobody is left to reset: those of a closed client, a stopped event
    loop, and a killed or frozen process.
    """
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        milliseconds = int((timeout + _KERNEL_MARGIN) * 1000)
        with contextlib.suppress(OSError):  # Unix sockets and some sandboxes lack the option.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, milliseconds)


def reset_on_close(sock: socket.socket) -> None:
    """Make ``close()`` discard undelivered data, which could otherwise overtake a later request."""
    with contextlib.suppress(OSError, ValueError):  # It is closed. uvloop raises the ValueError.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)


def progress(sock: socket.socket) -> tuple[int, int]:
    """Return the bytes written to a socket and those that have arrived, or zeros if unknown."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError, ValueError, struct.error):
            info = sock.getsockopt(socket.SOL_TCP, socket.TCP_INFO, _BYTE_COUNTS.size)
            acknowledged, unsent, sent, resent = _BYTE_COUNTS.unpack(info)
            return sent - resent + unsent, max(acknowledged - 1, 0)  # The SYN counts as a byte.
    return 0, 0


def is_retransmitting(sock: socket.socket) -> bool:
    """Return whether the kernel is known to be resending a lost packet."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError, ValueError):
            _state, _congestion, retransmits = sock.getsockopt(socket.SOL_TCP, socket.TCP_INFO, 3)
            return retransmits > 0
    return False


def readable(descriptors: Sequence[int], timeout: float = 0.0) -> list[int]:
    """Wait up to ``timeout`` seconds and return the descriptors that have data or were closed."""
    if not hasattr(select, "poll"):  # Windows lacks it, and eventlet removes it.
        return select.select(descriptors, (), (), max(timeout, 0))[0]
    poll = select.poll()  # select() cannot handle descriptors above 1023.
    for descriptor in descriptors:
        poll.register(descriptor, select.POLLIN)
    return [descriptor for descriptor, _ in poll.poll(max(timeout, 0) * 1000)]
