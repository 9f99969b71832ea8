"""Read one server's settings and statistics, tolerating commands that it restricts."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from fencepost._core import commands
from fencepost._core.port import Port
from fencepost._core.script import Call
from fencepost.errors import Denied, ServerError


@dataclass(frozen=True, slots=True)
class Node:
    """One server. On a cluster, ``routing_key`` is any key that the node owns."""

    io: Port
    routing_key: str = ""

    async def query(self, *args: str) -> Any:
        """Run a read-only command. Return None if the server forbids it or does not have it."""
        keys = (self.routing_key,) if self.routing_key else ()
        try:
            return await self.io.run(
                Call(args[0].lower(), args, commands.unchanged, keys, resend=True)
            )
        except (ServerError, Denied):
            return None

    async def info(self) -> dict[str, str]:
        """Return the fields of INFO, or nothing if the command is unavailable."""
        lines = decode(await self.query("INFO") or "").splitlines()
        return dict(line.split(":", 1) for line in lines if ":" in line)

    async def config(self, *names: str) -> dict[str, str]:
        """Return the named settings, or nothing if CONFIG is unavailable."""
        settings: dict[str, str] = {}
        for name in names:  # Redis 6.2 accepts only one name per call.
            reply = await self.query("CONFIG", "GET", name)
            if reply is None:
                break
            pairs = commands.parse_map(reply).items()
            settings |= {decode(key): decode(value) for key, value in pairs}
        return settings


def decode(value: Any) -> str:
    """Return a reply as text."""
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else str(value)
