"""A function that is cached in the process, beside other thread-safe decorators."""

from collections.abc import Iterator

from benches.rounds import Row, Settings, compare_clients

PEERS = ("cachetools", "cachebox")
WORKLOADS = {
    "In-process hits": "hit",
    "In-process hits, keyword": "keyword",
    "In-process misses": "miss",
}


def run(settings: Settings) -> Iterator[Row]:
    """Measure hits, and misses that evict an entry."""
    libraries = ("cachetools", "cachetools with a condition", "cachebox")
    for work, workload in settings.wanted(WORKLOADS).items():
        yield compare_clients(
            work, "local", libraries, settings.with_half_the_rounds(), None, workload=workload
        )
