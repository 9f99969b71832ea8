"""Counts a like cache's flush and load events. Liking a cached item emits no event."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Any, Final

from fencepost.observe import ColdLoad, DirtyDrain, Event, Flushed, FlushRefused, Hook

FLUSH_BUCKETS: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
"""The upper bounds of the flush duration histogram, in seconds."""


@dataclass(slots=True)
class LikeCounters:
    """Totals since the process started.

    Args:
        client: The client's hook, to which every event is forwarded.
    """

    client: Hook
    flushes: int = 0
    flush_seconds: float = 0.0
    flush_refused: int = 0
    cold_loads: int = 0
    dirty_drains: int = 0
    differences: int = 0
    _buckets: Counter[float] = field(default_factory=Counter)

    def hook(self) -> Hook:
        """Return the hook that the shards report to."""
        return Hook(self._record)

    def _record(self, event: Event) -> None:
        match event:
            case Flushed():
                self.flushes += 1
                self.flush_seconds += event.seconds
                bucket = next((bound for bound in FLUSH_BUCKETS if event.seconds <= bound), None)
                if bucket is not None:
                    self._buckets[bucket] += 1
            case FlushRefused():
                self.flush_refused += 1
            case ColdLoad():
                self.cold_loads += 1
            case DirtyDrain():
                self.dirty_drains += 1
        if self.client.listener is not None:
            self.client.listener(event)

    def as_dict(self) -> dict[str, Any]:
        """Return the counters for ``stats()``. ``flush_buckets`` is a cumulative histogram."""
        total, buckets = 0, {}
        for bound in FLUSH_BUCKETS:
            total += self._buckets[bound]
            buckets[bound] = total
        return {
            "flushes": self.flushes,
            "flush_seconds": self.flush_seconds,
            "flush_buckets": buckets,
            "flush_refused": self.flush_refused,
            "cold_loads": self.cold_loads,
            "dirty_drains": self.dirty_drains,
            "differences": self.differences,
        }
