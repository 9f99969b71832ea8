"""Invalidations that are made while the server is down."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Iterator
from typing import Any
from unittest import mock

import pytest

from fencepost import AsyncClient
from fencepost.cache import Loaded
from fencepost.cache.protocol import write
from fencepost.errors import ClientClosed, OutcomeUnknown, RefreshRejected, Refused, Unavailable
from fencepost.wire import owed
from support.adapters.cache import CacheAdapter, Make, both_apis
from support.servers.valkey import ServerProcess
from support.until import until, until_sync

APPLIED, LOST = "retried invalidations have been applied", "an invalidation was lost"
CALLS = {
    "key": lambda api: api.invalidate("k"),
    "tag": lambda api: api.invalidate_tags("t"),
    "prefix": lambda api: api.clear("k"),
}


@pytest.fixture
def durable(caplog: pytest.LogCaptureFixture) -> Iterator[ServerProcess]:
    caplog.set_level(logging.INFO, "fencepost.cache")
    with ServerProcess("valkey", aof="always") as server:
        yield server


@pytest.fixture
async def connect(kind: str, durable: ServerProcess) -> AsyncIterator[Make]:
    made: list[CacheAdapter] = []

    def make(**options: Any) -> CacheAdapter:
        wire = {"timeout": 30, "reconnect_timeout": 0.05}
        made.append(CacheAdapter(kind, durable.url, "test", wire=wire, ttl=3600, **options))
        return made[-1]

    yield make
    for api in made:
        await api.close()


@both_apis
@pytest.mark.parametrize("call", CALLS)
async def test_invalidation_is_applied_after_the_outage(
    connect: Make, durable: ServerProcess, call: str, caplog: pytest.LogCaptureFixture
) -> None:
    api = connect(retry_invalidations=True)
    await api.set("k", "old", tags=["t"])
    await api.set("other", "kept")
    durable.kill()
    await CALLS[call](api)
    await CALLS[call](api)
    durable.start()
    await until(lambda: APPLIED in caplog.text)
    reader = connect()
    assert await reader.peek("k", tags=["t"]) is None
    assert (await reader.peek("other")).value == "kept"
    assert caplog.text.count("failed; retrying") == 1


@both_apis
async def test_soft_invalidation_of_a_tag_stays_soft_and_a_hard_one_wins(connect, durable, caplog):
    api = connect(stale=600)
    for name in ("soft", "soft first", "hard first"):
        await api.set(name, "old", tags=[name])
    durable.kill()
    await api.invalidate_tags("hard first")
    await api.invalidate_tags("soft", "soft first", "hard first", hard=False)
    await api.invalidate_tags("soft first")
    durable.start()
    await until(lambda: APPLIED in caplog.text)
    reader = connect()
    assert (await reader.peek("soft")).status == "stale"
    assert (await reader.peek("soft first"), await reader.peek("hard first")) == (None, None)


@both_apis
async def test_control_old_value_survives_without_retries(
    connect: Make, durable: ServerProcess
) -> None:
    api = connect(retry_invalidations=False)
    await api.set("k", "old")
    durable.kill()
    with pytest.raises((Unavailable, OutcomeUnknown)):
        await api.invalidate("k")
    durable.start()
    assert (await connect().peek("k")).value == "old"


@both_apis
async def test_owed_key_is_not_read_while_its_invalidation_keeps_failing(connect: Make) -> None:
    api = connect(retry_invalidations=True)
    await api.set_many({"k": "old", "other": "kept"})
    with mock.patch.object(write, "invalidate", side_effect=OutcomeUnknown("the reply was lost")):
        await api.invalidate("k")
        assert await api.get("k", lambda: "new") == "new"
        values = await api.get_many(["k", "other"], lambda keys: dict.fromkeys(keys, "new"))
        assert values == {"k": "new", "other": "kept"}
        assert await api.peek("k") is None
        assert (await connect().peek("k")).value == "old"  # Negative control: it is still there.
    await until(lambda: not api.client._health.failing)
    assert await connect().peek("k") is None


@both_apis
async def test_closing_the_client_makes_a_last_attempt(connect: Make) -> None:
    api = connect(retry_invalidations=True)
    await api.set("k", "old")
    with (
        mock.patch.object(write, "invalidate", side_effect=OutcomeUnknown("the reply was lost")),
        mock.patch.object(api.client._health, "_start"),
    ):
        await api.invalidate("k")
    await api.close()
    assert await connect().peek("k") is None


@both_apis
async def test_retry_keeps_the_revision(
    connect: Make, durable: ServerProcess, caplog: pytest.LogCaptureFixture
) -> None:
    api = connect(retry_invalidations=True)
    durable.kill()
    await api.invalidate("k", revision=7)
    await api.invalidate("k", revision=5)
    durable.start()
    await until(lambda: APPLIED in caplog.text)
    with pytest.raises(RefreshRejected):
        await connect().set("k", Loaded("old", revision=6))


@both_apis
async def test_too_many_waiting_keys_clear_the_cache(
    connect: Make,
    durable: ServerProcess,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(owed, "MAX_OWED", 2)
    api = connect(retry_invalidations=True)
    await api.set("other", "old")
    durable.kill()
    await api.invalidate("a", "b", "c")
    durable.start()
    await until(lambda: APPLIED in caplog.text)
    assert await connect().peek("other") is None


@both_apis
async def test_closing_the_client_reports_the_loss(
    connect: Make, durable: ServerProcess, caplog: pytest.LogCaptureFixture
) -> None:
    api = connect(retry_invalidations=True)
    durable.kill()
    await api.invalidate("k")
    with pytest.raises(Refused):
        await api.invalidate("")
    await (api.client.aclose() if api.kind == "async" else asyncio.to_thread(api.client.close))
    await until(lambda: LOST in caplog.text)
    with pytest.raises(ClientClosed):
        await api.invalidate("k")


def test_retries_outlive_the_event_loop(
    durable: ServerProcess, caplog: pytest.LogCaptureFixture
) -> None:
    client = AsyncClient.from_url(durable.url)
    durable.kill()
    asyncio.run(client.cache("c").invalidate("a"))
    durable.start()
    until_sync(lambda: APPLIED in caplog.text)
    asyncio.run(client.aclose())
