"""Counters and histograms that are updated by a client's events."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, Literal

from fencepost import observe
from fencepost.integrations._metrics.model import LabelValues, Metric

METRICS: Final[list[Metric]] = []


def _define(
    kind: Literal["counter", "histogram"], name: str, description: str, *labels: str
) -> Metric:
    feature, name = name.split(".")
    METRICS.append(metric := Metric(kind, feature, name, description, labels))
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
