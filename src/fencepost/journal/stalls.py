"""Shares the reason why changes wait with all processes, health checks and the dashboard.

A record names the shard's oldest change, and applies only while that change is pending. A successful
flush by any process therefore ends it without an extra request.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from fencepost._core import commands
from fencepost._core.aio import AsyncPort
from fencepost._core.port import Port, run_sync
from fencepost._core.sql_limits import Report
from fencepost.errors import FencepostError
from fencepost.journal.policy import describe
from fencepost.journal.protocol import Keys, Shard
from fencepost.journal.scripts import STALL

_TTL_MS: Final = 120_000
LOCKED: Final = "another transaction holds a lock"  # It begins the reason that a flush records.
LOCK_ADVICE: Final = (
    "A hook can skip a locked row with NOWAIT or SKIP LOCKED, but not by catching a lock timeout"
)


class Stall(NamedTuple):
    """The ``reason`` why changes wait. ``rejected`` means that the source itself is writable."""

    reason: str
    rejected: bool


def _key(keys: Keys) -> str:
    return f"{keys.epoch_record}:failure"


async def record_stall(io: Port, keys: Keys, reason: str, *, rejected: bool = False) -> None:
    """Record why a shard's changes wait, if the server can be reached."""
    with contextlib.suppress(FencepostError):
        await io.run(STALL((_key(keys), keys.since), (reason, int(rejected), _TTL_MS)))


def stuck_reporter(io: Port, shards: Sequence[Shard], log: Report) -> Report:
    """Return a function with which another thread reports that the caller's flush is stuck."""
    loop = asyncio.get_running_loop() if isinstance(io, AsyncPort) else None

    async def record(error: Exception) -> None:
        for shard in shards:  # The other shards wait behind that flush.
            await record_stall(io, shard.keys, describe(error))

    def report(error: Exception) -> None:
        if loop is None:
            run_sync(record(error))
        elif loop.is_running():
            asyncio.run_coroutine_threadsafe(record(error), loop)
        log(error)

    return report


async def read_stalls(io: Port, shards: Sequence[Keys]) -> list[Stall | None]:
    """Return the current stall of each shard."""
    calls: list[Any] = []
    for keys in shards:
        calls.append(commands.hmget(_key(keys), "reason", "rejected", "oldest"))
        calls.append(commands.least_score(keys.since))
    replies: list[Any] = await io.all(calls)
    return [
        Stall(reason, rejected == "1")
        if reason and first is not None and first <= float(oldest)
        else None
        for (reason, rejected, oldest), first in zip(replies[::2], replies[1::2], strict=True)
    ]


async def met_lock(io: Port, keys: Keys, within: float) -> bool:
    """Return whether a flush of the shard has left out a locked item in the last seconds."""
    calls: list[Any] = [commands.hmget(_key(keys), "reason"), commands.read("PTTL", _key(keys))]
    (reason,), ttl_ms = await io.all(calls)
    return bool(reason and reason.startswith(LOCKED) and _TTL_MS - ttl_ms < within * 1000)


async def read_failure(io: Port, shards: Sequence[Keys]) -> str:
    """Return why a journal's changes wait, or an empty string if flushes work."""
    return next((stall.reason for stall in await read_stalls(io, shards) if stall), "")
