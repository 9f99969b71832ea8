"""Collect a server's memory settings and a random sample of its keys.

``OBJECT``, ``PTTL`` and ``MEMORY USAGE`` do not count as accesses, so sampling does not change which
keys the server evicts. The keyspace is never scanned, and keys are read in small batches.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from fencepost._core import commands
from fencepost._core.keys import escape
from fencepost._core.port import Port
from fencepost.doctor.node import Node, decode
from fencepost.errors import Denied, ServerError

SETTINGS: Final = (
    "maxmemory",
    "maxmemory-policy",
    "maxmemory-samples",
    "lfu-decay-time",
    "lfu-log-factor",
)
_BATCH: Final = 50
_LOCKS: Final = ("lock", "semaphore", "rwlock")
# Key suffixes, as defined in fencepost._core.keys.
_LIKE_JOURNAL_KINDS: Final = ("P", "Q", "D", "E")
_DISPOSABLE_CACHE_KINDS: Final = ("", "v", "l", "m", "w")
_KEY_MISSING: Final = -2  # a reply of PTTL


@dataclass(frozen=True, slots=True)
class SampledKey:
    """One key of the sample."""

    group: str
    ttl: float | None  # seconds, or None if the key does not expire
    size: int  # bytes
    idle: float | None = None  # seconds since the last access, except under LFU
    freq: int | None = None  # the logarithmic access counter, under LFU


@dataclass(frozen=True, slots=True)
class MemoryReport:
    """A server's memory settings and statistics, with a sample of its keys."""

    settings: dict[str, str]  # empty if CONFIG is unavailable
    used: int  # bytes
    limit: int  # bytes, or 0 for no limit
    policy: str  # empty if the server does not report it
    keys: int
    expiring: int
    evicted: int  # keys evicted since the server started
    uptime: float
    sample: tuple[SampledKey, ...] = ()
    unavailable: tuple[str, ...] = ()  # sampling commands that the server rejected

    def number(self, name: str, default: int) -> int:
        """Return an integer setting, or ``default`` if it is unknown."""
        return int(self.settings.get(name, default))


def group_of(key: str, namespace: str) -> str:
    """Classify a key as ``journal``, ``lease``, ``fence``, ``jobs``, ``cache`` or ``other``."""
    prefix = "{" + escape(namespace) + ":"
    if not key.startswith(prefix):
        return "other"
    part, _, rest = key[len(prefix) :].partition(":")
    kind = rest.rpartition("}")[2].removeprefix(":")
    last = kind.rpartition(":")[2]
    if part == "likes":
        return "journal" if kind[:1] in _LIKE_JOURNAL_KINDS else "cache"
    if part == "jobs":
        return "jobs"
    if part in _LOCKS:
        return "fence" if kind == "n" else "lease"
    if part == "cache":
        return "cache" if last in _DISPOSABLE_CACHE_KINDS else "journal"
    return "other"


async def collect(
    io: Port, namespace: str, count: int, progress: Callable[[int], None] = lambda done: None
) -> MemoryReport:
    """Read a server's memory settings and sample its keys.

    Args:
        io: The port to the server.
        namespace: The namespace whose keys are classified by feature.
        count: The sample size. A key may be drawn more than once.
        progress: Called with the number of keys sampled so far.
    """
    await io.run(commands.raw("PING"))  # Report wrong credentials as an error, not a restriction.
    settings, info = await Node(io).config(*SETTINGS), await Node(io).info()
    databases = [value for name, value in info.items() if re.fullmatch(r"db\d+", name)]
    policy = info.get("maxmemory_policy", settings.get("maxmemory-policy", ""))
    sample: list[SampledKey] = []
    unavailable: set[str] = set()
    for done in range(0, count, _BATCH):
        size = min(_BATCH, count - done)
        sample += await _sample(io, namespace, size, "lfu" in policy, unavailable)
        progress(done + size)
    return MemoryReport(
        settings=settings,
        used=int(info.get("used_memory", 0)),
        limit=int(info.get("maxmemory", 0)),
        policy=policy,
        keys=sum(_field(line, "keys") for line in databases),
        expiring=sum(_field(line, "expires") for line in databases),
        evicted=int(info.get("evicted_keys", 0)),
        uptime=float(info.get("uptime_in_seconds", 0)),
        sample=tuple(sample),
        unavailable=tuple(sorted(unavailable)),
    )


async def _sample(
    io: Port, namespace: str, count: int, lfu: bool, unavailable: set[str]
) -> list[SampledKey]:
    """Sample one batch of keys, and add the commands that were rejected to ``unavailable``."""

    async def run(command: str, arguments: list[tuple[Any, ...]]) -> list[Any]:
        calls = [commands.raw(*command.split(), *args) for args in arguments]
        replies = await io.all(calls, return_exceptions=True) if calls else []
        for reply in replies:
            if isinstance(reply, ServerError | Denied):
                unavailable.add(command)
            elif isinstance(reply, BaseException):
                raise reply
        return [None if isinstance(reply, BaseException) else reply for reply in replies]

    keys = [(key,) for key in await run("RANDOMKEY", [()] * count) if key is not None]
    sizes = await run("MEMORY USAGE", keys)
    ranks = await run("OBJECT FREQ" if lfu else "OBJECT IDLETIME", keys)
    ttls = await run("PTTL", keys)
    return [
        SampledKey(
            group_of(decode(key), namespace),
            ttl=None if ttl < 0 else ttl / 1000,
            size=size or 1,  # Without MEMORY USAGE, all keys weigh the same.
            idle=None if lfu else rank,
            freq=rank if lfu else None,
        )
        for (key,), ttl, size, rank in zip(keys, ttls, sizes, ranks, strict=True)
        if ttl not in (None, _KEY_MISSING)
    ]


def _field(line: str, name: str) -> int:
    match = re.search(rf"\b{name}=(\d+)", line)
    return int(match[1]) if match else 0
