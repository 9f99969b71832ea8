"""A refresh runs with the state of the caller that triggered it."""

import asyncio
import contextvars
import threading

import pytest

from support.adapters.cache import Loader, both_apis, get_one, put, single_and_bulk
from support.until import until_sync

tenant = contextvars.ContextVar("tenant", default="public")


@pytest.mark.parametrize("bulk", [False, True])
def test_background_refresh_sees_context_variables(open_client, bulk):
    cache = open_client().cache("plans", stale=600)
    cache.get("k", lambda: "old")
    cache.invalidate("k", hard=False)

    def request():
        tenant.set("acme")
        if bulk:
            return cache.get_many(["k"], lambda _: {"k": tenant.get()})["k"]
        return cache.get("k", tenant.get)

    assert contextvars.copy_context().run(request) == "old"
    until_sync(lambda: cache.peek("k").status == "hit")
    assert cache.peek("k").value == "acme"


async def make_due(api, monkeypatch):
    """Store a fresh entry without a stale period that the next read refreshes early."""
    await put(api, "k", "old", age=-500, cost_ms=500_000, stale_ms=0)
    monkeypatch.setattr(api.client.port, "chance", lambda: 0.99)


@pytest.mark.parametrize("kind", ["threads"])
@single_and_bulk
async def test_early_refresh_runs_in_the_callers_thread(make, monkeypatch, bulk):
    api, request = make(), threading.local()
    await make_due(api, monkeypatch)
    request.tenant = "acme"
    if bulk:
        assert api.cache.get_many(["k"], lambda _: {"k": request.tenant}) == {"k": "acme"}
    else:
        assert api.cache.get("k", lambda: request.tenant) == "acme"


@both_apis
@single_and_bulk
async def test_early_refresh_delays_only_its_own_caller(make, monkeypatch, bulk):
    api, loader = make(), Loader("threads", "new", held=True)
    await make_due(api, monkeypatch)
    refreshing = asyncio.ensure_future(get_one(api, bulk, loader.load))
    await loader.wait_began()
    assert await get_one(api, bulk, loader.load) == "old"
    loader.go.set()
    assert (await refreshing, loader.calls, api.count["early"]) == ("new", 1, 2)


@both_apis
@single_and_bulk
async def test_failed_early_refresh_returns_the_fresh_value(make, monkeypatch, caplog, bulk):
    api = make()
    await make_due(api, monkeypatch)
    assert await get_one(api, bulk, Loader("threads", ConnectionError()).load) == "old"
    assert "ConnectionError" in caplog.text


@both_apis
async def test_early_refresh_is_skipped_when_no_slot_is_free(make, kind, monkeypatch):
    api, loader = make(max_loads=1), Loader(kind, held=True)
    await make_due(api, monkeypatch)
    busy = asyncio.ensure_future(api.get("other", loader.load))
    await loader.wait_began()
    assert await api.get("k", loader.load) == "old"
    assert await api.command("EXISTS", api.key("k").lease) == 0
    loader.go.set()
    assert (await busy, loader.calls) == ("v", 1)
