"""Compare cache hits of FencepostCache, Django's RedisCache and django-redis.

Install django-redis and run ``python -m benches.django_cache``. The backends use their default
options and one private server, over a Unix socket. They take turns in rotating order, and each
speedup is the median ratio of the rounds. CPU time is that of this process, without the server.
"""

import argparse
import asyncio
import statistics
import tempfile
import time
from contextlib import closing
from functools import partial

from django.conf import settings
from django.core.cache import caches
from django.http import HttpResponse

from fencepost.server import start

BACKENDS = {
    "fencepost": "fencepost.integrations.django.FencepostCache",
    "RedisCache": "django.core.cache.backends.redis.RedisCache",
    "django-redis": "django_redis.cache.RedisCache",
}
ROWS = {f"user:{n}": {"id": n, "name": f"user {n}", "tags": ["a", "b"]} for n in range(1000)}
KEYS = list(ROWS)


def get(cache, keys):
    for key in keys:
        assert cache.get(key)


def get_or_set(cache, keys):
    for key in keys:
        assert cache.get_or_set(key, dict)


def get_page(cache, keys):
    get(cache, ["page"] * len(keys))


def get_many(cache, keys):
    for _ in keys:
        assert len(cache.get_many(KEYS[:20])) == 20


def aget(loop, tasks, cache, keys):
    async def read(share):
        for key in share:
            assert await cache.aget(key)

    async def read_all():
        await asyncio.gather(*(read(keys[n::tasks]) for n in range(tasks)))

    loop.run(read_all())


def measure(case, rounds):
    """Return the microseconds per call of each round, by clock and backend."""
    names = list(BACKENDS)
    samples = {clock: {name: [] for name in names} for clock in ("CPU", "wall")}
    for name in names:
        case(caches[name], KEYS[:50])
    for _ in range(rounds):
        names.append(names.pop(0))
        for name in names:
            cpu, wall = time.process_time(), time.perf_counter()
            case(caches[name], KEYS)
            samples["CPU"][name].append((time.process_time() - cpu) / len(KEYS) * 1e6)
            samples["wall"][name].append((time.perf_counter() - wall) / len(KEYS) * 1e6)
    return samples


def report(label, samples):
    for clock, by_backend in samples.items():
        own, *peers = by_backend.values()
        cells = [label, clock, f"{statistics.median(own):.1f} µs"]
        for peer in peers:
            speedup = statistics.median(a / b for a, b in zip(peer, own, strict=True))
            cells.append(f"{statistics.median(peer):.1f} µs ({speedup:.1f}x)")
        print(f"| {' | '.join(cells)} |", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    rounds = parser.parse_args().rounds
    with (
        tempfile.TemporaryDirectory() as folder,
        closing(start(folder)) as server,
        asyncio.Runner() as loop,
    ):
        settings.configure(
            SECRET_KEY="benchmark",
            CACHES={
                name: {"BACKEND": path, "LOCATION": server.url, "KEY_PREFIX": name}
                for name, path in BACKENDS.items()
            },
        )
        for name in BACKENDS:
            caches[name].set_many({**ROWS, "page": HttpResponse("x" * 30_000)}, None)
        cases = {
            "get, small dict": get,
            "get_or_set": get_or_set,
            "get, 30 kB page": get_page,
            "get_many, 20 keys": get_many,
            "aget": partial(aget, loop, 1),
            "aget, 50 tasks": partial(aget, loop, 50),
        }
        print(f"| Hit | Time | {' | '.join(BACKENDS)} |\n|---|---|---|---|---|")
        for label, case in cases.items():
            report(label, measure(case, rounds))


if __name__ == "__main__":
    main()
