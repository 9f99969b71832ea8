"""Count the sampled calls of one process between two merges."""

from __future__ import annotations

import json
import math
import threading
from collections import Counter
from typing import Final, NamedTuple

from fencepost._core.sampling import Sampler
from fencepost.hotkeys.options import HotKeysOptions
from fencepost.hotkeys.sketch import SpaceSaving

_BATCH: Final = 1024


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
