"""A host may have several addresses, of which some are silent: each has its part of the time."""

from __future__ import annotations

import asyncio
import socket
from time import monotonic
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Sequence

T = TypeVar("T")


def reach(host: str, port: int, within: float) -> socket.socket:
    """Connect to the first address of a host that takes a connection.

    Raises:
        OSError: None did within so many seconds.
    """
    until = monotonic() + within
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    for (*kind, _, where), seconds, last in _parts(found, until):
        sock = None
        try:
            sock = socket.socket(*kind)
            sock.settimeout(seconds)
            sock.connect(where)
            return sock
        except BaseException as error:
            if sock is not None:
                sock.close()
            if last or not isinstance(error, OSError):
                raise
    raise OSError(f"{host} has no address")


async def reach_async(
    connect: Callable[[str, int], Awaitable[T]], host: str, port: int, within: float
) -> T:
    """``reach`` for an event loop, which makes its sockets itself."""
    until = monotonic() + within
    found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    for (*_, (name, number, *scope)), seconds, last in _parts(found, until):
        one = f"{name}%{scope[1]}" if any(scope[1:]) else name
        try:
            async with asyncio.timeout(seconds):
                return await connect(one, number)
        except OSError:
            if last:
                raise
    raise OSError(f"{host} has no address")


def _parts(found: Sequence[Any], until: float) -> Iterator[tuple[Any, float, bool]]:
    """Each address, the seconds that it has, and whether it is the last one."""
    for left, one in zip(range(len(found), 0, -1), found, strict=True):
        yield one, max(until - monotonic(), 0.001) / left, left == 1
