"""A fake server for errors and malformed replies that a real server cannot be made to send."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from support.servers.proxy import LoopThread, split, words_of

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
    """Return a reply function for INFO."""

    def reply(request: tuple[bytes, ...]) -> bytes:
        if request[1:] == (b"server",):
            return bulk(f"# Server\r\nredis_version:7.2.4\r\nrun_id:{run_id}\r\n")
        return bulk(f"# Replication\r\nrole:{role}\r\nmaster_replid:{'b' * 40}\r\n")

    return reply


HELLO = b"%2\r\n" + bulk("server") + bulk("redis") + bulk("version") + bulk("7.2.4")


class ScriptedServer(LoopThread):
    """Replies to each command from a list, and repeats the last reply.

    A ``str`` is sent as one line, and ``bytes`` are sent unchanged. ``SILENCE`` sends nothing and
    ``HANG_UP`` disconnects. A function receives the request and returns the reply.

    Args:
        tcp: Listen on TCP instead of a Unix socket.
        **replies: Replies by command name. HELLO and INFO have defaults.
    """

    def __init__(self, *, tcp: bool = False, **replies: Any) -> None:
        super().__init__(tcp=tcp)
        self._replies: dict[str, list[Reply]] = {"HELLO": [HELLO], "INFO": [info()]}
        for command, given in replies.items():
            self._replies[command] = list(given) if isinstance(given, list) else [given]

    def say(self, command: str, *replies: Any) -> None:
        """Replace the replies for a command."""
        self._replies[command] = list(replies)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        rest = b""
        while chunk := await reader.read(1 << 20):
            frames, rest = split(rest + chunk)
            for frame in frames:
                request = words_of(frame)
                self.requests.append(request)
                self._note()
                reply = self._choose(request)
                if reply == HANG_UP:
                    return
                if reply != SILENCE:
                    writer.write(reply.encode() + b"\r\n" if isinstance(reply, str) else reply)
            await writer.drain()

    def _choose(self, request: tuple[bytes, ...]) -> str | bytes:
        replies = self._replies.get(request[0].decode().upper(), ["-ERR unknown command"])
        reply = replies.pop(0) if len(replies) > 1 else replies[0]
        return reply if isinstance(reply, str | bytes) else reply(request)
