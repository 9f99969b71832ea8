"""Compare the hit ratios of eviction policies on a trace, and recommend one."""

import heapq
from array import array
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from fencepost.errors import Refused
from fencepost.local.cache import POLICIES
from fencepost.local.entry import Entry

BELADY: Final = "belady"
# Prefer the default policy if its hit ratio is this close to the best.
_POLICY_TOLERANCE: Final = 0.01
# Recommend the smallest size with this fraction of the largest size's hits.
_SIZE_THRESHOLD: Final = 0.9
_DEFAULT_SIZE_FRACTIONS: Final = (0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.4)


def play(policy: str, trace: Iterable[int], size: int) -> float:
    """Return a policy's hit ratio on a trace, using the same code as ``LocalCache``."""
    instance = POLICIES[policy](size)
    saturation, record_hits, admit = instance.saturation, instance.record_hits, instance.admit
    table: dict[int, Entry] = {}
    hits = requests = 0
    for key in trace:
        requests += 1
        entry = table.get(key)
        if entry is None:
            entry = table[key] = Entry(key)
            for evicted in admit(entry):
                del table[evicted.key]  # type: ignore[arg-type]
        else:
            hits += 1
            if entry.freq < saturation:
                entry.freq += 1
            elif not saturation:
                record_hits((entry,))
    return hits / requests if requests else 0.0


def belady(trace: Sequence[int], size: int) -> float:
    """Return the optimal hit ratio for a cache that admits every key.

    The optimal policy evicts the key whose next request is furthest away. See Belady, "A study of
    replacement algorithms for a virtual-storage computer" (1966).
    """
    never = len(trace)
    following = array("Q", bytes(8 * never))
    seen: dict[int, int] = {}
    for position in range(never - 1, -1, -1):
        following[position] = seen.get(trace[position], never)
        seen[trace[position]] = position
    cached: dict[int, int] = {}  # The position of each key's next request.
    latest: list[tuple[int, int]] = []
    hits = 0
    for position, key in enumerate(trace):
        if key in cached:
            hits += 1
        elif len(cached) >= size:
            while True:
                negated_next, victim = heapq.heappop(latest)
                if cached.get(victim) == -negated_next:  # Otherwise this heap record is stale.
                    del cached[victim]
                    break
        cached[key] = following[position]
        heapq.heappush(latest, (-following[position], key))
    return hits / never if never else 0.0


@dataclass(frozen=True, slots=True)
class Simulation:
    """Hit ratios by cache size and policy."""

    requests: int
    keys: int
    sampled: float
    ratios: dict[int, dict[str, float]]

    @property
    def ceiling(self) -> float:
        """The hit ratio of an unbounded cache, which misses each key once."""
        return max(1 - self.keys / self.requests, 0.0)

    def recommend(self) -> tuple[str, int, str]:
        """Return the recommended policy and size, with an explanation."""
        sizes = sorted(self.ratios)

        def best(size: int) -> tuple[str, float]:
            online = {name: hit for name, hit in self.ratios[size].items() if name != BELADY}
            name = max(online, key=online.__getitem__)
            return name, online[name]

        largest = best(sizes[-1])[1]
        size = next(
            candidate for candidate in sizes if best(candidate)[1] >= _SIZE_THRESHOLD * largest
        )
        winner, reached = best(size)
        policy = winner
        found = self.ratios[size].get("s3fifo")
        if found is not None and reached - found <= _POLICY_TOLERANCE:
            policy = "s3fifo"
        reasons = [f"{size:,} entries hit {self.ratios[size][policy]:.1%} of the requests"]
        if size != sizes[-1]:
            reasons.append(f"{sizes[-1]:,} would hit {largest:.1%}")
        else:
            reasons.append("this is the largest size tested, so a larger cache may do better")
        if policy != winner:
            reasons.append(
                f"{winner} would hit {reached:.1%}, but its hits are slower"
                if winner in ("lru", "wtinylfu")
                else f"{winner} would hit about as often ({reached:.1%})"
            )
        elif policy != "s3fifo" and found is not None:
            reasons.append(f"the default policy, s3fifo, would hit {found:.1%}")
        optimum = self.ratios[size].get(BELADY)
        if optimum:
            reasons.append(f"the optimum is {optimum:.1%}")
        reasons.append(
            f"{1 - self.ceiling:.1%} of the requests are first accesses, which always miss"
        )
        return policy, size, "; ".join(reasons)


def simulate(
    trace: Sequence[int],
    policies: Sequence[str] = (),
    sizes: Sequence[int] = (),
    sampled: float = 1.0,
    requests: int | None = None,
    progress: Callable[[str, int], None] = lambda policy, size: None,
) -> Simulation:
    """Replay a trace for each combination of policy and cache size.

    Args:
        trace: Key ids, as returned by ``read_trace``.
        policies: Policy names. Defaults to all of them. Belady's optimum is always included.
        sizes: Cache sizes in entries. Defaults to a range from 0.5% to 40% of the distinct keys.
        sampled: The fraction of keys in the trace. Each size is scaled by it.
        requests: The total number of requests before sampling. A sample that misses popular keys
            has fewer requests than expected. As in SHARDS, the difference counts as hits.
        progress: Called with the policy and size before each replay.

    Raises:
        Refused: A policy is unknown, a size is too small for the sample, or ``requests`` is less
            than the length of the trace.
    """
    if unknown := [name for name in policies if name not in POLICIES]:
        raise Refused(f"unknown policy {unknown[0]!r}; choose from {', '.join(POLICIES)}")
    if not 0 < sampled <= 1:
        raise Refused(f"sampled must be above 0 and at most 1, got {sampled:g}")
    if requests is not None and requests < len(trace):
        raise Refused(
            f"requests must be at least the trace's length of {len(trace):,}, got {requests:,}"
        )
    expected = len(trace) if requests is None else max(round(requests * sampled), 1)

    def adjusted(hit: float) -> float:
        return min(max(1 - len(trace) * (1 - hit) / expected, 0.0), 1.0)

    keys = len(set(trace))
    chosen = sizes or [
        max(round(keys * fraction / sampled), round(1 / sampled))
        for fraction in _DEFAULT_SIZE_FRACTIONS
    ]
    ratios: dict[int, dict[str, float]] = {}
    for size in sorted(set(chosen)):
        scaled = round(size * sampled)
        if scaled < 1:
            raise Refused(
                f"a cache of {size} entries is too small for a sample of {sampled:g} of the keys"
            )
        row = ratios[size] = {}
        for policy in policies or POLICIES:
            progress(policy, size)
            row[policy] = adjusted(play(policy, trace, scaled))
        progress(BELADY, size)
        row[BELADY] = adjusted(belady(trace, scaled))
    return Simulation(expected, keys, sampled, ratios)
