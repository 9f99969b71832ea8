"""The estimate of the server's clock."""

from __future__ import annotations

import time

import pytest

from fencepost.wire.handshake import read_time
from fencepost.wire.sync import server as pool
from support.scripted import ScriptedServer, bulk
from support.until import until

from .clients import Api, every_api


def time_reply(ahead: float) -> bytes:
    """Return the TIME reply of a server whose clock is ``ahead`` seconds fast."""
    now = time.time() + ahead
    return b"*2\r\n" + bulk(str(int(now))) + bulk(str(int(now % 1 * 1e6)))


def ahead(api: Api) -> float:
    return api.client.port.server_ms() / 1000 - time.time()


@every_api
async def test_a_handshake_asks_for_the_time(kind: str) -> None:
    with ScriptedServer(TIME=lambda args: time_reply(500), PING="+PONG") as server:
        api = Api(kind, server.url)
        await api.command("PING")
        assert ahead(api) == pytest.approx(500, abs=200)
        await api.close()


@every_api
async def test_local_clock_is_used_without_time_command(kind: str) -> None:
    with ScriptedServer(TIME="-NOPERM no TIME for you", PING="+PONG") as server:
        api = Api(kind, server.url)
        await api.command("PING")
        assert ahead(api) == pytest.approx(0, abs=200)
        await api.close()


@pytest.mark.parametrize("kind", ["async"])
async def test_health_check_updates_estimate(kind: str) -> None:
    """An idle connection notices that the server's clock was changed."""
    replies = [time_reply(500), lambda args: time_reply(-500)]
    with ScriptedServer(TIME=replies, PING="+PONG") as server:
        api = Api(kind, server.url, health=0.05)
        await api.command("PING")
        await until(lambda: ahead(api) < 0)
        assert ahead(api) == pytest.approx(-500, abs=200)
        await api.close()


@every_api
async def test_old_estimate_is_refreshed(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "_CLOCK_SYNC_INTERVAL", 0.0)
    replies = [time_reply(500), lambda args: time_reply(-500)]
    with ScriptedServer(TIME=replies, PING="+PONG") as server:
        api = Api(kind, server.url, health=0.05)
        await api.command("PING")
        await until(lambda: ahead(api) < 0)
        await api.close()


def test_invalid_time_reply_gives_no_estimate() -> None:
    assert read_time([b"100", b"500000"], 10.0, 20.0) == 100_500 - 15_000
    for reply in (None, b"OK", [], [b"1"], RuntimeError("x")):
        assert read_time(reply, 0.0, 0.0) is None
