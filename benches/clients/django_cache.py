"""Django cache backends with their default options."""

import itertools
from collections.abc import AsyncIterator
from functools import partial

from django.conf import settings
from django.core.cache import caches

from benches.clients import RunRound, in_coroutines, in_threads

ROWS = {f"user:{n}": {"id": n, "name": f"user {n}", "tags": ["a", "b"]} for n in range(1000)}


async def _backend(path: str, url: str, method: str) -> AsyncIterator[RunRound]:
    config = {"BACKEND": path, "LOCATION": url, "KEY_PREFIX": path.partition(".")[0]}
    settings.configure(SECRET_KEY="benchmark", CACHES={"default": config})
    cache, keys = caches["default"], itertools.cycle(ROWS)
    cache.set_many(ROWS, None)
    assert all(cache.get(key) == row for key, row in ROWS.items())
    if method == "aget":
        yield in_coroutines(lambda: cache.aget(next(keys)), 64)
    elif method == "get":
        yield in_threads(lambda: cache.get(next(keys)), 1)
    else:
        yield in_threads(lambda: cache.set(next(keys), ROWS["user:1"]), 1)


fencepost = partial(_backend, "fencepost.integrations.django.FencepostCache")
rediscache = partial(_backend, "django.core.cache.backends.redis.RedisCache")
django_redis = partial(_backend, "django_redis.cache.RedisCache")
