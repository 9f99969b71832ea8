"""A proxy that makes a shared server look frozen, slow or cut off to one test."""

import asyncio
import contextlib
import ctypes
import socket
import struct
import sys

import psycopg
import pytest
import sqlalchemy as sa

from fencepost.testing.proxy import LoopThread

_SO_ATTACH_FILTER = 26
_BPF_RETURN = 6

# Before libpq 17, psycopg holds the GIL while it cancels a statement. The proxy's thread could then
# never forward the request, and no timeout could end the test.
ASYNC_DRIVER = "psycopg_async" if psycopg.capabilities.has_cancel_safe() else "asyncpg"


def drop_packets(sock, drop):
    """Attach a filter of one instruction, which returns the number of bytes to keep of a packet."""
    code = ctypes.create_string_buffer(struct.pack("HBBI", _BPF_RETURN, 0, 0, 0 if drop else 2**31))
    program = struct.pack("HP", 1, ctypes.addressof(code))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, program)


def _can_drop_packets():
    if sys.platform != "linux":  # Elsewhere, the option's number can have another meaning.
        return False
    with socket.socket() as sock, contextlib.suppress(OSError):
        drop_packets(sock, True)
        return True
    return False


drops_packets = pytest.mark.skipif(not _can_drop_packets(), reason="needs Linux's socket filters")


class Freezable(LoopThread):
    """Forwards a loopback port to a Unix socket. While ``frozen``, it accepts but forwards nothing.

    ``connect_delay`` holds back each new connection for that many seconds.
    """

    def __init__(self, path):
        super().__init__(tcp=True)
        self._upstream = str(path)
        self.frozen = False
        self.connect_delay = 0
        self._is_silent = False
        self._sockets = []

    @contextlib.contextmanager
    def silent(self):
        """Drop every packet that arrives during the block. Mark the test with ``drops_packets``."""
        self._run(self._set_silent(True))
        try:
            yield
        finally:
            self._run(self._set_silent(False))

    async def _set_silent(self, is_silent):
        self._is_silent = is_silent
        for sock in *self._server.sockets, *self._sockets:
            with contextlib.suppress(OSError):  # It is closed.
                drop_packets(sock, is_silent)
                # Keepalives find the clients that have left meanwhile, which frees their locks.
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, not is_silent)

    async def _serve(self, reader, writer):
        self._sockets.append(writer.get_extra_info("socket"))
        if self._is_silent:
            await self._set_silent(True)
        await asyncio.sleep(self.connect_delay)
        await self._thawed()
        server_reader, server_writer = await asyncio.open_unix_connection(self._upstream)
        with contextlib.closing(server_writer):
            await asyncio.gather(
                self._forward(reader, server_writer), self._forward(server_reader, writer)
            )

    async def _forward(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(65536):
                await self._thawed()
                writer.write(data)

    async def _thawed(self):
        while self.frozen or self._is_silent:  # noqa: ASYNC110 - another thread sets it
            await asyncio.sleep(0.02)


class FreezableDatabase(Freezable):
    """The proxy for a ``postgres_url`` or a ``mariadb_url``."""

    def __init__(self, direct_url):
        self.direct_url = sa.make_url(direct_url)
        query = self.direct_url.query
        super().__init__(query.get("unix_socket") or f"{query['host']}/.s.PGSQL.5432")

    @property
    def url(self):
        return self.direct_url.set(host="127.0.0.1", port=self.port, query={})
