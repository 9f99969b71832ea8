"""Copies of a hot entry in several hash slots, which spread its reads over a cluster.

1. A copy expires at most ``copies_ttl`` after its entry was read. The absolute expiry is chosen before
   that read, so delayed, repeated or reordered writes of a copy are harmless.
2. After changing a key, a process reads the entry itself until all older copies have expired. It does
   the same when a key becomes hot, since it may have just changed the key.
3. A copy is used only if it is fresh and matches the header that this process last read from the
   entry. Otherwise the entry is read.

Other processes can return the previous value for up to ``copies_ttl``, plus the clock difference
between nodes.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any, Final

from fencepost._core import commands
from fencepost._core.port import Port
from fencepost._core.script import Call
from fencepost.cache.format import FINGERPRINT_BYTES
from fencepost.cache.protocol.lookup import CachedHeader, Fetch

_REWRITE_BELOW: Final = 0.75  # Copies are rewritten when less than this share of their TTL is left.


class CopyReader(CachedHeader):
    """Reads a random copy, and falls back to the entry."""

    __slots__ = ("_copies",)
    direct = False

    def __init__(self, entry: Call[Any], copies: tuple[Call[Any], ...]) -> None:
        self._copies = copies
        super().__init__(entry)

    async def read(self, fetch: Fetch, server_ms: Callable[[], float]) -> bytes | None:
        raw = await fetch(random.choice(self._copies), self.large)
        return raw if self.matches(raw, server_ms()) else await super().read(fetch, server_ms)


def _set_until(copy: str, raw: bytes, expires_ms: int) -> Call[Any]:
    return Call(
        "copy", ("SET", copy, raw, "PXAT", expires_ms), commands.unchanged, (copy,), resend=True
    )


async def write_copies(
    io: Port,
    entry: str,
    copies: tuple[str, ...],
    now_ms: int,
    ttl_ms: int,
    write: Callable[[str, bytes, int], Call[Any]] = _set_until,
) -> bool:
    """Copy an entry unless its copies are recent, and return whether it was copied.

    ``now_ms`` is the server time *before* this call. ``write`` builds the command for one copy.
    """
    raw, fingerprint, left_ms = await io.all(
        [
            commands.get(entry),
            commands.read("GETRANGE", copies[0], 0, FINGERPRINT_BYTES - 1),
            commands.read("PTTL", copies[0]),
        ]
    )
    if raw is None or (
        raw[:FINGERPRINT_BYTES] == fingerprint and left_ms > _REWRITE_BELOW * ttl_ms
    ):
        return False
    await io.all([write(copy, raw, now_ms + ttl_ms) for copy in copies])
    return True
