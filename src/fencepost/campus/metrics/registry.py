"""The metrics that campus serves at ``/metrics``."""

from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest
from prometheus_client.core import Metric
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.registry import Collector

from fencepost import AsyncClient
from fencepost.integrations.prometheus import BacklogCollector, ProcessCollector

_OMITTED_LABELS: Final = ("likes", "queue")  # Campus has one like cache and one queue.
_METHODS: Final = frozenset({"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"})
_BUCKETS: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
_PUBLISH_INTERVAL: Final = 2.0


class Metrics:
    """Metrics of this process, and gauges of the whole installation that each scrape updates."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self.exposed: Collector = self.registry
        """The per-process metrics to serve. With several workers, this combines all of them."""
        counter = partial(Counter, registry=self.registry)
        gauge = partial(Gauge, registry=self.registry)
        self._requests = counter("campus_requests", "HTTP requests.", ["method", "route", "status"])
        self._request_seconds = Histogram(
            "campus_request_seconds",
            "Time from the end of a request's headers to the end of its response.",
            ["route"],
            registry=self.registry,
            buckets=_BUCKETS,
        )
        self._likes = counter(
            "campus_likes",
            "Likes and unlikes, by whether they had an effect.",
            ["action", "changed"],
        )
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

    def record_request(self, method: str, route: str | None, status: int, seconds: float) -> None:
        """Count a request. ``route`` is the matched path template, or None if none matched."""
        if route is None:
            method = "any"
            route = "none"
        elif method not in _METHODS:  # Clients choose the method, so it is not a safe label.
            method = "other"
        self._requests.labels(method, route, status).inc()
        self._request_seconds.labels(route).observe(seconds)

    def record_like(self, *, liked: bool, changed: bool) -> None:
        """Count a like or an unlike."""
        self._likes.labels("like" if liked else "unlike", "yes" if changed else "no").inc()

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
