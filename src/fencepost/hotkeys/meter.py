"""Count the sampled calls of one process between two merges.

The Space-Saving sketch finds the most frequent keys in bounded memory. A new key replaces the key
with the smallest count and inherits that count as its ``error`` (Metwally, Agrawal and El Abbadi,
ICDT 2005). With m counters and n events:

- The true count of a tracked key is between ``count - error`` and ``count``.
- An untracked key occurred at most ``floor`` times, and ``floor`` is at most n / m.

Reports use the lower bound. Its sum over several processes is too low by at most the sum of their
floors (Agarwal et al., "Mergeable Summaries", PODS 2012).

Keys with equal counts share a bucket. The smallest bucket is found by counting upwards, which takes
one amortized step per event.
"""

import json
import math
import threading
from collections import Counter
from dataclasses import dataclass
from typing import Final, NamedTuple

from fencepost._core.sampling import Sampler
from fencepost.hotkeys.options import HotKeysOptions

_BATCH: Final = 1024


@dataclass(slots=True)
class Count:
    """The counter of one key."""

    count: int
    error: int
    writes: int

    @property
    def confirmed(self) -> int:
        """The calls that were observed while the key was tracked."""
        return self.count - self.error


class SpaceSaving:
    """Tracks at most ``size`` keys in amortized O(1) time per event. It is not thread-safe."""

    __slots__ = ("_buckets", "_minimum", "counts", "events", "size")

    def __init__(self, size: int) -> None:
        self.size = size
        self.events = 0
        self.counts: dict[str, Count] = {}
        self._buckets: dict[int, dict[str, None]] = {}
        self._minimum = 0

    def add(self, key: str, write: bool = False, times: int = 1) -> None:
        """Count ``times`` occurrences of a key."""
        self.events += times
        counter = self.counts.get(key)
        if counter is None:
            error = 0
            if len(self.counts) >= self.size:
                error = self._minimum
                self._evict()
            counter = self.counts[key] = Count(error, error, 0)
            if not error:
                self._minimum = 1  # The loop below finds the real minimum.
        else:
            self._leave_bucket(key, counter.count)
        counter.count += times
        counter.writes += times * write
        self._buckets.setdefault(counter.count, {})[key] = None
        while self._minimum not in self._buckets:
            self._minimum += 1

    @property
    def floor(self) -> int:
        """An upper bound on the count of any untracked key."""
        return self._minimum if len(self.counts) >= self.size else 0

    def top(self, n: int) -> tuple[list[tuple[str, Count]], int]:
        """Return the ``n`` highest confirmed counts, and a bound on the undercount of any key."""
        ranked = sorted(self.counts.items(), key=lambda item: (-item[1].confirmed, item[0]))
        rest = max((counter.count for _, counter in ranked[n:]), default=0)
        # A returned key can be undercounted by its own error.
        error = max((counter.error for _, counter in ranked[:n]), default=0)
        return ranked[:n], max(rest, error, self.floor)

    def _leave_bucket(self, key: str, count: int) -> None:
        bucket = self._buckets[count]
        del bucket[key]
        if not bucket:
            del self._buckets[count]

    def _evict(self) -> None:
        key = next(iter(self._buckets[self._minimum]))  # The least recently seen of them.
        self._leave_bucket(key, self._minimum)
        del self.counts[key]


class Row(NamedTuple):
    """One key's confirmed calls per second in one process. ``calls`` includes ``writes``."""

    name: str
    calls: int
    writes: int


class Report(NamedTuple):
    """The busiest keys of a process. Any key's rate is at most ``floor`` above its reported rate."""

    floor: int
    rows: tuple[Row, ...]

    def text(self) -> str:
        """Encode the report for the merge script."""
        return json.dumps([self.floor, *(field for row in self.rows for field in row)])


class Meter:
    """A thread-safe counter of samples, starting at the local time ``now``."""

    def __init__(self, options: HotKeysOptions, now: float) -> None:
        self.options = options
        self._lock = threading.Lock()
        self._began = now
        self._sketch = SpaceSaving(options.counters)
        self._pending: list[tuple[str, str, bool]] = []
        self._origins: dict[str, tuple[str, str]] = {}

    def sampler(self, label: str) -> Sampler:
        """Create the sampler for one cache."""
        return Sampler(label, self.options.every, self.record)

    def record(self, label: str, key: str, write: bool) -> None:
        """Buffer a sample without locking. A race can lose a sample, but favours no key."""
        pending = self._pending
        pending.append((label, key, write))
        if len(pending) >= _BATCH:
            self._flush()

    def _flush(self) -> None:
        """Add the buffered samples to the sketch. Grouping equal samples is several times faster."""
        with self._lock:
            pending, self._pending = self._pending, []
            for (label, key, write), times in Counter(pending).items():
                # Labels are escaped, so they never contain NUL.
                self._sketch.add(f"{label}\0{key}", write, times)

    def take_report(self, now: float) -> Report:
        """Return the rates since the previous report, and start a new interval."""
        options = self.options
        self._flush()
        with self._lock:
            sketch, self._sketch = self._sketch, SpaceSaving(options.counters)
            began, self._began = self._began, now
        # A very short interval would inflate the rates.
        scale = options.every / max(now - began, options.interval / 4)
        top, rest = sketch.top(options.rows)
        rows, origins = [], {}
        for key, counter in top:
            label, _, name = key.partition("\0")
            shown = options.shown(label, name)
            origins[shown] = (label, name)
            if calls := math.floor(counter.confirmed * scale):
                rows.append(Row(shown, calls, math.floor(counter.writes * scale)))
        self._origins = origins
        return Report(math.ceil(rest * scale) + bool(sketch.events), tuple(rows))

    def origin(self, name: str) -> tuple[str, str] | None:
        """Return the cache label and the key behind a name in this process's latest report."""
        return self._origins.get(name)
