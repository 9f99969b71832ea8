"""A proxy that makes a shared server look frozen to one test."""

import asyncio
import contextlib

import sqlalchemy as sa

from fencepost.testing.proxy import LoopThread


class Freezable(LoopThread):
    """Forwards a loopback port to a Unix socket. While ``frozen``, it accepts but forwards nothing."""

    def __init__(self, path):
        super().__init__(tcp=True)
        self._upstream = str(path)
        self.frozen = False

    async def _serve(self, reader, writer):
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
        while self.frozen:  # noqa: ASYNC110 - another thread sets it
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
