"""A worker's throughput on no-op jobs, beside other asyncio job queues."""

from collections.abc import Iterator

from benches.rounds import Row, Settings, compare_clients
from support.servers.valkey import ServerProcess

PEERS = ("taskiq", "saq", "arq")


def run(settings: Settings) -> Iterator[Row]:
    """Measure one worker of each library."""
    with ServerProcess(port=0, aof="everysec") as server:
        yield compare_clients("No-op jobs", "jobs", PEERS, settings, None, url=server.url)
