"""The metrics that campus serves at ``/metrics``."""

from __future__ import annotations

import math
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, generate_latest
from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from fencepost import AsyncClient
from fencepost.integrations.prometheus import BacklogCollector, ProcessCollector

_OMITTED_LABELS: Final = ("likes", "queue")  # Campus has one like cache and one queue.
_METHODS: Final = frozenset({"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"})
_BUCKETS: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, math.inf)
_PUBLISH_INTERVAL: Final = 2.0


@dataclass(slots=True)
class _Series:
    """A counter, or a histogram whose ``total`` is the sum of its values."""

    total: float = 0
    buckets: list[int] = field(default_factory=lambda: [0] * len(_BUCKETS))
    created: float = field(default_factory=time.time)


def _creation_times_enabled() -> bool:
    """Return whether prometheus_client exports ``_created`` series. Its setting has no public getter."""
    (family,) = Counter("probe", "", registry=None).collect()
    return any(sample.name.endswith("_created") for sample in family.samples)


class Traffic(Collector):
    """The metrics that every request updates. Only the event loop does so, which needs no lock."""

    def __init__(self) -> None:
        self.likes: defaultdict[tuple[bool, bool], _Series] = defaultdict(_Series)
        """The calls by ``liked`` and ``changed``."""
        self._requests: defaultdict[tuple[str, str, int], _Series] = defaultdict(_Series)
        self._seconds: defaultdict[str, _Series] = defaultdict(_Series)

    def record(self, method: str, route: str | None, status: int, seconds: float) -> None:
        """Count a request. ``route`` is the matched path template, or None if none matched."""
        if route is None:
            method, route = "any", "none"
        elif method not in _METHODS:  # Clients choose the method, so it is not a safe label.
            method = "other"
        self._requests[method, route, status].total += 1
        histogram = self._seconds[route]
        histogram.buckets[bisect_left(_BUCKETS, seconds)] += 1
        histogram.total += seconds

    def collect(self) -> Iterable[Metric]:
        requests = CounterMetricFamily(
            "campus_requests", "HTTP requests.", labels=["method", "route", "status"]
        )
        for labels, series in self._requests.items():
            requests.add_metric([*map(str, labels)], series.total, series.created)
        meaning = "Time from the end of a request's headers to the end of its response."
        seconds = HistogramMetricFamily("campus_request_seconds", meaning, labels=["route"])
        for route, series in self._seconds.items():
            buckets = zip(map(floatToGoString, _BUCKETS), accumulate(series.buckets), strict=True)
            seconds.add_metric([route], [*buckets], series.total)
            seconds.add_sample(f"{seconds.name}_created", {"route": route}, series.created)
        meaning = "Likes and unlikes, by whether they had an effect."
        likes = CounterMetricFamily("campus_likes", meaning, labels=["action", "changed"])
        for (liked, changed), series in self.likes.items():
            values = ["like" if liked else "unlike", "yes" if changed else "no"]
            likes.add_metric(values, series.total, series.created)
        if not _creation_times_enabled():
            for family in (requests, seconds, likes):
                family.samples = [s for s in family.samples if not s.name.endswith("_created")]
        return requests, seconds, likes


class Metrics:
    """Metrics of this process, and gauges of the whole installation that each scrape updates."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self.exposed: Collector = self.registry
        """The per-process metrics to serve. With several workers, this combines all of them."""
        counter = partial(Counter, registry=self.registry)
        gauge = partial(Gauge, registry=self.registry)
        self.traffic = Traffic()
        self.registry.register(self.traffic)
        self.problems = counter("campus_problems", "Failed requests, by problem type.", ["kind"])
        self.redis_up = gauge("campus_like_server_up", "1 if Redis passed its latest check.")
        self.is_leader = gauge("campus_leader", "1 while this process runs the periodic tasks.")
        self.task_runs = counter(
            "campus_duty_runs",
            "Runs of periodic tasks: done, skipped (already done), refused (fenced off) or failed.",
            ["duty", "verdict"],
        )
        self.task_running = gauge("campus_duty_running", "1 while a periodic task runs.", ["duty"])

        self._library = ProcessCollector(keys=True, omit_labels=_OMITTED_LABELS)
        self.registry.register(self._library)
        self.backlog = BacklogCollector(omit_labels=_OMITTED_LABELS, auto_refresh=False)
        """Gauges of the whole installation, which need no ``worker`` label."""

    def instrument(self, client: AsyncClient) -> None:
        """Include the metrics of the client's caches, likes, jobs and locks."""
        self._library.add(client)
        self.backlog.add(client)

    def text(self) -> bytes:
        """Return all metrics in the Prometheus text format."""
        return generate_latest(self.exposed) + generate_latest(self.backlog)


class WorkerMetrics(Collector):
    """Shares snapshots through a directory, and labels each sample with its ``worker``.

    A scrape reaches only one worker, so this combines the metrics of all. The multiprocess mode of
    prometheus_client is not an option: it ignores custom collectors.

    Args:
        local: The metrics of this process.
        directory: A directory that all workers share.
        worker: The index of this worker.
    """

    def __init__(self, local: Collector, directory: Path, worker: int) -> None:
        self._local = local
        self._path = directory / f"{worker}.prom"

    async def publish(self) -> float:
        """Write this worker's snapshot and return the seconds until the next one."""
        self._write()
        return _PUBLISH_INTERVAL

    def _write(self) -> None:
        partial = self._path.with_suffix(".tmp")
        partial.write_bytes(generate_latest(self._local))
        partial.replace(self._path)

    def collect(self) -> Iterable[Metric]:
        # Only published values are served. Otherwise a counter could appear to decrease when the
        # next scrape reaches another worker.
        self._write()
        families: dict[str, Metric] = {}
        for path in sorted(self._path.parent.glob("*.prom")):
            for family in text_string_to_metric_families(path.read_text("utf-8")):
                empty = Metric(family.name, family.documentation, family.type)
                merged = families.setdefault(family.name, empty)
                for sample in family.samples:
                    labels = {**sample.labels, "worker": path.stem}
                    merged.add_sample(sample.name, labels, sample.value)
        return families.values()
