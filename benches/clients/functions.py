"""Decorators that cache a sync function on a server. Each round checks the number of loads."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable
from functools import partial
from time import perf_counter, sleep
from typing import Any

from benches.clients import Round, RunRound, Stopwatch
from benches.rounds import server_cpu

TTL = 600
VALUE = {"id": 7, "name": "user 7", "tags": ["a", "b"]}
_KEYS = 100
_LOAD_SECONDS = 0.002
_CALLS_PER_MISS = {"miss": 1, "80%": 5, "95%": 20}
_loads = []


def user(id: int) -> dict:
    _loads.append(id)
    return VALUE


def page(id: int, number: int, size: int) -> dict:
    return user(id)


def slow_user(id: int) -> dict:
    sleep(_LOAD_SECONDS)
    return user(id)


def _set_up_django() -> None:
    """Give each call a language and a time zone to look up. The other libraries ignore both."""
    import django
    from django.conf import settings
    from django.utils import timezone, translation

    settings.configure()
    django.setup()
    translation.activate(settings.LANGUAGE_CODE)
    timezone.activate(timezone.get_default_timezone())


def _rounds(decorate: Callable[..., Any], url: str, workload: str) -> RunRound:
    function, rest = (page, (1, 20)) if workload == "invalidate_page" else (user, ())
    cached = decorate(slow_user if workload.endswith("%") else function)
    assert cached(0, *rest) == cached(0, *rest) == VALUE
    cached.invalidate(0, *rest)
    cached(0, *rest)
    assert _loads == [0, 0]

    operation = cached.invalidate if workload.startswith("invalidate") else cached
    new_ids = itertools.count(_KEYS)
    cached_ids = itertools.cycle(range(_KEYS)) if operation is cached else new_ids
    rate = 0.0

    def run(seconds: float) -> Round:
        nonlocal rate
        if operation is not cached:
            seconds /= 4  # Filling the entries takes several times as long as removing them.
        calls = []
        hits = []
        for number in range(max(int(rate * seconds), _KEYS)):
            if workload in _CALLS_PER_MISS and number % _CALLS_PER_MISS[workload] == 0:
                calls.append((next(new_ids), *rest))
            else:
                calls.append((next(cached_ids), *rest))
                hits.append(calls[-1])
        for arguments in set(hits):
            cached(*arguments)
        _loads.clear()
        cpu = server_cpu(url)
        watch = Stopwatch()
        for arguments in calls:
            started = perf_counter()
            operation(*arguments)
            watch.latencies.append(perf_counter() - started)
        result = watch.stop()
        result.server_cpu = server_cpu(url) - cpu
        assert len(_loads) == len(calls) - len(hits)
        rate = result.calls / result.seconds
        return result

    return partial(asyncio.to_thread, run)


async def fencepost(url: str, workload: str) -> AsyncIterator[RunRound]:
    from fencepost import Client

    if workload == "django":
        _set_up_django()
    with Client.from_url(url) as client:
        yield await asyncio.to_thread(
            _rounds, client.cache("users", ttl=TTL).cached(), url, workload
        )


async def flask_caching(
    url: str, workload: str, *, memoize: bool = False
) -> AsyncIterator[RunRound]:
    from flask import Flask
    from flask_caching import Cache

    app = Flask(__name__)
    cache = Cache(app, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": url})

    def key(*args: int) -> str:
        return f"users:{args}"

    def decorate(function: Callable[..., Any]) -> Any:
        if memoize:
            cached = cache.memoize(TTL)(function)
            cached.invalidate = partial(cache.delete_memoized, cached)
            return cached
        # memoize() adds a round trip to each call, for the function's version.
        cached = cache.cached(TTL, make_cache_key=key)(function)
        cached.invalidate = lambda *args: cache.delete(key(*args))
        return cached

    with app.app_context():
        yield await asyncio.to_thread(_rounds, decorate, url, workload)


flask_caching_delete = flask_caching
flask_caching_memoize = partial(flask_caching, memoize=True)
flask_caching_delete_memoized = flask_caching_memoize


async def dogpile_cache(url: str, workload: str) -> AsyncIterator[RunRound]:
    from dogpile.cache import make_region

    # distributed_lock would prevent stampedes between processes, and slow down each miss.
    options = {"url": url, "redis_expiration_time": 2 * TTL}
    region = make_region().configure("dogpile.cache.redis", TTL, options)
    yield await asyncio.to_thread(_rounds, region.cache_on_arguments(), url, workload)
