"""The cache beside hand-written cache-aside: single operations and a mixed workload."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

from benches.delay import delayed
from benches.rounds import Row, Settings, compare_clients, server_cpu
from support.servers.cluster import ClusterProcess
from support.servers.valkey import ServerProcess

PEERS = ("redis-py", "valkey-glide")
DEFAULTS = {"mode": "async", "workload": "mix", "callers": 64, "keys": 5000}
OPERATIONS = {
    "Hits, one hot key": {"workload": "hot"},
    "Hits": {"workload": "hit"},
    "Hits, 50,000 keys": {"workload": "hit", "keys": 50_000},
    "Hits, 8 threads": {"workload": "hit", "mode": "threads", "callers": 8},
    "Misses": {"workload": "miss"},
    "Misses, 1 caller": {"workload": "miss", "callers": 1},
    "Writes": {"workload": "set"},
}


def _compare(
    work: str, nodes: Sequence[ServerProcess], settings: Settings, **changes: object
) -> Row:
    arguments = DEFAULTS | {"port": nodes[0].port} | changes
    cpu = partial(server_cpu, *(node.url for node in nodes))
    return compare_clients(work, "cache", PEERS, settings, cpu, **arguments)


def operations(settings: Settings) -> Iterator[Row]:
    """Measure hits, misses and writes separately."""
    for work, arguments in OPERATIONS.items():
        with ServerProcess(port=0) as server:
            yield _compare(work, [server], settings, **arguments)


def mix(settings: Settings) -> Iterator[Row]:
    """Measure 85% hits, 10% misses and 5% writes, with Zipf-distributed keys."""
    with ServerProcess(port=0) as server:
        yield _compare("Mix", [server], settings)
    with ServerProcess(port=0) as server, delayed(server.port, 0.001) as port:
        yield _compare("Mix, 1 ms delay", [server], settings, port=port)
    with ClusterProcess(3, timeout=15_000) as cluster:
        yield _compare("Mix, 3 primaries", cluster.nodes, settings, mode="cluster")
