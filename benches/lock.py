"""An uncontended lock beside redis-py's ``Lock``."""

from collections.abc import Iterator
from functools import partial

from benches.rounds import Row, Settings, compare_clients, server_cpu
from support.servers.valkey import ServerProcess

WORKLOADS = {
    "Lock": {"mode": "async", "callers": 64},
    "Lock, 1 caller": {"mode": "async", "callers": 1},
    "Lock, 1 thread": {"mode": "threads", "callers": 1},
    "Lock scripts only, 1 thread": {"mode": "threads", "callers": 1, "scripts_only": True},
}


def run(settings: Settings) -> Iterator[Row]:
    """Measure acquiring and releasing a lock."""
    for work, arguments in settings.wanted(WORKLOADS).items():
        with ServerProcess(port=0) as server:
            cpu = partial(server_cpu, server.url)
            yield compare_clients(
                work, "lock", ["redis-py"], settings, cpu, url=server.url, **arguments
            )
