"""Both faces of the cache on a real server: what a caller gets, and what is stored of it."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import decimal
import gc
import itertools
import weakref
from collections.abc import Callable
from typing import Annotated, Any

import pytest

from fencepost import AsyncClient
from fencepost.cache import (
    CacheOptions,
    Codec,
    EntryDiscarded,
    Loaded,
    Missing,
    NearOptions,
    NotModified,
)
from fencepost.errors import ClientClosed, FencepostError, RefreshRejected, Refused, WaitTimeout
from support.adapters.cache import CacheFace, Loader, put
from support.adapters.likes import every_face
from support.until import until
from support.worlds.cache import packed

Make = Callable[..., CacheFace]


# -- values


@every_face
@pytest.mark.parametrize("value", [{"a": 1}, [], 0, "", False, b"\x00", 1.5, [[], None]])
async def test_a_value_is_loaded_once(make: Make, kind: str, value: Any) -> None:
    face, loader = make(), Loader(kind, value)
    assert await face.get("k", loader.load) == value
    assert await face.get("k", loader.load) == value
    assert loader.calls == 1
    other = make()  # another process, say
    assert await other.get("k", loader.load) == value
    assert loader.calls == 1
    assert (await other.entry("k", loader.load)).status == "hit"


@dataclasses.dataclass
class Product:
    id: int
    price: decimal.Decimal


@every_face
@pytest.mark.parametrize("type", [Product, None])
async def test_who_loads_is_given_what_later_readers_are(make: Make, kind: str, type: Any) -> None:
    """Else a page works with what it loads and fails with what it finds, or the other way round."""
    face, tea = make(type=type), Product(1, decimal.Decimal("2.50"))
    asked = tea if type is None else dataclasses.asdict(tea)
    seen: list[Any] = [await face.get("k", Loader(kind, asked).load) for _ in range(2)]
    many = Loader(kind, {"many": asked})
    seen += [(await face.get_many(["many"], many.load))["many"] for _ in range(2)]
    seen += [(await face.set("set", asked)).value, (await face.peek("set")).value]
    assert seen == [{"id": 1, "price": "2.50"} if type is None else tea] * 6


@every_face
async def test_a_value_of_another_type_is_refused(make: Make, kind: str) -> None:
    """StoredEntry, it would be a miss for each of its readers, and never cached."""
    face, loader = make(type=int), Loader(kind, "text")
    with pytest.raises(Refused, match="not of the type"):
        await face.get("k", loader.load)
    with pytest.raises(Refused, match="not of the type"):
        await face.get_many(["k"], Loader(kind, {"k": "text"}).load)
    with pytest.raises(Refused, match="not of the type"):
        await face.set("k", "text")
    assert await face.command("EXISTS", face.key("k").entry, face.key("k").lease) == 0


@every_face
@pytest.mark.parametrize("key", ["", "\ud800", 1.5, True, None, b"k"])
async def test_what_is_no_key_is_refused_by_all(make: Make, kind: str, key: Any) -> None:
    face, loader = make(), Loader(kind)
    for verb, *more in (("get", loader.load), ("peek",), ("set", 1), ("touch",), ("invalidate",)):
        with pytest.raises(Refused):
            await getattr(face, verb)(key, *more)
    assert loader.calls == 0


@every_face
@pytest.mark.parametrize("none", [None, Missing("no such thing"), Loaded(None)])
async def test_there_is_none_is_remembered(make: Make, kind: str, none: Any) -> None:
    face, loader = make(negative_ttl=5), Loader(kind, none)
    entry = await face.entry("k", loader.load)
    assert (entry.value, entry.status, entry.published) == (None, "negative", True)
    assert await face.get("k", loader.load) is None
    assert loader.calls == 1
    assert 0 < await face.command("PTTL", face.key("k").entry) <= 5_000
    peeked = await face.peek("k")
    assert peeked is not None
    assert peeked.value is None
    assert await face.peek("other") is None


@every_face
async def test_there_is_none_need_not_be_cached(make: Make, kind: str) -> None:
    face, loader = make(negative_ttl=None), Loader(kind, None)
    await face.set("k", "before")
    assert (await face.refresh("k", loader.load)).value is None
    assert await face.get("k", loader.load) is None  # what was before is not there any more
    assert loader.calls == 2


@every_face
async def test_what_a_loader_says_of_its_value(make: Make, kind: str) -> None:
    face = make(ttl=60)
    loader = Loader(kind, Loaded("v", revision=3, ttl=5, stale=7, tags=["g"]))
    entry = await face.entry("k", loader.load)
    assert (entry.value, entry.revision, entry.tags, entry.published) == ("v", 3, ("g",), True)
    assert entry.fresh_until - entry.read_began == pytest.approx(5, abs=0.01)
    assert 5_000 < await face.command("PTTL", face.key("k").entry) <= 12_000
    again = await face.entry("k", loader.load)
    assert dataclasses.replace(again, status="loaded") == dataclasses.replace(
        entry, read_began=again.read_began, fresh_until=again.fresh_until
    )


@every_face
@pytest.mark.parametrize(
    "bad",
    [
        Loaded("v", revision=-1),
        Loaded("v", revision=True),
        Loaded("v", revision=10**19),
        *(Loaded("v", ttl=ttl) for ttl in (0, -1, float("nan"), float("inf"), 10**12, True, "1")),  # type: ignore[arg-type]
        Loaded("v", stale=-1),
        Loaded("v", tags="abc"),
        Loaded("v", tags=[""]),
        {1: object()},
    ],
)
async def test_what_can_not_be_is_refused_before_anything_is_written(
    make: Make, kind: str, bad: Any
) -> None:
    face = make()
    await face.set("k", "before")
    with pytest.raises(Refused):
        await face.refresh("k", Loader(kind, bad).load)
    peeked = await face.peek("k")
    assert peeked is not None
    assert peeked.value == "before"
    assert await face.command("EXISTS", face.key("k").lease) == 0


@every_face
async def test_errors_of_a_loader_are_the_callers(make: Make, kind: str) -> None:
    face, loader = make(), Loader(kind, KeyError("k"))
    for calls in (1, 2):
        with pytest.raises(KeyError):
            await face.get("k", loader.load)
        assert loader.calls == calls
        assert await face.command("EXISTS", face.key("k").lease) == 0  # the next one need not wait
    loader.value = "v"
    assert await face.get("k", loader.load) == "v"


@every_face
async def test_a_loader_that_raises_stop_iteration_raises(make: Make, kind: str) -> None:
    """``next`` without a default, say: no future takes it, so its callers would wait for ``load_limit``."""
    with pytest.raises(RuntimeError, match="raised StopIteration"):
        await make().get("k", lambda: next(iter(())))


@every_face
async def test_an_error_may_be_shared_for_a_while(make: Make, kind: str) -> None:
    face, loader = make(error_ttl=600), Loader(kind, KeyError("k"))
    for _ in range(3):
        with pytest.raises(KeyError):
            await face.get("k", loader.load)
    assert loader.calls == 1
    loader.value = "v"
    await face.invalidate("k")
    assert await face.get("k", loader.load) == "v"


@every_face
async def test_an_error_that_is_shared_for_a_while_does_not_grow(make: Make, kind: str) -> None:
    """Each time that it is raised its traceback would get longer, and keep what its callers had in hand."""
    face, loader, depths = make(error_ttl=600), Loader(kind, KeyError("k")), set()
    for _ in range(10):
        with pytest.raises(KeyError) as caught:
            await face.get("k", loader.load)
        depths.add(len(caught.traceback))
    assert len(depths) <= 2  # the first one loaded
    with pytest.raises(KeyError):
        await face.get_many(["m", "k"], loader.load)
    assert loader.calls == 1


@every_face
async def test_an_error_of_many_may_be_shared_for_a_while(make: Make, kind: str) -> None:
    face, loader = make(error_ttl=600), Loader(kind, KeyError("k"))
    for _ in range(3):
        with pytest.raises(KeyError):
            await face.get_many(["a", "b"], loader.load)
    assert loader.calls == 1
    loader.value = {"a": 1, "b": 2}
    await face.invalidate("a", "b")
    assert await face.get_many(["a", "b"], loader.load) == {"a": 1, "b": 2}


@every_face
async def test_a_failed_load_keeps_nothing_alive(make: Make, kind: str) -> None:
    class Connection:
        """What a loader has in hand."""

    def load() -> None:
        connection = Connection()
        seen.append(weakref.ref(connection))
        raise KeyError("k")

    def gone() -> bool:
        gc.collect()
        return seen[0]() is None

    # A loop forgets what a timer of its own knew when that would have ended.
    face, seen = make(lease=0.02, load_limit=0.05), []
    with contextlib.suppress(KeyError, WaitTimeout):
        await face.get("k", load)
    await until(gone)


@every_face
async def test_keys_are_texts(make: Make, kind: str) -> None:
    face = make()
    for key in (None, b"k", ""):
        with pytest.raises(Refused):
            await face.get(key, Loader(kind).load)
    for key in ("{}", "a b", "ü", "x" * 4_000, ":v", "tag:g"):
        assert await face.get(key, Loader(kind, key).load) == key


@every_face
async def test_who_asks_for_a_cache_at_each_request_is_given_the_same(make: Make) -> None:
    """Each had a thread and a connection to hear of changes, and bounds of its own."""
    client = make().client

    def ask(**how: Any) -> Any:
        return client.cache("c", **{"type": int, "ttl": 60, "near": NearOptions(), **how})

    assert ask() is ask(ttl=60.0)
    assert len({ask(), ask(ttl=5), ask(type=str), ask(near=None), client.cache("d")}) == 5
    odd: Any = Annotated[int, []]  # it can't be compared
    assert ask(type=odd) is not ask(type=odd)


async def test_an_application_that_starts_again_has_its_caches_back(
    server_url: str, namespace: str
) -> None:
    """As for each test ``with TestClient(app)``: all but the first one met a closed client."""
    client = AsyncClient.from_url(server_url, namespace=namespace)
    near, plain = client.cache("near", near=NearOptions()), client.cache("plain")
    for life in range(3):
        async with client.lifespan(object()):
            assert (
                await plain.get(str(life), lambda life=life: life) == life
            )  # in a thread of the cache's
            await near.get("k", lambda: 42)
            await until(lambda: near.stats()["near"]["listening"])
        with pytest.raises(ClientClosed):
            await plain.get("k", lambda: 42)


# -- freshness


@every_face
async def test_a_stale_value_is_served_while_it_is_refreshed(make: Make, kind: str) -> None:
    face, loader = make(stale=600), Loader(kind, "new", held=True)
    await put(face, "k", "old", age=5)
    for _ in range(3):
        entry = await face.entry("k", loader.load)
        assert (entry.value, entry.status) == ("old", "stale")
    loader.go.set()
    while await face.get("k", loader.load) == "old":
        pass
    assert loader.calls == 1
    assert (await face.entry("k", loader.load)).status == "hit"


@pytest.mark.parametrize("verb", ["get", "get_many"])
def test_what_is_stale_is_refreshed_though_each_request_has_its_own_loop(
    server_url: str, namespace: str, verb: str
) -> None:
    """Flask's async views, ``async_to_sync``: what went on in the background was cut off each time."""
    client = AsyncClient.from_url(server_url, namespace=namespace)
    cache, loads = client.cache("c", stale=600), itertools.count(1)

    async def load(*keys: list[str]) -> Any:
        return {"k": next(loads)} if keys else next(loads)

    async def request() -> Any:
        return await (cache.get("k", load) if verb == "get" else cache.get_many(["k"], load))

    first = asyncio.run(request())
    asyncio.run(cache.invalidate("k", hard=False))
    assert asyncio.run(request()) == first  # its refresh ends with it
    asyncio.run(request())
    assert asyncio.run(request()) != first
    asyncio.run(client.aclose())


@every_face
async def test_a_read_may_tighten_what_is_stale(make: Make, kind: str) -> None:
    face, loader = make(stale=600), Loader(kind, "new")
    await put(face, "k", "old", age=5)
    entry = await face.entry("k", loader.load, stale=2)
    assert (entry.value, entry.status) == ("new", "loaded")
    await put(face, "k2", "old", age=5, stale_ms=2_000)
    assert await face.get("k2", loader.load, stale=60) == "new"  # and never widen


@every_face
async def test_nothing_is_stale_unless_it_is_asked_for(make: Make, kind: str) -> None:
    face, loader = make(), Loader(kind, "new")
    await put(face, "k", "old", age=1, stale_ms=0)
    assert await face.get("k", loader.load) == "new"


@every_face
async def test_a_failed_refresh_never_moves_the_end(make: Make, kind: str) -> None:
    seen: list[Any] = []
    face, loader = make(stale=600, observe=seen.append), Loader(kind, OSError("down"))
    await put(face, "k", "old", age=5)
    await face.command("PEXPIRE", face.key("k").entry, 50_000)
    assert await face.get("k", loader.load) == "old"
    await until(lambda: any(getattr(one, "verdict", "") == "failed" for one in seen))
    assert await face.get("k", loader.load) == "old"
    assert loader.calls == 1  # and no storm: not again within the second
    assert 0 < await face.command("PTTL", face.key("k").entry) <= 50_000


@every_face
async def test_what_fails_in_the_background_is_logged_once(
    make: Make, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    """No caller is given that error: a loader that needs its caller's request fails there each time."""
    for verb in ("get", "get_many"):
        face, loader = make(stale=600), Loader(kind, RuntimeError("no request here"))
        for key in ("k", "l"):
            await put(face, key, "old", age=5)
            asked = key if verb == "get" else [key]
            answer = await getattr(face, verb)(asked, loader.load)
            assert answer == ("old" if verb == "get" else {key: "old"})
            await until(lambda face=face, key=key: face.cache._failures.backing_off(key, 0))
        (said,) = [one for one in caplog.records if one.name == "fencepost.cache"]
        assert "'k'" in said.getMessage()
        assert "no request here" in caplog.text
        caplog.clear()


@every_face
@pytest.mark.parametrize("policy", ["reread", "stale"])
@pytest.mark.parametrize(
    "brings", [OSError("down"), {1: object()}, Loaded("older", revision=1)], ids=type
)
async def test_a_refresh_that_brings_nothing_is_not_tried_again_at_once(
    make: Make, kind: str, brings: Any, policy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever is wrong with it: every read of a stale value would ask the source again."""
    face = make(stale=600, rounds=1, on_rejected=policy)
    one, many = Loader(kind, brings), Loader(kind, brings)
    if not isinstance(brings, OSError):
        many.value = {"m": brings}
    now = [face.client.port.now()]
    monkeypatch.setattr(type(face.client.port), "now", lambda self: now[0])
    for key in "km":
        await put(face, key, "old", age=5, revision=3)
    for calls in (1, 2):
        for _ in range(5):
            assert await face.get("k", one.load) == "old"
            assert await face.get_many(["m"], many.load) == {"m": "old"}
            await until(lambda: not face.cache._flights._by_name)
        assert (one.calls, many.calls) == (calls, calls)
        now[0] += 2
    events = [refresh.verdict for refresh in (await face.explain("k")).refreshes]
    assert events == ["rejected" if isinstance(brings, Loaded) else "failed"] * 2


@every_face
async def test_a_soft_limit_waits_a_moment_for_a_fresh_value(make: Make, kind: str) -> None:
    face, loader = make(stale=600, soft_limit=20), Loader(kind, "new")
    await put(face, "k", "old", age=5)
    assert await face.get("k", loader.load) == "new"
    face, loader = make(stale=600, soft_limit=0.01), Loader(kind, "new", held=True)
    await put(face, "k2", "old", age=5)
    assert await face.get("k2", loader.load) == "old"
    loader.go.set()


@every_face
async def test_an_early_refresh_is_drawn_by_chance(
    make: Make, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """XFetch: with a load of 10 s and 20 s left, -ln(1 - chance) must be above 2."""
    face, loader = make(beta=1.0), Loader(kind, "new")
    await put(face, "k", "old", age=-20, cost_ms=10_000)
    monkeypatch.setattr(type(face.client.port), "chance", lambda self: 0.85)
    assert await face.get("k", loader.load) == "old"
    assert loader.calls == 0
    monkeypatch.setattr(type(face.client.port), "chance", lambda self: 0.88)
    assert await face.get("k", loader.load) == "old"  # nobody waits for it
    await until(lambda: loader.calls == 1)
    monkeypatch.setattr(type(face.client.port), "chance", lambda self: 0.0)
    while await face.get("k", loader.load) == "old":
        pass
    assert loader.calls == 1


@every_face
async def test_lives_differ_by_jitter(
    make: Make, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    face = make(ttl=100, jitter=0.5)
    lives = []
    for chance in (0.0, 0.999):
        monkeypatch.setattr(type(face.client.port), "chance", lambda self, c=chance: c)
        entry = await face.refresh("k", Loader(kind).load)
        lives.append(entry.fresh_until - entry.read_began)
    assert lives == [pytest.approx(100, abs=0.1), pytest.approx(50, abs=0.2)]


@every_face
async def test_freshness_is_judged_on_the_servers_clock(make: Make, kind: str) -> None:
    face = make()
    await face.command("PING")
    seconds, micros = await face.command("TIME")
    theirs = int(seconds) * 1000 + int(micros) / 1000
    assert face.client.port.server_ms() == pytest.approx(theirs, abs=1_000)


# -- invalidation


@every_face
async def test_invalidated_is_gone(make: Make, kind: str) -> None:
    face, loader = make(stale=600), Loader(kind, "new")
    await put(face, "k", "old", age=5)
    await face.invalidate("k")
    entry = await face.entry("k", loader.load)
    assert (entry.value, entry.status) == ("new", "loaded")


@every_face
async def test_a_soft_invalidation_keeps_a_value_for_who_takes_stale_ones(
    make: Make, kind: str
) -> None:
    face, loader = make(stale=600), Loader(kind, "new", held=True)
    await face.set("k", "old")
    await face.invalidate("k", hard=False)
    assert (await face.entry("k", loader.load)).status == "stale"
    loader.go.set()
    while await face.get("k", loader.load) == "old":
        pass
    strict, loader = make("strict"), Loader(kind, "new")
    await strict.set("k", "old")
    await strict.invalidate("k", hard=False)
    assert await strict.get("k", loader.load) == "new"  # stale is 0 there


@every_face
async def test_many_are_invalidated_at_once(make: Make, kind: str) -> None:
    face = make()
    for key in "abc":
        await face.set(key, key)
    await face.invalidate("a", "b")
    await face.invalidate()
    assert [await face.peek(key) is None for key in "abc"] == [True, True, False]


@every_face
async def test_invalidated_tags(make: Make, kind: str) -> None:
    face, loader = make(stale=600), Loader(kind, "v")
    await face.get("a", loader.load, tags=["team:7", "x"])
    await face.get("b", loader.load, tags=["team:8"])
    await face.get("c", loader.load)
    assert await face.get("a", loader.load, tags=["team:7", "x"]) == "v"
    assert await make().get("a", loader.load) == "v"  # a caller who does not name them
    assert loader.calls == 3
    await face.invalidate_tags("team:7")
    assert await face.peek("a") is None
    assert [await face.peek(key) is None for key in "bc"] == [False, False]
    assert await make().get("a", loader.load) == "v"  # not even stale
    assert loader.calls == 4


@every_face
async def test_an_entry_without_a_tag_that_it_should_have_is_a_miss(make: Make, kind: str) -> None:
    face, loader = make(), Loader(kind, "v")
    await face.get("k", loader.load)
    await face.get("k", loader.load, tags=["g"])
    assert loader.calls == 2
    await face.get("k", loader.load, tags=["g"])
    assert loader.calls == 2


@every_face
async def test_tags_that_only_the_load_knows(make: Make, kind: str) -> None:
    face, loader = make(), Loader(kind, Loaded("v", tags=["team:7"]))
    await face.get("a", loader.load)
    assert loader.calls == 2  # the first time that this process hears of such tags
    await face.get("b", loader.load)
    assert loader.calls == 3
    await face.invalidate_tags("team:7")
    assert await face.peek("a") is None
    assert await face.peek("b") is None


@every_face
async def test_stamps_of_tags_outlive_every_entry_that_carries_them(make: Make, kind: str) -> None:
    """An entry without its stamps is a miss, whatever its own life."""
    face, day = make(), 86_400
    long = Loaded("v", ttl=day, tags=["load"])
    await face.get("k", Loader(kind, "v").load, tags=["get"], ttl=day)
    await face.get("k2", Loader(kind, long).load)
    await face.get_many(["m"], Loader(kind, {"m": "v"}).load, tags=["many"], ttl=day)
    await face.get_many(["n"], Loader(kind, {"n": long}).load, tags=["load", "one"])
    await face.set("s", "v", tags=["set"], ttl=day)
    await face.write_through("w", "v", Loader(kind).load, tags=["through"], ttl=day)
    await face.set("t", "v", tags=["touch"])
    await face.touch("t", ttl=day)
    behind = make("behind", shards=1, on_down="raise")
    writes = behind.cache.behind(print)
    answer = writes.set("b", "v", tags=["behind"], ttl=day)
    if kind == "async":
        await answer
    tags = ["get", "load", "many", "one", "set", "through", "touch"]
    for one, names in ((face, tags), (behind, ["behind"])):
        lives = {tag: await one.command("PTTL", one.cache._context.tag_key(tag)) for tag in names}
        assert [tag for tag, life in lives.items() if life < day * 1000] == []


@every_face
async def test_stamps_live_on_with_an_entry_that_is_touched(make: Make, kind: str) -> None:
    face = make()
    await face.set("k", "v", tags=["g"])
    await face.command("PEXPIRE", face.cache._context.tag_key("g"), 50_000)
    assert await face.touch("k")
    assert await face.command("PTTL", face.cache._context.tag_key("g")) > 60_000


# -- set, touch, conditional


@every_face
async def test_set_and_touch(make: Make, kind: str) -> None:
    face = make(ttl=10)
    entry = await face.set("k", Loaded("v", revision=5), ttl=20, tags=["g"])
    assert (entry.revision, entry.tags) == (5, ("g",))
    with pytest.raises(RefreshRejected, match="revision 5") as caught:
        await face.set("k", Loaded("older", revision=4))
    assert caught.value.reason == "older"
    assert await face.touch("k", ttl=500)
    assert await face.command("PTTL", face.key("k").entry) > 400_000
    assert not await face.touch("other")
    await face.command("RPUSH", face.key("list").entry, "x")
    assert not await face.touch("list")
    await face.set("k", None)
    peeked = await face.peek("k")
    assert peeked is not None
    assert peeked.status == "negative"


@every_face
async def test_touch_does_not_bring_back_what_was_invalidated(make: Make, kind: str) -> None:
    face = make(stale=600)
    await face.set("kept", "old")
    await face.invalidate("kept", hard=False)
    await face.set("tagged", "old", tags=["g"])
    await face.invalidate_tags("g")
    assert not await face.touch("kept")
    assert not await face.touch("tagged")
    assert (await face.peek("kept")).status == "stale"


@every_face
async def test_touch_makes_nothing_staler_than_its_loader_said(make: Make, kind: str) -> None:
    face = make(stale=600)
    await face.set("k", Loaded("v", stale=0))
    assert await face.touch("k", ttl=100)
    assert await face.command("PTTL", face.key("k").entry) <= 100_000


@every_face
async def test_a_conditional_loader_may_keep_what_it_was_shown(make: Make, kind: str) -> None:
    face, loader = make(stale=600), Loader(kind, NotModified)
    loader.value = NotModified()
    await put(face, "k", "kept", age=5, revision=4)
    await face.get("k", loader.load, conditional=True)
    while (entry := await face.entry("k", loader.load, conditional=True)).status == "stale":
        pass
    assert (entry.value, entry.revision, loader.calls) == ("kept", 4, 1)
    shown = loader.arguments[0][0]
    assert (shown.value, shown.revision) == ("kept", 4)
    with pytest.raises(Refused, match="NotModified"):
        await face.get("other", loader.load, conditional=True)
    assert loader.arguments[-1] == (None,)
    (told,) = (await face.explain("other")).refreshes
    assert (told.verdict, told.reason) == ("failed", "Refused")


@every_face
async def test_what_is_kept_may_not_be_staler_than_its_loader_said(make: Make, kind: str) -> None:
    face = make(ttl=60, stale=600)
    await face.get("k", Loader(kind, Loaded("v", stale=0)).load)
    for answer, ends_in in ((NotModified(), 60), (NotModified(ttl=5, stale=7), 12)):
        await face.refresh("k", Loader(kind, answer).load, conditional=True)
        told = await face.explain("k")
        assert told.ends_in == pytest.approx(ends_in, abs=4)
    with pytest.raises(Refused, match="ttl"):
        await face.refresh("k", Loader(kind, NotModified(ttl=0)).load, conditional=True)


# -- the branch after a rejection


@every_face
@pytest.mark.parametrize("policy", ["reread", "stale", "raise"])
async def test_after_a_rejection(make: Make, kind: str, policy: str) -> None:
    """OLD pauses in its load, its lease ends, CURRENT publishes, OLD resumes."""
    old = make(on_rejected=policy, stale=600, soft_limit=30)
    loader = Loader(kind, "old", held=True)
    await put(old, "k", "before", age=5)
    reading = asyncio.ensure_future(old.entry("k", loader.load))
    await loader.wait_began()
    await old.command("DEL", old.key("k").lease)
    current = make()
    assert (await current.refresh("k", Loader(kind, "new").load)).published
    loader.go.set()
    entry = await reading
    if policy == "reread":
        assert (entry.value, entry.status) == ("new", "reread")
    else:  # with a stale value at hand a refused refresh is nobody's error
        assert (entry.value, entry.status) == ("before", "stale")
    assert await current.get("k", loader.load) == "new"
    assert old.count["rejected_successor"] == 1


@every_face
@pytest.mark.parametrize("policy", ["stale", "raise"])
async def test_after_a_rejection_without_a_stale_value(make: Make, kind: str, policy: str) -> None:
    old, loader = make(on_rejected=policy), Loader(kind, "old", held=True)
    reading = asyncio.ensure_future(old.get("k", loader.load))
    await loader.wait_began()
    await make().invalidate("k")
    loader.go.set()
    with pytest.raises(RefreshRejected) as caught:
        await reading
    assert caught.value.reason == "invalidated"
    assert old.count["rejected_invalidated"] == 1
    told = await old.explain("k")
    assert any("invalidated" in line for line in told.advice)


@every_face
@pytest.mark.parametrize("what", ["invalidated", "writing"])
async def test_many_are_refused_as_one_is(make: Make, kind: str, what: str) -> None:
    """Also in the last round, and beside a writer: ``raise`` raises."""
    face, other = make(on_rejected="raise", rounds=1), make()
    one, many = Loader(kind, "mine", held=True), Loader(kind, {"k": "mine"}, held=True)
    for read, loader in ((face.get("k", one.load), one), (face.get_many(["k"], many.load), many)):
        save = Loader(kind, held=True)
        writing = asyncio.ensure_future(other.write_through("k", "new", save.load))
        if what == "writing":
            await save.wait_began()
        else:
            save.go.set()
            await writing
            await other.invalidate("k")
        reading = asyncio.ensure_future(read)
        await loader.wait_began()
        if what == "invalidated":
            await other.invalidate("k")
        loader.go.set()
        with pytest.raises(RefreshRejected) as caught:
            await reading
        assert caught.value.reason == what
        save.go.set()
        await writing
        await other.invalidate("k")


@every_face
async def test_refused_each_time_a_caller_gets_its_own_read_and_nobody_else_does(
    make: Make, kind: str
) -> None:
    face, other = make(rounds=2), make()
    loader = Loader(kind, "mine")

    async def load() -> str:
        await other.invalidate("k")
        return await loader.load()  # type: ignore[no-any-return]

    def load_sync() -> str:
        other.cache.invalidate("k")
        return str(loader.load())

    entry = await face.entry("k", load if kind == "async" else load_sync)
    assert (entry.value, entry.published, entry.reason) == ("mine", False, "invalidated")
    assert loader.calls == 3
    assert await face.peek("k") is None


@every_face
async def test_an_older_revision_is_nobodys_answer(make: Make, kind: str) -> None:
    face, loader = make(rounds=2), Loader(kind, Loaded("old", revision=6))
    await face.invalidate("k", revision=7)
    with pytest.raises(RefreshRejected) as caught:
        await face.get("k", loader.load)
    assert (caught.value.reason, loader.calls) == ("older", 2)
    assert (await face.explain("k")).revision_floor == 7


# -- many


@every_face
async def test_many_are_loaded_in_one_call(make: Make, kind: str) -> None:
    face = make()
    asked: list[list[str]] = []

    def load(keys: list[str]) -> dict[str, Any]:
        asked.append(keys)
        return {key: f"v{key}" for key in keys if key != "none"}

    await face.set("a", "va")
    await face.set("n", None)
    assert await face.get_many(["a", "b", "none", "c", "a", "n"], load) == {
        "a": "va",
        "b": "vb",
        "c": "vc",
    }
    assert asked == [["b", "none", "c"]]
    assert list(await face.get_many("cba", load)) == ["c", "b", "a"]
    assert (await face.peek("none")).status == "negative"
    assert len(asked) == 1
    assert await face.get_many([], load) == {}
    await face.command("RPUSH", face.key("list").entry, "x")
    assert await face.get_many(["a", "list"], load) == {"a": "va", "list": "vlist"}
    many = [str(n) for n in range(1_000)]
    assert len(await face.get_many(many, load)) == 1_000
    assert len(asked) == 3


@every_face
async def test_many_that_are_known_here_are_served_only_while_they_are_the_same(
    make: Make, kind: str
) -> None:
    """What a process knows of entries spares it the work, never the read."""
    face, other = make(), make()
    asked: list[list[str]] = []

    def load(keys: list[str]) -> dict[str, Any]:
        asked.append(keys)
        return dict.fromkeys(keys, "loaded")

    keys = ["same", "set", "gone", "none", "odd", "torn"]
    for key in keys:
        await other.set(key, "first")
    for _ in range(3):
        assert await face.get_many(keys, load) == dict.fromkeys(keys, "first")
    await other.set("set", "second")
    await other.set("none", None)
    await other.invalidate("gone")
    await face.command("DEL", face.key("odd").entry)
    await face.command("RPUSH", face.key("odd").entry, "x")
    torn = await face.command("GET", face.key("torn").entry)
    await face.command("SET", face.key("torn").entry, torn[:-3] + b"\xc1\xc1\xc1")
    for _ in range(2):
        answer = await face.get_many(keys, load)
        assert answer == {
            "same": "first",
            "set": "second",
            "gone": "loaded",
            "odd": "loaded",
            "torn": "loaded",
        }
        assert list(answer) == [key for key in keys if key != "none"]
        assert [sorted(each) for each in asked] == [["gone", "odd", "torn"]]


@every_face
async def test_many_with_tags_and_stale_ones(make: Make, kind: str) -> None:
    face = make(stale=600)
    loads: list[list[str]] = []

    def load(keys: list[str]) -> dict[str, Any]:
        loads.append(sorted(keys))
        return dict.fromkeys(keys, "new")

    await put(face, "old", "old", age=5)
    assert await face.get_many(["old", "gone"], load) == {"old": "old", "gone": "new"}
    await until(lambda: len(loads) == 2)
    assert sorted(loads) == [["gone"], ["old"]]
    assert await face.get_many(["x", "y"], load, tags=["g"]) == {"x": "new", "y": "new"}
    await face.invalidate_tags("g")
    await face.get_many(["x", "y"], load, tags=["g"])
    assert loads.count(["x", "y"]) == 2


@every_face
async def test_many_whose_tags_are_unknown_are_told_of(make: Make, kind: str) -> None:
    """In the background nobody else would hear of it."""
    seen: list[Any] = []
    face, loader = make(stale=600, observe=seen.append), Loader(kind)
    loader.value = {"m": Loaded("v", tags=["g"])}
    await put(face, "m", "old", age=5)
    assert await face.get_many(["m"], loader.load) == {"m": "old"}
    await until(lambda: any(getattr(one, "reason", "") == "Refused" for one in seen))
    with pytest.raises(Refused, match="tags"):
        await face.get_many(["n", "m"], lambda keys: {"n": Loaded("v", tags=["g"])})


@every_face
async def test_many_that_are_loaded_beside_a_lease_are_told_of(make: Make, kind: str) -> None:
    owner, face = make(), make(wait=0, on_timeout="load")
    theirs = Loader(kind, held=True)
    owning = asyncio.ensure_future(owner.get("a", theirs.load))
    await theirs.wait_began()
    assert await face.get_many(["a"], Loader(kind, {"a": "mine"}).load) == {"a": "mine"}
    assert [one.verdict for one in (await face.explain("a")).refreshes] == ["unpublished"]
    assert face.count["unpublished"] == 1
    theirs.go.set()
    assert await owning == "v"


@every_face
async def test_many_wait_for_who_loads_one_of_them(make: Make, kind: str) -> None:
    one, other, loader = make(), make(), Loader(kind, "one", held=True)
    single = asyncio.ensure_future(one.get("a", loader.load))
    await loader.wait_began()
    asked: list[list[str]] = []

    def load(keys: list[str]) -> dict[str, Any]:
        asked.append(keys)
        loader.go.set()
        return dict.fromkeys(keys, "many")

    assert await other.get_many(["a", "b"], load) == {"a": "one", "b": "many"}
    assert asked == [["b"]]
    assert await single == "one"


# -- what can't be read


@every_face
@pytest.mark.parametrize(
    ("raw", "reason"),
    [
        (b"garbage", "foreign"),
        (b"", "foreign"),
        (b"F1", "corrupt"),
        (packed("v")[:70], "corrupt"),
        (packed("v", key="other"), "foreign"),
        (packed("v")[:-1], "corrupt"),
        (packed("v") + b"x", "corrupt"),
        (b"\x80\x04\x95cposix\nsystem\n", "foreign"),
        (packed("v").replace(b"F1", b"F2", 1), "foreign"),
    ],
)
async def test_what_can_not_be_read_is_a_miss(
    make: Make, kind: str, raw: bytes, reason: str
) -> None:
    seen: list[Any] = []
    face, loader = make(observe=seen.append), Loader(kind, "v")
    await face.command("SET", face.key("k").entry, raw)
    assert await face.get("k", loader.load) == "v"
    assert EntryDiscarded("products", "k", reason) in seen
    assert await face.get("k", loader.load) == "v"
    assert loader.calls == 1


@every_face
@pytest.mark.parametrize("payload", [b"\x91" * 100_000, b"\xa1\xff", b"\xdd\xff\xff\xff\xff", b""])
async def test_a_known_entry_whose_value_was_spoiled_is_a_miss(
    make: Make, kind: str, payload: bytes
) -> None:
    """Its head is what this process saw before, so nothing but the value is looked at."""
    face, loader = make(), Loader(kind, "v")
    for _ in range(3):
        assert await face.get("k", loader.load) == "v"
    entry = face.key("k").entry
    raw = await face.command("GET", entry)
    assert raw.endswith(b"\xa1v")
    await face.command("SET", entry, raw[:-2] + payload)
    assert await face.get("k", loader.load) == "v"
    await face.command("SET", entry, raw[:-2] + payload)
    assert await face.get_many(["k"], Loader(kind, {"k": "v"}).load) == {"k": "v"}


@every_face
async def test_another_type_of_key_is_a_miss(make: Make, kind: str) -> None:
    face, loader = make(), Loader(kind, "v")
    await face.command("RPUSH", face.key("k").entry, "x")
    assert await face.get("k", loader.load) == "v"
    assert await face.get("k", loader.load) == "v"
    assert loader.calls == 1


@every_face
async def test_a_value_of_another_type_is_a_miss(make: Make, kind: str) -> None:
    @dataclasses.dataclass
    class Product:
        name: str
        price: int

    face, loader = make(type=Product), Loader(kind, Product("tea", 3))
    await make().set("k", {"name": "tea", "price": "three"})
    assert await face.get("k", loader.load) == Product("tea", 3)
    assert await face.get("k", loader.load) == Product("tea", 3)
    assert loader.calls == 1


@every_face
async def test_what_is_too_large_is_a_miss(make: Make, kind: str) -> None:
    face, loader = make(codec=Codec(max_bytes=1_000)), Loader(kind, "v")
    await make().set("k", "x" * 200_000)
    assert await face.get("k", loader.load) == "v"
    with pytest.raises(Refused, match="larger than"):
        await face.set("k", "x" * 2_000)


@every_face
async def test_json_and_msgpack_read_each_other(make: Make, kind: str) -> None:
    await make(codec=Codec(format="json")).set("k", {"a": [1]})
    assert (await make().peek("k")).value == {"a": [1]}
    raw = await make().command("GET", make().key("k").entry)
    assert raw.endswith(b'{"a":[1]}')


# -- explain, options


@every_face
async def test_explain(make: Make, kind: str) -> None:
    face = make(ttl=60, stale=100)
    told = await face.explain("k")
    assert (told.state, told.ends_in, told.refreshes, told.lease) == ("gone", None, (), "")
    await face.get("k", Loader(kind, Loaded("v", revision=3)).load, tags=["g"])
    told = await face.explain("k")
    assert (told.state, told.revision, told.tags) == ("fresh", 3, {"g": True})
    assert told.fresh_for == pytest.approx(60, abs=5)
    assert told.ends_in == pytest.approx(160, abs=5)
    (refresh,) = told.refreshes
    assert (refresh.verdict, refresh.revision, refresh.key) == ("published", 3, "k")
    assert refresh.read_began <= refresh.read_ended
    await face.invalidate_tags("g")
    told = await face.explain("k")
    assert (told.state, told.tags) == ("gone", {"g": False})
    for n in range(20):
        await face.refresh("k", Loader(kind, n).load)
    assert len((await face.explain("k")).refreshes) == 16
    await face.command("RPUSH", face.key("list").entry, "x")
    assert (await face.explain("list")).state == "gone"


@every_face
async def test_explain_names_who_loads_beside_a_writer(make: Make, kind: str) -> None:
    face, save, loader = make(), Loader(kind, held=True), Loader(kind, held=True)
    writing = asyncio.ensure_future(face.write_around("k", save.load))
    await save.wait_began()
    reading = asyncio.ensure_future(face.get("k", loader.load))
    await loader.wait_began()
    told = await face.explain("k")
    loader.go.set()
    assert await reading == "v"
    refresh, _ = (await face.explain("k")).refreshes
    assert (told.writers, told.lease, refresh.reason) == (1, refresh.owner, "writing")
    save.go.set()
    await writing


@pytest.mark.parametrize(
    "bad",
    [
        *({"ttl": ttl} for ttl in (0, -1, float("nan"), float("inf"), "60", True, None)),
        {"stale": -1},
        {"jitter": 1.5},
        {"beta": -1},
        {"max_loads": 0},
        {"on_timeout": "wait"},
        {"on_rejected": "load"},
        {"coalesce": True},
        {"lease": 60, "load_limit": 30},
        {"load_limit": 90},
        {"soft_limit": -1},
        {"on_down": "ignore"},
    ],
)
def test_options_are_checked_at_birth(bad: dict[str, Any]) -> None:
    with pytest.raises(Refused):
        CacheOptions(**bad)


def test_a_type_that_can_not_be_stored_is_refused_at_birth() -> None:
    with pytest.raises(FencepostError):
        Codec(list[int] | set[int])
