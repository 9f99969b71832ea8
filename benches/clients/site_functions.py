"""Hits of cached functions that take keywords, have a tag, or are called for a list of ids."""

from collections.abc import AsyncIterator, Callable
from typing import Any

from benches.clients import RunRound
from benches.clients.site_hits import PER_LIST, TTL, VALUE, hit_rounds, load


def product(id: int) -> dict:
    return load(VALUE)


def search(slug: str, page: int = 1, *, listed: bool = True) -> dict:
    return load(VALUE)


def _workload(
    decorate: Callable[..., Any], workload: str
) -> tuple[Callable[[int], object], object]:
    if workload == "keywords":
        cached = decorate(search)
        return lambda number: cached(f"oak-desk-{number}", page=2, listed=True), VALUE
    cached = decorate(product)
    if workload == "many":
        return lambda first: cached.many(range(first, first + PER_LIST)), [VALUE] * PER_LIST
    return cached, VALUE


async def fencepost(url: str, workload: str) -> AsyncIterator[RunRound]:
    from fencepost import Client

    with Client.from_url(url) as client:
        tags = ["product:{id}"] if workload == "tagged" else []
        decorate = client.cache("shop", ttl=TTL).cached(tags=tags)
        yield await hit_rounds(*_workload(decorate, workload), is_peer=False)


async def flask_caching(url: str, workload: str) -> AsyncIterator[RunRound]:
    from flask import Flask
    from flask_caching import Cache

    cache = Cache(Flask(__name__), config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": url})

    def key(*args: object, **kwargs: object) -> str:
        return f"shop:{args}{kwargs}"

    def decorate(function: Callable[..., Any]) -> Any:
        cached = cache.cached(TTL, make_cache_key=key)(function)
        cached.many = lambda values: [cached(value) for value in values]
        return cached

    yield await hit_rounds(*_workload(decorate, workload), is_peer=True)
