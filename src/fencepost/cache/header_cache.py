"""The fast path of a hit: recognizing an entry that this process has already parsed."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, ClassVar, Final

from msgspec import Struct

from fencepost._core.script import Call
from fencepost.cache.format import Unreadable, decode_metadata
from fencepost.cache.protocol.lookup import early_refresh_start

Fetch = Callable[[Call[Any], bool], Awaitable[bytes | None]]
"""Runs a ``GET``. The second argument states whether a large reply is expected."""

_LARGE_BYTES: Final = 64 * 1024


class Snapshot(Struct, frozen=True, gc=False):
    """The bytes before an entry's value, its format letter, two server times and its fingerprint."""

    prefix: bytes
    format: str
    early_refresh_start: float
    fresh_until: int
    fields: bytes = b""


NO_SNAPSHOT: Final = Snapshot(b"?", "", 0.0, 0)  # It matches no entry and is never fresh.


class CachedHeader:
    """The prepared ``GET`` of a key, and the header that it last returned.

    The bytes before the value are the same for as long as the entry is. A hit therefore only has to
    compare them, check the clock and decode the value.
    """

    __slots__ = ("call", "large", "snapshot")
    direct: ClassVar[bool] = True  # False in subclasses that first try a copy or a replica.

    def __init__(self, call: Call[Any]) -> None:
        self.call = call
        self.large = False  # A large reply would delay the reads that it is batched with.
        self.snapshot = NO_SNAPSHOT  # Replaced as a whole, because other threads read it.

    def update(self, key: str, raw: bytes, beta: float) -> Snapshot:
        """Parse and remember a new entry. Tagged, negative and invalid entries get no snapshot."""
        snapshot = NO_SNAPSHOT
        try:
            stored = decode_metadata(raw)
        except Unreadable:
            pass
        else:
            header = stored.header
            if header.key == key and not header.tag_versions and not header.negative:
                refresh_start = early_refresh_start(stored, beta)
                snapshot = Snapshot(
                    raw[: stored.offset],
                    header.format,
                    refresh_start,
                    stored.fresh_until,
                    header.fields,
                )
        self.snapshot, self.large = snapshot, len(raw) > _LARGE_BYTES
        return snapshot

    def matches(self, raw: bytes | None, now_ms: float) -> bool:
        """Return whether ``raw`` is the remembered entry and is still fresh."""
        snapshot = self.snapshot
        return raw is not None and raw.startswith(snapshot.prefix) and now_ms < snapshot.fresh_until

    async def read(self, fetch: Fetch, server_ms: Callable[[], float]) -> bytes | None:
        """Read the entry. Subclasses for hot keys try another location first."""
        return await fetch(self.call, self.large)
