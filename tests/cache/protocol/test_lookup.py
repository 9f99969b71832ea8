"""Expiry, stale-while-revalidate and early refresh."""

from __future__ import annotations

import asyncio
import itertools
from typing import Any

import pytest

from fencepost import AsyncClient
from fencepost.cache import Loaded
from support.adapters.cache import Loader, Make, both_apis, put
from support.until import until


@both_apis
async def test_stale_value_is_served_while_it_is_refreshed(make: Make, kind: str) -> None:
    api, loader = make(stale=600), Loader(kind, "new", held=True)
    await put(api, "k", "old", age=5)
    for _ in range(3):
        entry = await api.entry("k", loader.load)
        assert (entry.value, entry.status) == ("old", "stale")
    loader.go.set()
    while await api.get("k", loader.load) == "old":
        pass
    assert loader.calls == 1
    assert (await api.entry("k", loader.load)).status == "hit"


@pytest.mark.parametrize("verb", ["get", "get_many"])
def test_stale_entry_is_refreshed_with_one_event_loop_per_request(
    server_url: str, namespace: str, verb: str
) -> None:
    """Flask's async views and ``async_to_sync`` cancel background tasks after each request."""
    client = AsyncClient.from_url(server_url, namespace=namespace)
    cache, loads = client.cache("c", stale=600), itertools.count(1)

    async def load(*keys: list[str]) -> Any:
        return {"k": next(loads)} if keys else next(loads)

    async def request() -> Any:
        return await (cache.get("k", load) if verb == "get" else cache.get_many(["k"], load))

    first = asyncio.run(request())
    asyncio.run(cache.invalidate("k", hard=False))
    assert asyncio.run(request()) == first  # The closing loop cancels this refresh.
    asyncio.run(request())
    assert asyncio.run(request()) != first
    asyncio.run(client.aclose())


@both_apis
async def test_call_can_shorten_but_not_extend_the_stale_period(make: Make, kind: str) -> None:
    api, loader = make(stale=600), Loader(kind, "new")
    await put(api, "k", "old", age=5)
    entry = await api.entry("k", loader.load, stale=2)
    assert (entry.value, entry.status) == ("new", "loaded")
    await put(api, "k2", "old", age=5, stale_ms=2_000)
    assert await api.get("k2", loader.load, stale=60) == "new"


@both_apis
async def test_stale_values_are_opt_in(make: Make, kind: str) -> None:
    api, loader = make(), Loader(kind, "new")
    await put(api, "k", "old", age=1, stale_ms=0)
    assert await api.get("k", loader.load) == "new"


@both_apis
async def test_failed_refresh_does_not_extend_the_deadline(
    make: Make, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[Any] = []
    api, loader = make(stale=600, observe=seen.append), Loader(kind, OSError("down"))
    now = api.client.port.now()
    monkeypatch.setattr(api.client.port, "now", lambda: now)
    await put(api, "k", "old", age=5)
    await api.command("PEXPIRE", api.key("k").entry, 50_000)
    assert await api.get("k", loader.load) == "old"
    await until(lambda: any(getattr(event, "verdict", "") == "failed" for event in seen))
    assert await api.get("k", loader.load) == "old"
    assert loader.calls == 1  # There is no retry within one second.
    assert 0 < await api.command("PTTL", api.key("k").entry) <= 50_000


@both_apis
@pytest.mark.parametrize("verb", ["get", "get_many"])
@pytest.mark.parametrize(
    ("seconds", "options", "pause"),
    [
        pytest.param(2, {}, 40, id="slow"),
        pytest.param(15, {}, 60, id="very slow"),
        pytest.param(2, {"stale": 20}, 10, id="soon gone"),
        pytest.param(2, {"soft_limit": 1}, 40, id="over soft_limit"),
        pytest.param(2, {"soft_limit": 30}, 1, id="control: within soft_limit"),
        pytest.param(0, {}, 1, id="control: quick"),
    ],
)
async def test_readers_rarely_wait_for_a_source_that_times_out(
    make, monkeypatch, verb, seconds, options, pause
):
    api, calls = make(**{"stale": 600} | options), []
    now = api.client.port.now()
    monkeypatch.setattr(api.client.port, "now", lambda: now)

    def load(*keys):
        nonlocal now
        calls.append(keys)
        now += seconds
        raise TimeoutError

    async def calls_after_read():
        if verb == "get":
            assert await api.get("k", load) == "old"
        else:
            assert await api.get_many(["k"], load) == {"k": "old"}
        return len(calls)

    await api.set("k", "old")
    await api.invalidate("k", hard=False)
    assert await calls_after_read() == 1
    now += pause - 0.5
    assert await calls_after_read() == 1
    now += 1
    assert await calls_after_read() == 2
    await api.invalidate("k", hard=False)  # The pause applies only to the version that has failed.
    assert await calls_after_read() == 3


@both_apis
async def test_background_refresh_failure_is_logged_once(
    make: Make, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    for verb in ("get", "get_many"):
        api, loader = make(stale=600), Loader(kind, RuntimeError("no request here"))
        for key in ("k", "l"):
            await put(api, key, "old", age=5)
            argument = key if verb == "get" else [key]
            answer = await getattr(api, verb)(argument, loader.load)
            assert answer == ("old" if verb == "get" else {key: "old"})
            await until(lambda api=api, key=key: api.cache._failures.backing_off(key, 0))
            await until(lambda api=api: not api.cache._flights._by_name)
        (record,) = [item for item in caplog.records if item.name == "fencepost.cache"]
        assert "'k'" in record.getMessage()
        assert "no request here" in caplog.text
        caplog.clear()


@both_apis
@pytest.mark.parametrize("policy", ["reread", "raise"])
@pytest.mark.parametrize(
    "outcome", [OSError("down"), {1: object()}, Loaded("older", revision=1)], ids=type
)
async def test_unsuccessful_refresh_is_not_retried_immediately(
    make: Make, kind: str, outcome: Any, policy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    api = make(stale=600, on_rejected=policy)
    single, many = Loader(kind, outcome), Loader(kind, outcome)
    if not isinstance(outcome, OSError):
        many.value = {"m": outcome}
    now = [api.client.port.now()]
    monkeypatch.setattr(type(api.client.port), "now", lambda self: now[0])
    for key in "km":
        await put(api, key, "old", age=5, revision=3)
    for calls in (1, 2):
        for _ in range(5):
            assert await api.get("k", single.load) == "old"
            assert await api.get_many(["m"], many.load) == {"m": "old"}
            await until(lambda: not api.cache._flights._by_name)
        assert (single.calls, many.calls) == (calls, calls)
        now[0] += 2
    events = [refresh.verdict for refresh in (await api.explain("k")).refreshes]
    assert events == ["rejected" if isinstance(outcome, Loaded) else "failed"] * 2


@both_apis
async def test_soft_limit_waits_a_moment_for_a_fresh_value(make: Make, kind: str) -> None:
    api, loader = make(stale=600, soft_limit=20), Loader(kind, "new")
    await put(api, "k", "old", age=5)
    assert await api.get("k", loader.load) == "new"
    api, loader = make(stale=600, soft_limit=0.01), Loader(kind, "new", held=True)
    await put(api, "k2", "old", age=5)
    assert await api.get("k2", loader.load) == "old"
    loader.go.set()


@both_apis
async def test_early_refresh_is_triggered_at_random(
    make: Make, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """XFetch: with a load of 1000 s and 2000 s left, -ln(1 - chance) must be above 2."""
    api, loader = make(beta=1.0), Loader(kind, "new")
    await put(api, "k", "old", age=-2_000, cost_ms=1_000_000)
    monkeypatch.setattr(type(api.client.port), "chance", lambda self: 0.85)
    assert await api.get("k", loader.load) == "old"
    assert loader.calls == 0
    monkeypatch.setattr(type(api.client.port), "chance", lambda self: 0.88)
    assert await api.get("k", loader.load) == "old"  # The entry has a stale period.
    await until(lambda: loader.calls == 1)
    monkeypatch.setattr(type(api.client.port), "chance", lambda self: 0.0)
    while await api.get("k", loader.load) == "old":
        pass
    assert loader.calls == 1


@both_apis
async def test_jitter_shortens_the_ttl(
    make: Make, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    api = make(ttl=100, jitter=0.5)
    lifetimes = []
    for chance in (0.0, 0.999):
        monkeypatch.setattr(type(api.client.port), "chance", lambda self, c=chance: c)
        entry = await api.refresh("k", Loader(kind).load)
        lifetimes.append(entry.fresh_until - entry.read_began)
    assert lifetimes == [pytest.approx(100, abs=0.1), pytest.approx(50, abs=0.2)]


@both_apis
async def test_freshness_uses_the_server_clock(make: Make, kind: str) -> None:
    api = make()
    await api.command("PING")
    seconds, micros = await api.command("TIME")
    server_ms = int(seconds) * 1000 + int(micros) / 1000
    assert api.client.port.server_ms() == pytest.approx(server_ms, abs=1_000)


@both_apis
@pytest.mark.parametrize("soft", [False, True], ids=["expired", "softly invalidated"])
@pytest.mark.parametrize("wait", ["failed refresh", "rejected refresh", "get_many"])
async def test_stale_value_is_not_served_after_a_wait_past_its_deadline(
    make, open_client, monkeypatch, soft, wait
):
    api, other = make(stale=600, soft_limit=30, on_rejected="raise"), open_client()
    await put(api, "k", "old", age=5)
    if soft:
        await api.invalidate("k", hard=False)
    server_ms, slow_loads = api.client.port.server_ms, []

    def pass_the_deadline():
        slow_loads.append(1)
        monkeypatch.setattr(api.client.port, "server_ms", lambda: server_ms() + 601_000)
        other.command("DEL", api.key("k").entry, api.key("k").lease)

    def load():
        if not slow_loads:
            pass_the_deadline()
            if wait == "failed refresh":
                raise ConnectionError
        return "new"

    def load_many(keys):
        if keys == ["missing"]:
            pass_the_deadline()
        return dict.fromkeys(keys, "new")

    if wait == "get_many":
        await api.command("SET", api.key("k").lease, "s" * 22, "PX", 600_000)
        assert await api.get_many(["k", "missing"], load_many) == {"k": "new", "missing": "new"}
    else:
        assert await api.get("k", load) == "new"
