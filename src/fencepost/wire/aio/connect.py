"""Open an asyncio connection and run the handshake."""

from __future__ import annotations

import asyncio
import os
import socket
from typing import TYPE_CHECKING, Any

from fencepost.errors import OutcomeUnknown, Unavailable
from fencepost.wire import tcp
from fencepost.wire.aio.connection import AsyncConnection, OnLost
from fencepost.wire.failures import handshake_failed, unreachable
from fencepost.wire.handshake import handshake

if TYPE_CHECKING:
    from fencepost.wire.address import Address
    from fencepost.wire.options import WireOptions


async def open_connection(
    address: Address, options: WireOptions, on_lost: OnLost
) -> AsyncConnection:
    """Return a connection that is ready for use. The caller must apply a timeout.

    Raises:
        Unavailable: The server is unreachable, or the handshake failed.
    """
    try:
        transport, connection = await _open_socket(address, options, on_lost)
    except (OSError, UnicodeError) as error:
        raise unreachable(str(address), error) from error

    async def send(commands: list[bytes]) -> list[Any]:
        if not connection.lost:
            replies = await asyncio.gather(*map(connection.send, commands), return_exceptions=True)
            if not any(isinstance(reply, OutcomeUnknown | Unavailable) for reply in replies):
                return replies
        raise handshake_failed(str(address), connection.lost or connection.retired)

    try:
        if not connection.lost:
            connection.descriptor = transport.get_extra_info("socket").fileno()
            # uvloop's socket wrapper does not support every option, so tune a duplicate.
            with socket.socket(fileno=os.dup(connection.descriptor)) as sock:
                sock.setblocking(False)
                tcp.tune(sock)
        connection.info = await handshake(address, send)
    except BaseException as error:
        connection.abort("the handshake failed")
        await connection.wait_closed()
        if isinstance(error, OSError):  # The socket closed before it could be tuned.
            raise unreachable(str(address), error) from error
        raise
    connection.start_health_checks()
    if address.opened is not None:
        address.opened(connection)
    return connection


async def _open_socket(
    address: Address, options: WireOptions, on_lost: OnLost
) -> tuple[asyncio.Transport, AsyncConnection]:
    loop = asyncio.get_running_loop()

    def factory() -> AsyncConnection:
        return AsyncConnection(loop, str(address), options, on_lost)

    async def create(ip: str, port: int) -> tuple[asyncio.Transport, AsyncConnection]:
        name = address.host if address.tls else None
        return await loop.create_connection(
            factory, ip, port, ssl=address.tls, server_hostname=name
        )

    if address.path:
        return await loop.create_unix_connection(factory, address.path)
    return await tcp.connect_async(create, address.host, address.port, options.timeout)
