"""A proxy that emulates the limits of a small hosted Redis plan."""

import asyncio
import math

from fencepost.wire.resp import pack
from support.servers.proxy import LoopThread, split

QUOTA = "ERR max requests limit exceeded"
REFUSALS = {
    "error": b"-ERR max number of clients reached\r\n",
    "credentials": b"-WRONGPASS invalid username-password pair\r\n",
    "close": b"",
    "silence": None,
}


class HostedServer(LoopThread):
    """A proxy to a ``ServerProcess``.

    Attributes:
        limit: The number of connections that it serves at a time.
        refusal: How it treats further ones, as a key of ``REFUSALS``.
        error: If set, the reply to every command.
        commands_before_error: The number of commands that still succeed once ``error`` is set.
        served: The connections that it is serving. One that is removed gets no more replies.
        refused: The number of connections that it has refused.
    """

    def __init__(self, server, limit=math.inf):
        super().__init__()
        self._socket = server.socket
        self.limit = limit
        self.refusal = "error"
        self.error = ""
        self.commands_before_error = 0
        self.served = set()
        self.refused = 0

    async def _serve(self, reader, writer):
        if len(self.served) >= self.limit:
            await self._refuse(reader, writer)
            return
        self.served.add(writer)
        try:
            await self._forward(reader, writer)
        finally:
            self.served.discard(writer)

    async def _refuse(self, reader, writer):
        self.refused += 1
        reply = REFUSALS[self.refusal]
        await reader.read(-1 if reply is None else 1 << 16)
        if reply:
            writer.write(reply)
            await writer.drain()

    def _rewrite(self, frame):
        if not (error := self.error):
            return frame
        if self.commands_before_error:
            self.commands_before_error -= 1
            return frame
        # The server sends the error, so that the replies stay in order.
        return pack(("EVAL", "return {err=ARGV[1]}", 0, error))

    async def _forward(self, reader, writer):
        replies, upstream = await asyncio.open_unix_connection(self._socket)

        async def send_requests():
            rest = b""
            while chunk := await reader.read(1 << 20):
                frames, rest = split(rest + chunk)
                if writer in self.served:
                    upstream.write(b"".join(map(self._rewrite, frames)))

        async def send_replies():
            while chunk := await replies.read(1 << 20):
                writer.write(chunk)

        pumps = [asyncio.create_task(send_requests()), asyncio.create_task(send_replies())]
        try:
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
        finally:
            upstream.transport.abort()
            for pump in pumps:
                pump.cancel()
            await asyncio.gather(*pumps, return_exceptions=True)
