"""Invalidation by key and by tag."""

from __future__ import annotations

from unittest import mock

import pytest

from fencepost import RefreshRejected, Refused
from fencepost._core.port import run_sync
from fencepost.cache import Loaded
from fencepost.cache.protocol import write
from support.adapters.cache import Loader, Make, both_apis, put


@both_apis
async def test_invalidated_entry_is_not_served_stale(make: Make, kind: str) -> None:
    api, loader = make(stale=600), Loader(kind, "new")
    await put(api, "k", "old", age=5)
    await api.invalidate("k")
    entry = await api.entry("k", loader.load)
    assert (entry.value, entry.status) == ("new", "loaded")


@both_apis
async def test_soft_invalidation_marks_the_entry_stale(make: Make, kind: str) -> None:
    api, loader = make(stale=600), Loader(kind, "new", held=True)
    await api.get("k", Loader(kind, "old").load)  # A written value is refreshed by its reader.
    await api.invalidate("k", hard=False)
    assert (await api.entry("k", loader.load)).status == "stale"
    loader.go.set()
    while await api.get("k", loader.load) == "old":
        pass
    strict, loader = make("strict"), Loader(kind, "new")
    await strict.set("k", "old")
    await strict.invalidate("k", hard=False)
    assert await strict.get("k", loader.load) == "new"


@both_apis
async def test_invalidate_accepts_any_number_of_keys(make: Make, kind: str) -> None:
    api = make()
    for key in "abc":
        await api.set(key, key)
    await api.invalidate("a", "b")
    await api.invalidate()
    assert [await api.peek(key) is None for key in "abc"] == [True, True, False]


@both_apis
async def test_invalidate_tags_removes_only_tagged_entries(make: Make, kind: str) -> None:
    api, loader = make(stale=600), Loader(kind, "v")
    await api.get("a", loader.load, tags=["team:7", "x"])
    await api.get("b", loader.load, tags=["team:8"])
    await api.get("c", loader.load)
    assert await api.get("a", loader.load, tags=["team:7", "x"]) == "v"
    assert await make().get("a", loader.load) == "v"  # This caller passes no tags.
    assert loader.calls == 3
    await api.invalidate_tags("team:7")
    assert await api.peek("a") is None
    assert [await api.peek(key) is None for key in "bc"] == [False, False]
    assert await make().get("a", loader.load) == "v"
    assert loader.calls == 4


@both_apis
async def test_entry_without_a_tag_that_it_should_have_is_a_miss(make: Make, kind: str) -> None:
    api, loader = make(), Loader(kind, "v")
    await api.get("k", loader.load)
    await api.get("k", loader.load, tags=["g"])
    assert loader.calls == 2
    await api.get("k", loader.load, tags=["g"])
    assert loader.calls == 2


@both_apis
async def test_loader_can_add_tags(make: Make, kind: str) -> None:
    api, loader = make(), Loader(kind, Loaded("v", tags=["team:7"]))
    await api.get("a", loader.load)
    assert loader.calls == 2  # Only the first such load is repeated.
    await api.get("b", loader.load)
    assert loader.calls == 3
    await api.invalidate_tags("team:7")
    assert await api.peek("a") is None
    assert await api.peek("b") is None


@both_apis
async def test_tag_versions_outlive_their_entries(make: Make, kind: str) -> None:
    api, day = make(), 86_400
    long = Loaded("v", ttl=day, tags=["load"])
    await api.get("k", Loader(kind, "v").load, tags=["get"], ttl=day)
    await api.get("k2", Loader(kind, long).load)
    await api.get_many(["m"], Loader(kind, {"m": "v"}).load, tags=["many"], ttl=day)
    await api.get_many(["n"], Loader(kind, {"n": long}).load, tags=["load", "one"])
    await api.set("s", "v", tags=["set"], ttl=day)
    await api.write_through("w", "v", Loader(kind).load, tags=["through"], ttl=day)
    await api.set("t", "v", tags=["touch"])
    await api.touch("t", ttl=day)
    behind = make("behind", shards=1, on_down="raise")
    writes = behind.cache.behind(print, gate=None)
    answer = writes.set("b", "v", tags=["behind"], ttl=day)
    if kind == "async":
        await answer
    tags = ["get", "load", "many", "one", "set", "through", "touch"]
    for adapter, names in ((api, tags), (behind, ["behind"])):
        lifetimes = {
            tag: await adapter.command("PTTL", adapter.cache._context.tag_key(tag)) for tag in names
        }
        assert [tag for tag, lifetime in lifetimes.items() if lifetime < day * 1000] == []


@both_apis
async def test_touch_extends_tag_versions(make: Make, kind: str) -> None:
    api = make()
    await api.set("k", "v", tags=["g"])
    await api.command("PEXPIRE", api.cache._context.tag_key("g"), 50_000)
    assert await api.touch("k")
    assert await api.command("PTTL", api.cache._context.tag_key("g")) > 60_000


@both_apis
async def test_refused_group_leaves_no_block(make: Make) -> None:
    api = make()
    with pytest.raises(Refused, match="revision"):
        await api.invalidate("a", "b", revision=-1)
    assert (await api.entry("a", lambda: 1)).published


@pytest.mark.parametrize("behind_a_proxy", [False, True])
def test_many_keys_share_scripts_of_a_bounded_size(client, behind_a_proxy) -> None:
    cache, keys = client.cache("many"), [str(n) for n in range(write.PER_SCRIPT + 2)]
    cache.set_many(dict.fromkeys(keys, "old"))
    sizes, send = [], client.port._run

    def run(call):
        sizes.append(len(call.words()))
        if behind_a_proxy and len(call.keys) > 1:
            raise Refused("CROSSSLOT Keys in request don't hash to the same slot")
        return send(call)

    with mock.patch.object(client.port, "_run", run):
        run_sync(cache._apply(client.port, {key: int(key) + 1 for key in keys}))
    assert (len(sizes), max(sizes) < 3999) == (1 if behind_a_proxy else 3, True)
    assert not client.command("KEYS", f"{cache._context.prefix}*:[vw]")
    for key in keys[1], keys[2], keys[-1]:
        with pytest.raises(RefreshRejected):
            cache.set(key, Loaded("new", revision=int(key)))
        assert cache.set(key, Loaded("new", revision=int(key) + 1)).published
