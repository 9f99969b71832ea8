"""One sync caller of a cached function, beside other decorators."""

from collections.abc import Iterator

from benches.delay import delayed
from benches.rounds import Row, Settings, compare_clients
from support.servers.valkey import ServerProcess

PEERS = ("Flask-Caching", "dogpile.cache")
CALL_PEERS = ("Flask-Caching", "Flask-Caching memoize", "dogpile.cache")
INVALIDATION_PEERS = ("Flask-Caching delete_memoized", "Flask-Caching delete", "dogpile.cache")
NETWORK_DELAY = 0.0003
"""The seconds that a proxy adds to each round trip of a site's workload."""
SITE_WORKLOADS = {
    "2 ms function, 80% hits": "80%",
    "2 ms function, 95% hits": "95%",
}
WORKLOADS = {
    "Function, hits": "hit",
    "Function, hits in Django": "django",
    "Function, misses": "miss",
    "Invalidation, 1 argument": "invalidate_user",
    "Invalidation, 3 arguments": "invalidate_page",
}


def run(settings: Settings) -> Iterator[Row]:
    """Measure functions that are cached on a server."""
    settings = settings.with_half_the_rounds()
    for work, workload in SITE_WORKLOADS.items():
        with ServerProcess(port=0) as server, delayed(server.port, NETWORK_DELAY) as port:
            url = f"redis://127.0.0.1:{port}"
            yield compare_clients(
                work, "functions", PEERS, settings, None, url=url, workload=workload
            )
    for work, workload in settings.wanted(WORKLOADS).items():
        peers = INVALIDATION_PEERS if workload.startswith("invalidate") else CALL_PEERS
        with ServerProcess(port=0) as server:
            yield compare_clients(
                work, "functions", peers, settings, None, url=server.url, workload=workload
            )
