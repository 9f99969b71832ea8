"""Collectors that expose the library's statistics at each scrape."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

if TYPE_CHECKING:
    from fencepost.hotkeys import HotKey

Stats = Callable[[], Mapping[str, Any]]

_CACHE_GAUGES: Final = {
    "load_p50": "Median duration of recent loads, in seconds.",
    "load_p99": "99th percentile of the duration of recent loads, in seconds.",
    "bypassed": "1 while the circuit breaker bypasses Redis.",
}
_LIKE_GAUGES: Final = {
    "dirty": "Unflushed items at this process's latest check.",
    "oldest": "Age of the oldest unflushed item at this process's latest check, in seconds.",
}
_JOB_COUNTERS: Final = {
    "begun": "Jobs started.",
    "late_ms": "Total lateness of started jobs, in milliseconds.",
    "done": "Jobs completed.",
    "failed": "Failed attempts.",
    "lost": "Claims lost while their job was running.",
    "refused": "Acknowledgements rejected because the claim had expired.",
}


class HotKeyCollector(Collector):
    """Exposes only the keys that are hot now, which bounds the ``key`` label."""

    def __init__(self, hot_keys: Callable[[], Iterable[HotKey]]) -> None:
        self._hot_keys = hot_keys

    def collect(self) -> Iterable[Metric]:
        description = "Calls per second to each hot key, across all processes."
        family = GaugeMetricFamily("fencepost_hot_calls", description, labels=["key", "kind"])
        for key in self._hot_keys():
            family.add_metric([key.name, "read"], key.reads)
            family.add_metric([key.name, "write"], key.writes)
        yield family


class LikeCollector(Collector):
    """Exposes ``likes.stats()`` as ``fencepost_likes_*``."""

    def __init__(self, stats: Stats) -> None:
        self._stats = stats

    def collect(self) -> Iterable[Metric]:
        stats = dict(self._stats())
        buckets = [(str(bound), count) for bound, count in stats.pop("flush_buckets").items()]
        yield HistogramMetricFamily(
            "fencepost_likes_flush_seconds",
            "Time from a flush's claim to its acknowledgement.",
            [*buckets, ("+Inf", stats.pop("flushes"))],
            stats.pop("flush_seconds"),
        )
        for name, value in sorted(stats.items()):
            if name in _LIKE_GAUGES:
                yield GaugeMetricFamily(f"fencepost_likes_{name}", _LIKE_GAUGES[name], value)
            elif isinstance(value, int | float):
                description = f"The {name} counter of likes.stats()."
                yield CounterMetricFamily(f"fencepost_likes_{name}", description, value)


class JobCollector(Collector):
    """Exposes a job worker's counters as ``fencepost_jobs_*``."""

    def __init__(self, counts: Stats) -> None:
        self._counts = counts

    def collect(self) -> Iterable[Metric]:
        counts = self._counts()
        for name, description in _JOB_COUNTERS.items():
            yield CounterMetricFamily(f"fencepost_jobs_{name}", description, counts.get(name, 0))


class CacheCollector(Collector):
    """Exposes ``cache.stats()`` as ``fencepost_cache_*``, with one series per cache."""

    def __init__(self, caches: Mapping[str, Stats]) -> None:
        self._caches = caches

    def collect(self) -> Iterable[Metric]:
        by_cache = {cache: stats() for cache, stats in self._caches.items()}
        for name in sorted({name for stats in by_cache.values() for name in stats}):
            kind = GaugeMetricFamily if name in _CACHE_GAUGES else CounterMetricFamily
            description = _CACHE_GAUGES.get(name, f"The {name} counter of cache.stats().")
            family = kind(f"fencepost_cache_{name}", description, labels=["cache"])
            for cache, stats in by_cache.items():
                if isinstance(value := stats.get(name, 0), int | float):
                    family.add_metric([cache], float(value))
            yield family
