"""Open a link: connect, tune the socket, greet the server."""

from __future__ import annotations

import asyncio
import os
import socket
from typing import TYPE_CHECKING, Any

from fencepost.errors import OutcomeUnknown, Unavailable
from fencepost.wire.aio.connection import Link, pack
from fencepost.wire.handshake import ServerInfo, handshake
from fencepost.wire.retry import unreachable
from fencepost.wire.tcp import reach_async

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from fencepost.wire.address import Address
    from fencepost.wire.options import WireOptions


async def connect(
    address: Address, options: WireOptions, on_lost: Callable[[Link, str, int], None]
) -> Link:
    """Open a connection and greet the server; bounded by the caller.

    Raises:
        Unavailable: Nobody answers there, or the server refused us.
    """
    loop = asyncio.get_running_loop()

    def make() -> Link:
        return Link(loop, str(address), options, on_lost)

    def begin(host: str, port: int) -> Coroutine[Any, Any, tuple[asyncio.Transport, Link]]:
        name = address.host if address.tls else None
        return loop.create_connection(make, host, port, ssl=address.tls, server_hostname=name)

    try:
        if address.path:
            transport, link = await loop.create_unix_connection(make, address.path)
        else:
            transport, link = await reach_async(begin, address.host, address.port, options.budget)
    except (OSError, UnicodeError) as error:
        raise unreachable(str(address), error) from error
    try:
        # A twin of the descriptor: uvloop does not let its own be tuned, nor read.
        number = os.dup(transport.get_extra_info("socket").fileno())
        link.adopt(socket.socket(fileno=number), plain=address.tls is None)
        link.info = await _greet(link, address)
    except BaseException as error:
        link.abort("the handshake failed")
        await link.wait_closed()
        if isinstance(error, OSError):  # it was closed again before it could be tuned
            raise unreachable(str(address), error) from error
        raise
    if address.opened is not None:
        address.opened(link)
    return link


async def _greet(link: Link, address: Address) -> ServerInfo:
    talk = handshake(address)
    words = next(talk)
    while True:
        try:
            reply: Any = await link.send(pack(words))
        except (OutcomeUnknown, Unavailable) as error:
            raise Unavailable(
                f"{address} ended the connection during the handshake: {link.lost}"
            ) from error
        except Exception as error:
            reply = error
        try:
            words = talk.send(reply)
        except StopIteration as stop:
            info: ServerInfo = stop.value
            link.offset_ms = info.offset_ms
            return info
