"""Metrics that are read from each feature's own statistics, so that hits need no event."""

import sys
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from typing import Any, Final

from fencepost.cache import AsyncCache, AsyncWriteBehind, Cache, WriteBehind
from fencepost.hotkeys import AsyncHotKeys, HotKeys
from fencepost.integrations._metrics.model import LabelValues, Metric
from fencepost.jobs import AsyncWorker, Worker
from fencepost.likes.base import LikesBase
from fencepost.local import LocalCache

Readings = Iterator[tuple[Metric, float, LabelValues]]


def _define(
    feature: str, *labels: str, counters: Mapping[str, str], gauges: Mapping[str, str]
) -> list[Metric]:
    return [
        *(Metric("counter", feature, name, text, labels) for name, text in counters.items()),
        *(Metric("gauge", feature, name, text, labels) for name, text in gauges.items()),
    ]


_CACHE: Final = _define(
    "cache",
    "cache",
    counters={
        "hits": "Reads served by the server. Near-cache hits are not counted.",
        "misses": "Reads that found no usable entry.",
        "early": "Reads that triggered an early refresh.",
        "stale": "Reads that returned a stale value.",
        "loads": "Loader calls.",
        "published": "Loaded values that were cached.",
        "unpublished": "Values loaded without a lease, and therefore not cached.",
        "unreachable": "Loaded values whose publication has an unknown outcome.",
        "failed": "Loads that raised an exception or returned a value that cannot be stored.",
        "rejected_invalidated": "Values rejected because the key was invalidated during the load.",
        "rejected_expired": "Values rejected because the load's lease had expired.",
        "rejected_successor": "Values rejected because another loader had taken over.",
        "rejected_writing": "Values rejected because a write was in progress.",
        "rejected_older": "Values rejected because the cache had seen a newer revision.",
        "discarded": "Corrupt, foreign or oversized entries that were discarded.",
        "wait_timeouts": "Reads that timed out while waiting for another load.",
        "server_failures": "Failed requests to the server.",
        "release_failed": "Failed attempts to release the leases of loads.",
        "ends_lost": "Writes whose completion could not be reported to the server.",
        "replica_reads": "Reads served by replicas.",
        "near_drops": "Invalidations of the near cache.",
        "near_losses": "Disconnects of the near cache's invalidation listener.",
    },
    gauges={
        "load_p50": "Median duration of recent loads, in seconds.",
        "load_p99": "99th percentile of the duration of recent loads, in seconds.",
        "bypassed": "1 while reads skip a server that is down.",
        "near_entries": "Entries in the near cache.",
        "near_listening": "1 while the near cache receives invalidations.",
    },
)
_FLUSHER_COUNTERS: Final = {
    "entries": "Changes read from the journal.",
    "passes": "Passes of the flusher over all shards.",
    "failures": "Failed flushes.",
}
_FLUSHER_GAUGES: Final = {
    "dirty": "Unflushed items at this process's latest check.",
    "oldest": "Age of the oldest unflushed item at this process's latest check, in seconds.",
}
_WRITE_BEHIND: Final = _define(
    "write_behind",
    "cache",
    counters={
        **_FLUSHER_COUNTERS,
        "writes": "Values written to the journal.",
        "saved": "Values saved to the source.",
        "deferred": "Rejected values that will be retried.",
        "aside": "Dead-lettered values.",
    },
    gauges=_FLUSHER_GAUGES,
)
_LIKES: Final = _define(
    "likes",
    "likes",
    counters={
        **_FLUSHER_COUNTERS,
        "pages": "Reads of like statuses.",
        "page_hits": "Reads of like statuses that needed no SQL.",
        "sets": "Like and unlike calls.",
        "changes": "Calls that changed a state.",
        "throttled": "Calls that were delayed so that the flusher could catch up.",
        "merged": "Calls that shared a request.",
        "merges": "Requests that several calls shared.",
        "groups": "Group commits.",
        "lost": "Acknowledged changes that the server lost.",
        "changed": "Rows inserted or deleted.",
        "orphans": "Deleted items whose changes were dropped.",
        "poison": "Dead-lettered changes.",
        "stuck": "Rejected or locked changes that stayed in the journal.",
        "flush_refused": "Flushes rejected for an outdated fencing token or epoch.",
        "misses": "Items that reads and likes looked up in SQL.",
        "cold_loads": "Items loaded from SQL.",
        "dirty_drains": "Items that had to be flushed before a load.",
        "differences": "Differences found by audits.",
        "popular_loads": "Popular items whose likers were loaded in the background.",
        "popular_over_budget": "Background loads for which the memory budget had no room.",
    },
    gauges={**_FLUSHER_GAUGES, "popular_pending": "Items that wait for a background load."},
)
_WORKER: Final = _define(
    "jobs",
    "queue",
    counters={
        "begun": "Jobs claimed.",
        "late_ms": "Total lateness of claimed jobs, in milliseconds.",
        "done": "Jobs completed.",
        "failed": "Failed attempts.",
        "lost": "Claims lost while their job was running.",
        "refused": "Acknowledgements rejected because the claim had expired.",
        "scheduled": "Scheduled runs that were enqueued.",
        "skipped": "Scheduled runs skipped because the previous run was unfinished.",
        "missed": "Scheduled runs that were missed.",
    },
    gauges={},
)
_LOCAL_CACHE: Final = _define(
    "local_cache",
    "cache",
    counters={
        "hits": "Reads that found an entry.",
        "misses": "Reads that found no entry.",
        "loads": "Successful loads.",
        "load_errors": "Failed loads.",
        "unpublished": "Loads whose result was not stored.",
        "evicted": "Evicted entries.",
        "expired": "Expired entries.",
    },
    gauges={"entries": "Stored entries.", "weight": "Total weight of the stored entries."},
)
_DELIVERED: Final = Metric("counter", "outbox", "delivered", "Outbox rows moved to their queues.")
_HOT_KEYS: Final = Metric("gauge", "hot", "keys", "Number of keys that are hot.")
_HOT_CALLS: Final = Metric(
    "gauge", "hot", "calls", "Calls per second to each hot key by all processes.", ("key", "kind")
)

METRICS: Final = [
    *(_CACHE + _WRITE_BEHIND + _LIKES + _WORKER + _LOCAL_CACHE),
    *(_DELIVERED, _HOT_KEYS, _HOT_CALLS),
]


def read(component: object, *, keys: bool) -> Readings:
    """Yield the current values of one of a client's components. This does no I/O."""
    # The outbox needs SQLAlchemy, which is optional. No relay exists unless it has been imported.
    outbox = sys.modules.get("fencepost.jobs.outbox")
    match component:
        case Cache() | AsyncCache():
            stats = component.stats()
            near = {f"near_{name}": value for name, value in stats.get("near", {}).items()}
            yield from _select(_CACHE, stats | near, component.name)
        case WriteBehind() | AsyncWriteBehind():
            yield from _select(_WRITE_BEHIND, component.stats(), component.name)
        case LikesBase():
            yield from _select(_LIKES, component.stats(), component.name)
        case Worker() | AsyncWorker():
            counts = component.counts
            yield from ((metric, counts[metric.name], (component.queue,)) for metric in _WORKER)
        case HotKeys() | AsyncHotKeys():
            hot = component.hot()
            yield _HOT_KEYS, len(hot), ()
            for key in hot if keys else ():
                yield _HOT_CALLS, key.reads, (key.name, "read")
                yield _HOT_CALLS, key.writes, (key.name, "write")
        case _ if outbox is not None and isinstance(component, outbox.Relay | outbox.AsyncRelay):
            yield _DELIVERED, component.carried, ()


def read_local(cache: LocalCache[Any, Any], name: str) -> Readings:
    """Yield the current values of an in-process cache."""
    return _select(_LOCAL_CACHE, asdict(cache.stats()), name)


def _select(metrics: list[Metric], stats: Mapping[str, Any], name: str) -> Readings:
    for metric in metrics:
        if (value := stats.get(metric.name)) is not None:
            yield metric, value, (name,)
