"""``set``, ``touch`` and conditional loads."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest

from fencepost.cache import Loaded, NotModified
from fencepost.cache.protocol import publish, refresh
from fencepost.errors import OutcomeUnknown, RefreshRejected, Refused
from fencepost.port import command
from support.adapters.cache import Loader, Make, both_apis, put


@both_apis
async def test_set_and_touch(make: Make, kind: str) -> None:
    api = make(ttl=10)
    entry = await api.set("k", Loaded("v", revision=5), ttl=20, tags=["g"])
    assert (entry.revision, entry.tags) == (5, ("g",))
    with pytest.raises(RefreshRejected, match="revision 5") as caught:
        await api.set("k", Loaded("older", revision=4))
    assert caught.value.reason == "older"
    assert await api.touch("k", ttl=500)
    assert await api.command("PTTL", api.key("k").entry) > 400_000
    assert not await api.touch("other")
    await api.command("RPUSH", api.key("list").entry, "x")
    assert not await api.touch("list")
    await api.set("k", None)
    peeked = await api.peek("k")
    assert peeked is not None
    assert peeked.status == "negative"


@both_apis
async def test_touch_does_not_revive_an_invalidated_entry(make: Make, kind: str) -> None:
    api = make(stale=600)
    await api.set("kept", "old")
    await api.invalidate("kept", hard=False)
    await api.set("tagged", "old", tags=["g"])
    await api.invalidate_tags("g")
    assert not await api.touch("kept")
    assert not await api.touch("tagged")
    assert (await api.peek("kept")).status == "stale"


@both_apis
async def test_touch_keeps_the_stale_period_of_the_entry(make: Make, kind: str) -> None:
    api = make(stale=600)
    await api.set("k", Loaded("v", stale=0))
    assert await api.touch("k", ttl=100)
    assert await api.command("PTTL", api.key("k").entry) <= 100_000


@both_apis
async def test_not_modified_keeps_the_previous_value(make: Make, kind: str) -> None:
    api, loader = make(stale=600), Loader(kind, NotModified)
    loader.value = NotModified()
    await put(api, "k", "kept", age=5, revision=4)
    await api.get("k", loader.load, conditional=True)
    while (entry := await api.entry("k", loader.load, conditional=True)).status == "stale":
        pass
    assert (entry.value, entry.revision, loader.calls) == ("kept", 4, 1)
    shown = loader.arguments[0][0]
    assert (shown.value, shown.revision) == ("kept", 4)
    with pytest.raises(Refused, match="NotModified"):
        await api.get("other", loader.load, conditional=True)
    assert loader.arguments[-1] == (None,)
    (explanation,) = (await api.explain("other")).refreshes
    assert (explanation.verdict, explanation.reason) == ("failed", "Refused")


def revalidate(previous):
    return "new" if previous is None else NotModified()


@both_apis
@pytest.mark.parametrize("call", ["entry", "refresh"])
@pytest.mark.parametrize(("stored", "asked"), [(["g"], ["g"]), (["g"], []), ([], ["g"])])
async def test_conditional_loader_gets_no_entry_of_an_invalidated_tag(make, call, stored, asked):
    api = make(stale=600)
    await api.set("k", "old", tags=stored)
    await api.invalidate_tags("g")
    assert (await getattr(api, call)("k", revalidate, conditional=True, tags=asked)).value == "new"


CHANGES = {
    "key": (lambda cache: cache.invalidate("k"), "new"),
    "tag": (lambda cache: cache.invalidate_tags("g"), "new"),
    "clear": (lambda cache: cache.clear(), "new"),
    "control": (lambda cache: cache.invalidate_tags("other"), "old"),
}


@both_apis
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("lease", ["free", "taken"])
async def test_entry_that_is_invalidated_after_its_read_is_not_kept(
    make, open_client, monkeypatch, change, lease
):
    api = make(stale=600, wait=0, on_timeout="load")
    other = open_client().cache("products")
    invalidate, expected = CHANGES[change]
    claim = refresh._claim

    async def claim_after_a_change(io, *args):
        invalidate(other)
        if lease == "taken":
            await io.run(command("SET", api.key("k").lease, "x" * 22, "PX", 600_000))
        return await claim(io, *args)

    await api.set("k", "old", tags=["g"])
    await api.invalidate("k", hard=False)
    monkeypatch.setattr(refresh, "_claim", claim_after_a_change)
    assert await api.get("k", revalidate, conditional=True, stale=0) == expected


@both_apis
async def test_not_modified_keeps_or_overrides_the_stale_period(make: Make, kind: str) -> None:
    api = make(ttl=60, stale=600)
    await api.get("k", Loader(kind, Loaded("v", stale=0)).load)
    for answer, ends_in in ((NotModified(), 60), (NotModified(ttl=5, stale=7), 12)):
        await api.refresh("k", Loader(kind, answer).load, conditional=True)
        explanation = await api.explain("k")
        assert explanation.ends_in == pytest.approx(ends_in, abs=4)
    with pytest.raises(Refused, match="ttl"):
        await api.refresh("k", Loader(kind, NotModified(ttl=0)).load, conditional=True)


@both_apis
async def test_set_many_stores_values_with_tags_and_ttl(make):
    api, values = make(negative_ttl=600), {number: [number] for number in range(600)}
    await api.set_many({})
    await api.set_many({**values, "none": None}, tags=["g"], ttl=timedelta(hours=1))
    assert await api.get_many([*values, "none"], pytest.fail) == values
    assert (await api.explain(599)).ends_in > 3_000
    await api.invalidate_tags("g")
    assert await api.peek(0) is None


@both_apis
async def test_set_many_revokes_a_load_in_progress(make, kind):
    api, loader = make(), Loader(kind, "old", held=True)
    reading = asyncio.ensure_future(api.get("k", loader.load))
    await loader.wait_began()
    await make().set_many({"k": "new", "m": "new"})
    loader.go.set()
    assert await reading == "new"


@both_apis
@pytest.mark.parametrize("values", [{"a": 1, "b": object()}, {"a": 1, "": 2}, [("a", 1)]])
async def test_set_many_with_invalid_input_stores_nothing(make, values):
    api = make()
    with pytest.raises(Refused):
        await api.set_many(values)
    assert await api.peek("a") is None


@both_apis
async def test_set_many_skips_only_outdated_revisions(make):
    api = make()
    await api.set("a", Loaded("new", revision=2))
    with pytest.raises(RefreshRejected):
        await api.set_many({"a": Loaded("old", revision=1), "b": "v"})
    assert await api.get_many(["a", "b"], pytest.fail) == {"a": "new", "b": "v"}


def test_refresh_that_loses_its_lease_and_its_request_removes_the_old_entry(client, monkeypatch):
    cache = client.cache("prices")
    cache.set("k", "old")
    run_all = publish.run_all

    async def lose_the_publication(io, calls):
        if calls[0].verb != "publish":
            return await run_all(io, calls)
        client.command("DEL", cache._context.keys("k").lease)  # As if it had expired meanwhile.
        raise OutcomeUnknown("the connection was lost")

    with monkeypatch.context() as patch:
        patch.setattr(publish, "run_all", lose_the_publication)
        entry = cache.refresh("k", lambda: "new")
    assert (entry.value, entry.published, entry.reason) == ("new", False, "unreachable")
    assert cache.peek("k") is None
