"""The hits that sites make most, beside Flask-Caching and Django's other backends."""

from collections.abc import Iterator
from functools import partial

from benches.django_cache import PEERS as DJANGO_PEERS
from benches.rounds import Row, Settings, compare_clients, server_cpu
from support.servers.valkey import ServerProcess

FUNCTIONS = {
    "Function, 20 calls": "many",
    "Function with keywords": "keywords",
    "Function with a tag": "tagged",
}
DJANGO = {
    "Function in a second language": "translated",
    "Django get_many, 20 keys": "get_many",
    "Django get, near cache": "near_get",
    "Page of 20 fragments, near cache": "near_fragments",
    "cache_page, near cache": "near_page",
}


def run(settings: Settings) -> Iterator[Row]:
    """Measure the hits of one sync caller."""
    for module, peers, workloads in (
        ("site_functions", ["Flask-Caching"], FUNCTIONS),
        ("site_django", DJANGO_PEERS, DJANGO),
    ):
        for work, workload in workloads.items():
            with ServerProcess(port=0) as server:
                cpu = partial(server_cpu, server.url)
                yield compare_clients(
                    work, module, peers, settings, cpu, url=server.url, workload=workload
                )
