"""Combines the events and statistics of any number of clients in this process."""

import threading
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, Literal, TypeAlias
from weakref import WeakKeyDictionary

from fencepost import AsyncClient, Client, Refused, observe
from fencepost.integrations._metrics import model, stats
from fencepost.integrations._metrics.model import Labels, LabelValues, Metric, Samples
from fencepost.local import LocalCache
from fencepost.observe.components import Components

LocalCaches: TypeAlias = Mapping[str, LocalCache[Any, Any]]

_LEADER: Final = Metric("gauge", "election", "leader", "1 while this process leads.", ("election",))
METRICS: Final = [*stats.METRICS, _LEADER]

EVENT_METRICS: Final[list[Metric]] = []


class ProcessMetrics:
    """The metrics of this process.

    Args:
        labels: Bounds the label values.
        record: Receives each measurement of ``EVENT_METRICS`` when it occurs.
        keys: Whether to export the names of hot keys.
    """

    def __init__(
        self, labels: Labels, record: Callable[[Metric, float, LabelValues], None], *, keys: bool
    ) -> None:
        self._labels = labels
        self._record = record
        self._keys = keys
        self._clients = Components()
        self._components = Components()
        self._local_caches: LocalCaches = {}
        self._terms: dict[LabelValues, set[tuple[str, int]]] = {}
        self._lock = threading.Lock()
        self._totals: Samples = {}
        self._last_read = WeakKeyDictionary[object, dict[Metric, float]]()

    def add(self, client: model.AnyClient) -> None:
        """Measure a client. Adding it again has no effect."""
        model.check_client(client)
        if client not in self._clients:
            self._clients.add(client)
            client.observe(self._on_event)
            if isinstance(client, Client | AsyncClient):
                client._components.watch(self._components.add)

    def add_local_caches(self, caches: LocalCaches) -> None:
        """Measure in-process caches, which belong to no client."""
        for name in caches:
            if not (isinstance(name, str) and isinstance(caches[name], LocalCache)):
                raise Refused("local_caches must map names to LocalCache objects")
        self._local_caches = {**self._local_caches, **caches}

    def _on_event(self, event: observe.Event) -> None:
        for metric, value, labels in measurements(event):
            self._record(metric, value, self._labels.values(metric, labels))
        if isinstance(event, (observe.TermStarted, observe.TermEnded)):
            terms = self._terms.setdefault(self._labels.values(_LEADER, [event.election]), set())
            update = terms.add if isinstance(event, observe.TermStarted) else terms.discard
            update((event.election, event.fence))

    def read(self) -> Samples:
        """Return the current values of ``METRICS``. This does no I/O."""
        samples: Samples = {
            _LEADER: {labels: float(bool(terms)) for labels, terms in self._terms.copy().items()}
        }
        for name, cache in self._local_caches.items():
            for metric, value, labels in stats.read_local(cache, name):
                self._labels.add(samples, metric, value, *labels)
        with self._lock:
            for component in self._components:
                last = self._last_read.setdefault(component, {})
                for metric, value, labels in stats.read(component, keys=self._keys):
                    if metric.kind == "gauge":
                        self._labels.add(samples, metric, value, *labels)
                    elif (increase := value - last.get(metric, 0)) >= 0:
                        # Summing increases keeps a total from falling when a component is freed.
                        self._labels.add(self._totals, metric, increase, *labels)
                        last[metric] = value
            return samples | {metric: dict(series) for metric, series in self._totals.items()}


# -- The counters and histograms that a client's events update.


def _define(
    kind: Literal["counter", "histogram"], name: str, description: str, *labels: str
) -> Metric:
    feature, name = name.split(".")
    EVENT_METRICS.append(metric := Metric(kind, feature, name, description, labels))
    return metric


_TASK: Final = ("queue", "task")
_LOADS = _define("histogram", "cache.load_seconds", "Duration of loads.", "cache", "outcome")
_REJECTIONS = _define(
    "counter", "cache.rejections", "Loaded values rejected as possibly outdated.", "cache", "reason"
)
_SAVES = _define("histogram", "write_behind.flush_seconds", "Duration of flushes.", "cache")
_FLUSHES = _define("histogram", "likes.flush_seconds", "Duration of flushes.", "likes")
_LEASES_LOST = _define("counter", "lock.leases_lost", "Leases lost before they were released.")
_RENEWALS_LATE = _define("counter", "lock.renewals_late", "Lease renewals that started late.")
_LEADER_CHANGES = _define(
    "counter", "election.changes", "Terms that were won, released or lost.", "election", "change"
)
_SENT = _define("counter", "jobs.sent", "Jobs sent without the outbox.", *_TASK, "outcome")
_ATTEMPTS = _define("counter", "jobs.attempts", "Attempts that have ended.", *_TASK, "outcome")
_LATENESS = _define("histogram", "jobs.lateness_seconds", "Time from due to claimed.", *_TASK)
_RUNS = _define("histogram", "jobs.run_seconds", "Duration of attempts.", *_TASK)
_RECLAIMED = _define("counter", "jobs.reclaimed", "Jobs found with an expired lease.", "queue")
_OPENED = _define("counter", "connections.opened", "Connections opened.", "reconnect")
_CLOSED = _define("counter", "connections.closed", "Connections that ended.")


def measurements(event: observe.Event) -> Iterator[tuple[Metric, float, LabelValues]]:
    """Yield the metric, value and labels of each measurement in an event."""
    match event:
        case observe.Refresh():
            yield _LOADS, max(event.read_ended - event.read_began, 0), (event.cache, event.verdict)
            if event.verdict == "rejected":
                yield _REJECTIONS, 1, (event.cache, event.reason)
        case observe.JobSent():
            yield _SENT, 1, (event.queue, event.task, event.verdict)
        case observe.JobStarted():
            yield _LATENESS, max(event.late, 0), (event.queue, event.task)
        case observe.JobFinished():
            yield _ATTEMPTS, 1, (event.queue, event.task, event.outcome)
            if event.seconds:
                yield _RUNS, event.seconds, (event.queue, event.task)
        case observe.JobsReclaimed():
            yield _RECLAIMED, event.count, (event.queue,)
        case observe.Flushed():
            yield _FLUSHES, event.seconds, (event.likes,)
        case observe.WritesSaved():
            yield _SAVES, event.seconds, (event.cache,)
        case observe.LeaseEnded():  # A lock's name usually contains an id, so it is not a label.
            yield _LEASES_LOST, 1, ()
        case observe.RenewalLate():
            yield _RENEWALS_LATE, 1, ()
        case observe.TermStarted():
            yield _LEADER_CHANGES, 1, (event.election, "won")
        case observe.TermEnded():
            yield _LEADER_CHANGES, 1, (event.election, "lost" if event.lost else "released")
        case observe.Connected():
            yield _OPENED, 1, ("true" if event.reconnect else "false",)
        case observe.Disconnected():
            yield _CLOSED, 1, ()
