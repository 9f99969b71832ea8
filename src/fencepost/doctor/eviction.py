"""Explain what a server's eviction settings mean for the keys that it holds now.

``OBJECT``, ``PTTL`` and ``MEMORY USAGE`` do not count as accesses, so sampling does not change which
keys the server evicts. Keys are read in small batches, and only a nearly full server is scanned.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from fencepost._core import commands
from fencepost._core.keys import escape
from fencepost._core.port import Port
from fencepost.doctor.findings import Finding, Level, worst_first
from fencepost.doctor.key_sizes import describe_other_keys
from fencepost.doctor.server import EVICTION_FIX, Node, check_eviction, check_memory, decode
from fencepost.errors import Denied, ServerError
from fencepost.operations.text import duration

LFU_INITIAL: Final = 5
LFU_MAX: Final = 255
# For each group of keys that must not be evicted: the features that use it, and the consequence.
_AT_RISK: Final = {
    "journal": (("likes", "write-behind"), "acknowledged changes that are not in SQL yet"),
    "fence": (
        ("locks", "elections"),
        "fencing counters, so a token can repeat if the clock is set back",
    ),
    "lease": (("locks", "elections"), "held locks, which lets a second holder in"),
    "jobs": (("jobs",), "jobs or their results"),
}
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
    other_keys: str = ""  # says so if other programs have filled the server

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
        other_keys=await describe_other_keys(Node(io), namespace),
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


def assess(report: MemoryReport) -> list[Finding]:
    """Return all findings, worst first."""
    findings = [*_policy(report), *_memory(report), *_ranking(report)]
    if report.unavailable:
        text = f"The sample is less precise because the server rejected {', '.join(report.unavailable)}."
        findings.append(Finding("warning", "sample", text, "Use an account that may run them."))
    return worst_first(findings)


def hits_to(counter: int, factor: int) -> int:
    """Return the expected number of hits that raise a new key's LFU counter to ``counter``.

    Each hit increments it with probability ``1 / ((counter - 5) * factor + 1)``. Decay is ignored.
    """
    steps = max(counter - LFU_INITIAL, 0)
    return steps + factor * steps * (steps - 1) // 2


def _evictable(report: MemoryReport) -> list[SampledKey]:
    volatile = report.policy.startswith("volatile-")
    return [key for key in report.sample if key.ttl is not None or not volatile]


def _policy(report: MemoryReport) -> Iterator[Finding]:
    policy = report.policy
    if policy in ("", "noeviction"):
        yield from check_eviction(policy)
        return
    volatile = policy.startswith("volatile-")
    # Each lease is also recorded without a TTL, and the clock replaces a fencing counter.
    at_risk = _AT_RISK.keys() - ({"lease", "fence"} if volatile else set())
    groups = Counter(key.group for key in _evictable(report) if key.group in at_risk)
    text = f"{policy} endangers none of the sampled keys"
    if not groups and volatile:
        yield Finding("ok", "eviction", f"{text}.")
    elif not groups:
        yield Finding("note", "eviction", f"{text}, but it is safe only for caches.", EVICTION_FIX)
    for group, count in groups.items():
        features, consequence = _AT_RISK[group]
        level: Level = "warning" if volatile else "danger"
        text = f"{policy} may evict {consequence} ({count} of {len(report.sample)} sampled keys)."
        yield Finding(level, "eviction", text, EVICTION_FIX, features)


def _memory(report: MemoryReport) -> Iterator[Finding]:
    yield check_memory(report.used, report.limit, report.policy, report.other_keys)
    total = sum(key.size for key in report.sample)
    evictable = sum(key.size for key in _evictable(report))
    if report.limit and evictable < 0.1 * total:
        text = f"Only {evictable / total:.0%} of the memory has a TTL, so {report.policy} finds little to evict."
        yield Finding("warning", "memory", text, "Size maxmemory as you would for noeviction.")
    if report.evicted:
        rate = report.evicted / max(report.uptime, 1)
        text = f"{report.evicted:,} keys were evicted since the server started ({rate:.3g} per second)."
        yield Finding("note", "memory", text)


def _ranking(report: MemoryReport) -> Iterator[Finding]:
    keys = _evictable(report)
    if "lru" in report.policy or report.policy == "noeviction":
        yield from _lru(report, [key for key in keys if key.idle is not None])
    elif "lfu" in report.policy:
        yield from _lfu(report, [key for key in keys if key.freq is not None])


def _tuning(text: str, fix: str = "") -> Finding:
    return Finding("warning" if fix else "note", "ranking", text, fix, ("cache",))


def _lru(report: MemoryReport, keys: list[SampledKey]) -> Iterator[Finding]:
    if not keys:
        return
    keys = sorted(keys, key=lambda key: -(key.idle or 0))
    first = _first_tenth(keys)
    yield _tuning(
        f"To free 10% of the memory, LRU would evict keys unused for {duration(first[-1].idle or 0)} "
        f"or more ({_composition(first)}). The median idle time is {duration(keys[len(keys) // 2].idle or 0)}."
    )
    if (samples := report.number("maxmemory-samples", 5)) < 5:
        yield _tuning(
            f"maxmemory-samples is {samples}, so the server often evicts recently used keys.",
            "Set it to 5 (the default), or to 10 for nearly exact LRU at slightly more CPU.",
        )


def _lfu(report: MemoryReport, keys: list[SampledKey]) -> Iterator[Finding]:
    factor, decay = report.number("lfu-log-factor", 10), report.number("lfu-decay-time", 1)
    yield _tuning(
        f"With lfu-log-factor {factor}, a counter reaches 10 after about {hits_to(10, factor):,} hits "
        f"and saturates after {hits_to(LFU_MAX, factor):,}."
    )
    if decay == 0:
        yield _tuning(
            "lfu-decay-time is 0, so keys that were once popular are never evicted.",
            "Set lfu-decay-time to 1 (minute).",
        )
    else:
        yield _tuning(
            f"With lfu-decay-time {decay}, an unused key with a saturated counter outranks a new key "
            f"for {duration((LFU_MAX - LFU_INITIAL) * decay * 60)}."
        )
    if not keys:
        return
    keys = sorted(keys, key=lambda key: key.freq or 0)
    first = _first_tenth(keys)
    yield _tuning(
        f"To free 10% of the memory, LFU would evict keys with counters up to {first[-1].freq} "
        f"({_composition(first)}). The median counter is {keys[len(keys) // 2].freq}."
    )
    saturated = sum((key.freq or 0) >= LFU_MAX - 5 for key in keys) / len(keys)
    cold = sum((key.freq or 0) <= LFU_INITIAL for key in keys) / len(keys)
    if saturated > 0.1:
        yield _tuning(
            f"{saturated:.0%} of the keys have a saturated counter, so LFU cannot rank them.",
            f"Raise lfu-log-factor to {max(factor, 1) * 10}.",
        )
    if cold > 0.9:
        yield _tuning(
            f"{cold:.0%} of the keys have a counter of at most {LFU_INITIAL}, so LFU evicts them at random.",
            "Lower lfu-log-factor or raise lfu-decay-time.",
        )


def _first_tenth(keys: list[SampledKey]) -> list[SampledKey]:
    """Return the shortest non-empty prefix that holds 10% of the keys' memory."""
    target = sum(key.size for key in keys) / 10
    count = size = 0
    while size < target or not count:
        size += keys[count].size
        count += 1
    return keys[:count]


def _composition(keys: list[SampledKey]) -> str:
    groups = Counter(key.group for key in keys)
    return ", ".join(f"{count / len(keys):.0%} {group}" for group, count in groups.most_common())
