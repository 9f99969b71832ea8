"""Emulate the restrictions of managed servers with a rewriting proxy.

A profile is a set of things that are withheld: commands, ``script INFO`` or ``run_id``.
"""

import asyncio
import hashlib

from fencepost.wire.resp import pack
from support.servers.proxy import LoopThread, parse_request, split

PROFILES = {
    "no-config": {"CONFIG"},
    "no-memory": {"MEMORY"},
    "no-tracking": {"CLIENT TRACKING"},
    "no-hello": {"HELLO"},
    "no-info-in-scripts": {"script INFO"},
    "no-run-id": {"run_id"},
}
PROFILES["combined"] = set().union(*PROFILES.values())
PROFILES["no-info"] = {"INFO", "script INFO", "CONFIG"}

# Shadows the `redis` table inside a script, so that INFO evaluates the given expression instead.
_INTERCEPT_INFO = b"""
local function intercept(call)
  return function(name, ...)
    if name:upper() == 'INFO' then return %s end
    return call(name, ...)
  end
end
local redis = setmetatable(
  {call = intercept(redis.call), pcall = intercept(redis.pcall)}, {__index = redis})
"""


def _digest(source):
    return hashlib.sha1(source, usedforsecurity=False).hexdigest().encode()


class RestrictedServer(LoopThread):
    """A proxy that makes ``server`` behave like one of ``PROFILES``."""

    def __init__(self, server, profile):
        super().__init__()
        self._socket = server.socket
        self._withheld = PROFILES[profile]
        self._digests = {}

    async def _serve(self, reader, writer):
        replies, upstream = await asyncio.open_unix_connection(self._socket)
        pumps = [
            asyncio.create_task(self._pump(reader, upstream, self._rewrite_request)),
            asyncio.create_task(self._pump(replies, writer, self._rewrite_reply)),
        ]
        try:
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
        finally:
            upstream.transport.abort()
            for pump in pumps:
                pump.cancel()
            await asyncio.gather(*pumps, return_exceptions=True)

    async def _pump(self, reader, writer, rewrite):
        rest = b""
        while chunk := await reader.read(1 << 20):
            frames, rest = split(rest + chunk)
            writer.write(b"".join(map(rewrite, frames)))
            await writer.drain()

    def _rewrite_request(self, frame):
        args = list(parse_request(frame))
        names = {b" ".join(args[:count]).decode(errors="replace").upper() for count in (1, 2)}
        if names & self._withheld:
            args[0] = b"WITHHELD"
        elif "EVAL" in names:
            source = self._rewrite_script(args[1])
            self._digests[_digest(args[1])] = _digest(source)
            args[1] = source
        elif "EVALSHA" in names:
            args[1] = self._digests.get(args[1], b"0" * 40)
        return pack(tuple(args))

    def _rewrite_script(self, source):
        if "script INFO" in self._withheld:
            prelude = _INTERCEPT_INFO % b"call('WITHHELD')"
        elif "run_id" in self._withheld:
            prelude = _INTERCEPT_INFO % b"(call(name, ...):gsub('run_id:', 'hidden:'))"
        else:
            return source
        start = source.index(b"\n") if source.startswith(b"#!") else 0
        return source[:start] + prelude + source[start:]

    def _rewrite_reply(self, frame):
        return frame.replace(b"\nrun_id:", b"\nhidden:") if "run_id" in self._withheld else frame
