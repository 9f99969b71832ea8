"""The shop example works end to end, also as each release shipped it."""

from __future__ import annotations

import asyncio
import importlib.util
import sys
import threading
from pathlib import Path
from typing import TYPE_CHECKING, Any

import httpx
import pytest

from support.require import require
from support.servers.valkey import find_binary

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

ROOT = Path(__file__).parents[2]


@pytest.fixture
async def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Any]:
    """The module; ``shop.http`` is a client of its application."""
    require("valkey", find_binary("valkey") is not None)
    monkeypatch.setenv("SHOP_DATA", str(tmp_path))
    spec = importlib.util.spec_from_file_location("shop", ROOT / "examples" / "shop.py")
    assert spec is not None
    assert spec.loader is not None
    module: Any = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "shop", module)
    spec.loader.exec_module(module)
    async with (
        module.app.router.lifespan_context(module.app),
        httpx.AsyncClient(
            transport=httpx.ASGITransport(module.app), base_url="http://shop"
        ) as http,
    ):
        module.http = http
        yield module


async def test_the_shop_reads_and_writes_through_around_and_by_tag(shop: Any) -> None:
    http = shop.http
    reads = 0
    read = shop.read

    def counted(number: int) -> Any:
        nonlocal reads
        reads += 1
        return read(number)

    shop.read = counted
    for _ in range(3):
        assert (await http.get("/products/1")).json()["price"] == 4900
    assert reads == 1
    answer = (await http.post("/products/1/price?price=4500")).json()
    assert (answer["price"], answer["cached"]) == (4500, True)
    assert (await http.get("/products/1")).json()["price"] == 4500
    assert reads == 1  # it was written through
    assert (await http.post("/products/1/name?name=Lantern")).status_code == 204
    assert (await http.get("/products/1")).json() == {
        "id": 1,
        "name": "Lantern",
        "price": 4500,
        "shelf": "light",
    }
    assert reads == 2
    assert (await http.post("/sale?percent=50")).status_code == 204
    for _ in range(2):
        assert (await http.get("/products/1")).json()["price"] == 2250
        assert (await http.get("/products/99")).status_code == 404
    assert reads == 4
    assert [product["id"] for product in (await http.get("/products?id=3&id=2&id=99")).json()] == [
        3,
        2,
    ]
    assert "published" in (await http.get("/products/1/why")).text


async def test_concurrent_requests_share_one_database_read(shop: Any) -> None:
    reads, began, go, read = 0, threading.Event(), threading.Event(), shop.read

    def slow(number: int) -> Any:
        nonlocal reads
        reads += 1
        began.set()
        assert go.wait(60)
        return read(number)

    shop.read = slow
    requests = [asyncio.ensure_future(shop.http.get("/products/2")) for _ in range(50)]
    assert await asyncio.to_thread(began.wait, 60)
    go.set()
    assert {answer.json()["name"] for answer in await asyncio.gather(*requests)} == {"Bulb"}
    assert reads == 1
