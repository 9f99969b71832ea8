"""One sync caller of large values, beside redis-py with pickle."""

from collections.abc import Iterator
from functools import partial

from benches.rounds import Row, Settings, compare_clients, server_cpu
from support.servers.valkey import ServerProcess

PEERS = ("redis-py",)
VALUES = {
    "1 MB of rows": {"value": "rows", "codec": "exact"},
    "1 MB of rows with the pickle codec": {"value": "rows", "codec": "pickle"},
    "20 MB of bytes": {"value": "bytes", "codec": "plain"},
}


def run(settings: Settings) -> Iterator[Row]:
    """Measure the hits and the writes of each value."""
    settings = settings.with_half_the_rounds()
    for name, arguments in VALUES.items():
        for workload in ("hits", "writes"):
            with ServerProcess(port=0) as server:
                yield compare_clients(
                    f"{name}, {workload}",
                    "large_values",
                    PEERS,
                    settings,
                    partial(server_cpu, server.url),
                    url=server.url,
                    workload=workload,
                    **arguments,
                )
