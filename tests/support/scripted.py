"""A fake server with scripted replies, for errors that a real server cannot be made to produce.

    with ScriptedServer(GET=["-LOADING", bulk("x")]) as server:

Each command gets its replies in order, and the last one repeats. A str is sent as one line and
bytes are sent unchanged. ``SILENCE`` sends nothing, ``HANG_UP`` closes the connection, and a
function receives the command's arguments and returns the reply.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from support.servers.proxy import LoopThread, parse_request, split

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

    Reply = str | bytes | Callable[[tuple[bytes, ...]], str | bytes]

SILENCE = b"silence"
HANG_UP = b"hang up"


def bulk(text: str | bytes) -> bytes:
    """Encode a RESP bulk string."""
    data = text.encode() if isinstance(text, str) else text
    return b"$%d\r\n%s\r\n" % (len(data), data)


def info(run_id: str = "a" * 40, role: str = "master") -> Callable[[tuple[bytes, ...]], bytes]:
    """Replies to INFO."""

    def reply(args: tuple[bytes, ...]) -> bytes:
        if args[1:] == (b"server",):
            return bulk(f"# Server\r\nredis_version:7.2.4\r\nrun_id:{run_id}\r\n")
        return bulk(f"# Replication\r\nrole:{role}\r\nmaster_replid:{'b' * 40}\r\n")

    return reply


HELLO = b"%2\r\n" + bulk("server") + bulk("redis") + bulk("version") + bulk("7.2.4")


class ScriptedServer(LoopThread):
    """A server that answers each command from a script.

    Args:
        tcp: Listen on TCP instead of a Unix socket.
        **replies: The replies for each command. HELLO and INFO have defaults.
    """

    def __init__(self, *, tcp: bool = False, **replies: Any) -> None:
        super().__init__(tcp=tcp)
        self._replies: dict[str, list[Reply]] = {"HELLO": [HELLO], "INFO": [info()]}
        for verb, reply in replies.items():
            self._replies[verb] = list(reply) if isinstance(reply, list) else [reply]

    def set_replies(self, verb: str, *replies: Any) -> None:
        """Replace the replies for a command."""
        self._replies[verb] = list(replies)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        rest = b""
        while chunk := await reader.read(1 << 20):
            frames, rest = split(rest + chunk)
            for frame in frames:
                args = parse_request(frame)
                self.requests.append(args)
                self._notify()
                reply = self._choose(args)
                if reply == HANG_UP:
                    return
                if reply != SILENCE:
                    writer.write(reply.encode() + b"\r\n" if isinstance(reply, str) else reply)
            await writer.drain()

    def _choose(self, args: tuple[bytes, ...]) -> str | bytes:
        replies = self._replies.get(args[0].decode().upper(), ["-ERR unknown command"])
        reply = replies.pop(0) if len(replies) > 1 else replies[0]
        return reply if isinstance(reply, str | bytes) else reply(args)
