"""Leaving ``with client:`` raises for a lost invalidation. The other ways to close only log it."""

import contextlib
import sys

import pytest

from fencepost import AsyncClient, Client, InvalidationLost, Unavailable
from fencepost.integrations.fastapi import lifespan


@pytest.fixture
def down(tmp_path):
    return {"url": f"unix://{tmp_path}/s", "timeout": 0.05}


def lost():
    return pytest.raises(InvalidationLost, match="an invalidation was lost")


def test_block_raises_once_it_has_closed(down):
    with lost(), Client.from_url(**down) as client:
        client.cache("prices").invalidate("lamp")
    assert client.closed
    with client:  # A block that only reads loses nothing.
        assert client.cache("prices").get("lamp", lambda: 49) == 49


def test_handler_that_retries_what_was_not_applied_stores_one_order(down):
    orders = []

    def handle():
        for _ in range(2):
            with contextlib.suppress(Unavailable), Client.from_url(**down) as client:
                orders.append("lamp")
                client.cache("pages").invalidate("orders")

    with lost():
        handle()
    assert orders == ["lamp"]


@pytest.mark.parametrize("code", [None, 0, 3])
def test_exit_does_not_report_success(down, code):
    raises = pytest.raises(SystemExit) if code else lost()
    with raises, Client.from_url(**down) as client:
        client.cache("prices").invalidate("lamp")
        sys.exit(code)


def test_other_exception_passes(down):
    with pytest.raises(KeyError), Client.from_url(**down) as client:  # noqa: PT012
        client.cache("prices").invalidate("lamp")
        raise KeyError


@pytest.mark.parametrize("manager", [contextlib.closing, Client.lifespan])
def test_other_endings_only_log(down, manager, caplog):
    with manager(client := Client.from_url(**down)):
        client.cache("prices").invalidate("lamp")
    assert "an invalidation was lost" in caplog.text


@pytest.mark.anyio
async def test_async_block_raises_and_lifespans_do_not(down):
    client = AsyncClient.from_url(**down)
    with lost():
        async with client:
            await client.cache("prices").invalidate("lamp")
    for manager in (client.lifespan(), lifespan(client)(None)):
        async with manager:
            await client.cache("prices").invalidate("lamp")
        assert client.closed
