"""A cached function that returns a page of pydantic models, beside cashews."""

from collections.abc import Iterator
from functools import partial

from benches.rounds import Row, Settings, compare_clients, server_cpu
from support.servers.valkey import ServerProcess

PEERS = ("cashews",)


def run(settings: Settings) -> Iterator[Row]:
    """Measure the hits and the misses of one caller."""
    for work, step in {"100 models, hits": 0, "100 models, misses": 1}.items():
        with ServerProcess(port=0) as server:
            cpu = partial(server_cpu, server.url)
            yield compare_clients(work, "models", PEERS, settings, cpu, url=server.url, step=step)
