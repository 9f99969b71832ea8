"""Counts a like cache's flush and load events. Liking a cached item emits no event."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from itertools import accumulate
from typing import Any, Final

from fencepost.observe import ColdLoad, DirtyDrain, Event, Flushed, FlushRefused, Hook

FLUSH_BUCKETS: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
"""The upper bounds of the flush duration histogram, in seconds."""
_COUNTED: Final = {
    Flushed: "flushes",
    FlushRefused: "flush_refused",
    ColdLoad: "cold_loads",
    DirtyDrain: "dirty_drains",
}


class LikeCounters:
    """Counts events in ``totals``, and forwards each to the hook ``client``."""

    def __init__(self, client: Hook) -> None:
        self._client, self._durations = client, Counter[int]()
        self.totals = {
            **dict.fromkeys(_COUNTED.values(), 0),
            "differences": 0,
            "flush_seconds": 0.0,
        }

    def record(self, event: Event) -> None:
        """Count an event. The shards report to this method."""
        if name := _COUNTED.get(type(event)):
            self.totals[name] += 1
        if isinstance(event, Flushed):
            self.totals["flush_seconds"] += event.seconds
            self._durations[bisect_left(FLUSH_BUCKETS, event.seconds)] += 1
        if self._client.listener is not None:
            self._client.listener(event)

    def as_dict(self) -> dict[str, Any]:
        """Return the counters for ``stats()``. ``flush_buckets`` is a cumulative histogram."""
        counts = accumulate(self._durations[index] for index in range(len(FLUSH_BUCKETS)))
        return {**self.totals, "flush_buckets": dict(zip(FLUSH_BUCKETS, counts, strict=True))}
