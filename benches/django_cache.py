"""``FencepostCache`` beside Django's ``RedisCache`` and django-redis."""

from collections.abc import Iterator
from functools import partial

from benches.rounds import Row, Settings, compare_clients, server_cpu
from support.servers.valkey import ServerProcess

PEERS = ("RedisCache", "django-redis")
METHODS = {"Django get, 1 thread": "get", "Django set, 1 thread": "set", "Django aget": "aget"}


def run(settings: Settings) -> Iterator[Row]:
    """Measure hits and writes of small dicts."""
    for work, method in METHODS.items():
        with ServerProcess(port=0) as server:
            cpu = partial(server_cpu, server.url)
            yield compare_clients(
                work, "django_cache", PEERS, settings, cpu, url=server.url, method=method
            )
