"""Explain what a server's eviction settings mean for the keys that it holds now."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from fencepost.doctor.findings import Finding, Level, worst_first
from fencepost.doctor.sample import MemoryReport, SampledKey
from fencepost.doctor.server import EVICTION_FIX, NEARLY_FULL, check_eviction, check_memory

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
    if not report.limit:
        yield from check_memory({})
        return
    total = sum(key.size for key in report.sample)
    evictable = sum(key.size for key in _evictable(report))
    little_to_evict = evictable < 0.1 * total
    if little_to_evict:
        text = f"Only {evictable / total:.0%} of the memory has a TTL, so {report.policy} finds little to evict."
        yield Finding("warning", "memory", text, "Size maxmemory as you would for noeviction.")
    usage = f"{report.used / report.limit:.0%} of maxmemory is in use."
    if report.used >= NEARLY_FULL * report.limit:
        rejects = report.policy == "noeviction" or little_to_evict
        text = f"{usage} At 100%, {'writes are rejected' if rejects else 'keys are evicted'}."
        yield Finding("warning", "memory", text, "Raise maxmemory.")
    else:
        yield Finding("ok", "memory", usage)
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
        f"To free 10% of the memory, LRU would evict keys unused for {_duration(first[-1].idle or 0)} "
        f"or more ({_composition(first)}). The median idle time is {_duration(keys[len(keys) // 2].idle or 0)}."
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
            f"for {_duration((LFU_MAX - LFU_INITIAL) * decay * 60)}."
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


def _duration(seconds: float) -> str:
    for unit, length in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{seconds:.0f} s"
