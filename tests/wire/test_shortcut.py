"""A reply that comes at once is read without the event loop, which has its turn all the same."""

from __future__ import annotations

import asyncio
import select
from collections.abc import AsyncIterator
from typing import Any

import pytest

from fencepost import AsyncClient, OutcomeUnknown
from fencepost.wire import shortcut
from support.loops import UVLOOP
from support.servers.proxy import Proxy


class Waits:
    """Counts who waits at a socket, and says how long a reply takes."""

    def __init__(self, near: bool) -> None:
        self.near, self.count = near, 0

    def __call__(self, awaited: Any, *_: Any) -> Any:
        self.count += 1
        return select.select(awaited, (), (), 30) if self.near else ([], [], [])


@pytest.fixture
def waits(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Waits:
    waits = Waits(getattr(request, "param", True))
    monkeypatch.setattr(shortcut, "select", waits)
    return waits


@pytest.fixture
async def client(server_url: str, waits: Waits) -> AsyncIterator[AsyncClient]:
    async with AsyncClient.from_url(server_url) as client:
        await client.command("PING")
        yield client


async def ask(client: AsyncClient, times: int) -> None:
    for _ in range(times):
        assert await client.command("PING") in (b"PONG", "PONG")


async def test_who_is_alone_takes_it(client: AsyncClient, waits: Waits) -> None:
    await ask(client, 170)
    assert 159 <= waits.count <= 161  # sixteen of seventeen


@pytest.mark.parametrize("row", [16, 10**9])
async def test_what_is_due_has_its_turn(
    client: AsyncClient, row: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shortcut, "_IN_A_ROW", row)
    await ask(client, 20)
    due: list[None] = []
    asyncio.get_running_loop().call_later(0, due.append, None)
    await ask(client, 20)
    assert len(due) == (row == 16)


async def test_nobody_takes_it_while_others_are_ready(client: AsyncClient, waits: Waits) -> None:
    before = waits.count
    await asyncio.gather(*(ask(client, 1) for _ in range(50)))
    assert waits.count == before


@pytest.mark.parametrize("waits", [False], indirect=True)
async def test_a_server_that_is_far_is_seldom_waited_for(client: AsyncClient, waits: Waits) -> None:
    await ask(client, 1000)
    assert 5 < waits.count < 15


@pytest.mark.parametrize("anyio_backend", [UVLOOP])
async def test_a_loop_that_does_not_tell_who_is_ready_has_none(
    client: AsyncClient, waits: Waits
) -> None:
    await ask(client, 10)
    assert waits.count == 0


async def test_a_connection_beyond_the_reach_of_select_has_none(
    server_url: str, waits: Waits, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shortcut, "_SELECTS", 0)
    async with AsyncClient.from_url(server_url) as client:
        await ask(client, 10)
    assert waits.count == 0


async def test_a_long_reply_is_finished_by_the_loop(client: AsyncClient, namespace: str) -> None:
    value = bytes(range(256)) * 5000
    await client.command("SET", f"{namespace}:long", value)
    assert await client.command("GET", f"{namespace}:long") == value
    await ask(client, 10)


@pytest.mark.parametrize("how", ["cut", "half"])
async def test_a_connection_that_ends_there_is_noticed(
    waits: Waits, proxy: Proxy, how: Any
) -> None:
    async with AsyncClient.from_url(proxy.url) as client:
        await ask(client, 2)
        proxy.fault("reply", "ECHO", how)
        with pytest.raises(OutcomeUnknown):
            await client.command("ECHO", "x")
        await ask(client, 10)
