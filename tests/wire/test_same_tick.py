"""Coroutines that ask for the same in one tick of a loop share a request, and are given what each could have got."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

from fencepost import AsyncClient, Client, ServerError
from fencepost._core import commands
from fencepost.wire.aio.connection import Link
from support.until import PATIENCE

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator

    from fencepost.cache import AsyncCache
    from support.servers.proxy import Proxy

CROWD = 50


async def nothing() -> None:
    """What a load would give."""


@pytest.fixture
async def cache(proxy: Proxy, namespace: str) -> AsyncIterator[AsyncCache[Any]]:
    async with AsyncClient.from_url(proxy.url, namespace=namespace, budget=PATIENCE) as client:
        cache: AsyncCache[Any] = client.cache("c", ttl=600)
        await cache.set("k", [1])
        assert await cache.get("k", nothing) == [1]
        yield cache


def crowd(cache: AsyncCache[Any], size: int = CROWD) -> list[asyncio.Task[Any]]:
    return [asyncio.create_task(cache.get("k", nothing)) for _ in range(size)]


async def test_a_crowd_needs_two_gets(cache: AsyncCache[Any], proxy: Proxy) -> None:
    before = proxy.count("GET")
    values = await asyncio.gather(*crowd(cache))
    assert proxy.count("GET") - before <= 2  # the first does not wait for the others
    values[0].append(2)  # each has a value of its own
    assert values[1:] == [[1]] * (CROWD - 1)


async def test_without_it_each_asks_by_itself(
    cache: AsyncCache[Any], proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Link, "share", Link.put)
    before = proxy.count("GET")
    await asyncio.gather(*crowd(cache))
    assert proxy.count("GET") - before == CROWD


async def asked_after_a_change(
    cache: AsyncCache[Any], proxy: Proxy, other: Client
) -> list[list[int]]:
    """What a crowd is given that asks after a change elsewhere, while answers from before are on their way."""
    answered = proxy.answered("GET")
    proxy.hold("reply", "GET")
    busy = asyncio.create_task(cache._client.command("PING"))  # so the first waits for the others
    early = crowd(cache)
    await proxy.seen(lambda: proxy.answered("GET") > answered)
    other.cache("c").set("k", [2])
    late = crowd(cache)
    await asyncio.sleep(0)  # they have asked
    proxy.release("reply")
    assert await asyncio.gather(*early) == [[1]] * CROWD
    await busy
    return await asyncio.gather(*late)


@pytest.fixture
def other(server_url: str, namespace: str) -> Iterator[Client]:
    with Client.from_url(server_url, namespace=namespace) as other:
        yield other


async def test_who_asks_after_a_change_elsewhere_sees_it(
    cache: AsyncCache[Any], proxy: Proxy, other: Client
) -> None:
    assert await asked_after_a_change(cache, proxy, other) == [[2]] * CROWD


class Kept(dict[bytes, Any]):
    """Requests that others may join, also after they were written."""

    def clear(self) -> None:
        pass


async def test_who_joined_a_request_that_is_written_would_be_given_what_was_before(
    cache: AsyncCache[Any], proxy: Proxy, other: Client
) -> None:
    server: Any = cache._client.transport()
    server._main.link._reads = Kept()
    assert await asked_after_a_change(cache, proxy, other) == [[1]] * CROWD


async def test_who_is_cancelled_takes_nobody_along(cache: AsyncCache[Any]) -> None:
    readers = crowd(cache, 5)
    await asyncio.sleep(0)
    for gone in (readers[0], readers[1], readers[3]):  # the second asked for the others
        gone.cancel()
    told = await asyncio.gather(*readers, return_exceptions=True)
    assert [one for one in told if not isinstance(one, BaseException)] == [[1], [1]]


async def test_an_error_is_each_ones_own(cache: AsyncCache[Any], namespace: str) -> None:
    server: Any = cache._client.transport()
    await server.run(commands.raw("RPUSH", namespace, "a list"))
    asked = (server.run_shared(commands.get(namespace)) for _ in range(5))
    told = await asyncio.gather(*asked, return_exceptions=True)
    assert {type(one) for one in told} == {ServerError}
    assert len(set(map(id, told))) == 5
