"""Reads how much memory a server has, and finds default budgets that are unsafe on it."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from fencepost._core.port import Port
from fencepost.errors import Denied, ServerError
from fencepost.journal.protocol import ask_server
from fencepost.likes.options import LikeOptions
from fencepost.likes.protocol.shard import Shard

DEFAULT_SHARE: Final = 0.25  # Of maxmemory, for a whole table. Jobs and caches keep the rest.


class ServerMemory(NamedTuple):
    """A server's memory in bytes. ``limit`` is 0 if there is none, and None if it is hidden."""

    limit: int | None
    used: int
    peak: int
    evicts: bool


async def read_memory(io: Port, shard: Shard) -> ServerMemory:
    """Return the memory of the server that stores a shard."""
    info = await _info(io, shard, "memory")
    used = _number(info, b"used_memory") or 0
    return ServerMemory(
        limit=_number(info, b"maxmemory"),
        used=used,
        peak=_number(info, b"used_memory_peak") or used,
        evicts=b"maxmemory_policy:noeviction" not in info,
    )


async def read_evictions(io: Port, shard: Shard) -> int:
    """Return the number of keys that the server of a shard has evicted, or 0 if it hides that."""
    return _number(await _info(io, shard, "stats"), b"evicted_keys") or 0


def risk_of_defaults(limit: int | None, caches: int) -> str | None:
    """Describe the risk of sweeping ``caches`` like caches without ``memory``, if there is one."""
    default = LikeOptions().memory_budget
    if limit is None:
        return (
            f"the server hides its maxmemory, so a sweep may load {default / 1e6:.0f} MB and push "
            "out other keys"
        )
    total = caches * min(default, DEFAULT_SHARE * limit)
    if total > limit / 2:
        return (
            f"the default budgets of {caches} like caches add up to {total / 1e6:.1f} MB, which is "
            f"more than half of the server's maxmemory of {limit / 1e6:.1f} MB"
        )
    return None


async def _info(io: Port, shard: Shard, section: str) -> bytes:
    try:
        return bytes(await ask_server(io, shard, "INFO", section))
    except (ServerError, Denied):  # Some managed servers forbid INFO.
        return b""


def _number(info: bytes, name: bytes) -> int | None:
    found = re.search(rb"\b%b:(\d+)" % name, info)
    return int(found[1]) if found else None
