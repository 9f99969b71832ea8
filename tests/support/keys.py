"""List the keys of a server or a cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable


async def keys_like(command: Callable[..., Awaitable[Any]], pattern: str) -> set[bytes]:
    """Return all keys that match a glob pattern."""
    found: set[bytes] = set()
    cursor: bytes | int = 0
    while True:
        cursor, batch = await command("SCAN", cursor, "MATCH", pattern, "COUNT", 10_000)
        found.update(batch)
        if not int(cursor):
            return found
