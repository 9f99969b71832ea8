"""Copies of a hot entry over several slots, so that its readers do not all ask one node.

What holds:

1. *A copy is never given more than ``ttl`` seconds after its entry was read.* Its end is a moment on the server's
   clock that is chosen before the entry is read; a copy that is written late is written with an end that is near, or
   over. So it does not matter who writes when, in which order, or how often.
2. *Who changes a key reads its entry afterwards*, and no copy, until every copy from before has ended by rule 1. So
   does a process for which a key has just become hot: it may have changed it a moment before.
3. *A copy is taken only where it is the very entry that the process knows*, byte by byte up to the value, and only
   while that is fresh. Where it is not, or there is none, the entry itself is read: it is the truth, and all that the
   cache promises holds of it.

What is not: other processes hear of no change; they may be given what was there before for up to ``ttl`` seconds.
Where copies live on several nodes, the difference of their clocks comes on top.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any, Final, TypeVar

from fencepost._core import commands
from fencepost._core.port import Port
from fencepost._core.script import Call
from fencepost.cache.entry import HEAD_BYTES, CachedHeader

T = TypeVar("T")
_AGAIN: Final = 0.75  # of its life: a copy that has less is laid anew
_MARGIN: Final = 0.1  # seconds: the server's clock is known by an estimate


class Copied(CachedHeader[T]):
    """An entry that has copies: a read asks one of them, by chance, and the entry where that is not the known one."""

    __slots__ = ("_copies",)
    plain = False

    def __init__(self, entry: Call[Any], copies: tuple[Call[Any], ...]) -> None:
        self._copies = copies
        super().__init__(entry)

    async def ask(self, server: Any, here: bool) -> bytes | None:
        run = server.run if self.big else server.run_shared
        raw: bytes | None = await run(random.choice(self._copies)) if here else None
        return raw if self.knows(raw, server.server_ms()) else await run(self.call)

    def ask_now(self, server: Any, here: bool) -> bytes | None:
        run = server.run if self.big else server.run_shared
        raw: bytes | None = run(random.choice(self._copies)) if here else None
        return raw if self.knows(raw, server.server_ms()) else run(self.call)


def until(copy: str, raw: bytes, end_ms: int) -> Call[Any]:
    """Write a copy that ends at a moment of the server's clock; one that is over is gone at once."""
    return Call("copy", ("SET", copy, raw, "PXAT", end_ms), commands.same, (copy,), None, True)


async def lay(
    io: Port,
    entry: str,
    copies: tuple[str, ...],
    now_ms: int,
    ttl_ms: int,
    write: Callable[[str, bytes, int], Call[Any]] = until,
) -> bool:
    """Write an entry's copies, unless somebody did so lately; whether it did.

    Args:
        io: The port.
        entry: The entry.
        copies: Its copies.
        now_ms: The server's clock *before* this: what is written late must not live longer for it.
        ttl_ms: How long after that a copy may be read.
        write: Makes the call that writes a copy.
    """
    raw, head, left_ms = await io.all(
        [
            commands.get(entry),
            commands.read("GETRANGE", copies[0], 0, HEAD_BYTES - 1),
            commands.read("PTTL", copies[0]),
        ]
    )
    if raw is None or (raw[:HEAD_BYTES] == head and left_ms > _AGAIN * ttl_ms):
        return False
    await io.all([write(copy, raw, now_ms + ttl_ms) for copy in copies])
    return True
