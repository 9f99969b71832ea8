"""``invalidate_tags(hard=False)`` makes entries stale instead of removing them."""

import itertools

import pytest

from fencepost.cache import Loaded, NearOptions, NotModified
from fencepost.local import LocalCache
from support.adapters.cache import both_apis, only_async, put, single_and_bulk
from support.until import until, until_sync

TAGS = ["shop", "lamps"]
OPTIONS = {"ttl": 600, "stale": 600, "beta": 0}


def fail(*_):
    raise KeyError("the source is down")


def status(entry):
    return entry and entry.status


@pytest.fixture
def cache(client):
    return client.cache("shop", **OPTIONS)


@both_apis
@single_and_bulk
@pytest.mark.parametrize("near", [None, NearOptions(ttl=3600)], ids=["server", "near"])
async def test_reader_gets_the_old_value_until_it_is_refreshed(make, bulk, near):
    api = make(near=near, **OPTIONS)

    async def read(value):
        if bulk:
            return (await api.get_many(["k"], lambda keys: {"k": value}, tags=TAGS))["k"]
        return await api.get("k", lambda: value, tags=TAGS)

    for old, new in itertools.pairwise(["a", "b", "c"]):
        assert [await read(old), await read(new)] == [old, old]
        published = api.count["published"]
        await make().invalidate_tags("lamps", hard=False)
        assert await read(new) == old
        await until(lambda published=published: api.count["published"] > published)
        await until(lambda: api.cache._flights.find("k") is None)
        assert status(await api.peek("k")) == "hit"
    assert (api.count["stale"], api.count["misses"]) == (2, 1)


@both_apis
async def test_reader_with_a_soft_limit_gets_the_old_value_only_after_an_error(make):
    api = make(soft_limit=30, **OPTIONS)
    for key in ("up", "down"):
        await api.get(key, lambda: "old", tags=TAGS)
    await api.invalidate_tags(*TAGS, hard=False)
    assert await api.get("up", lambda: "new", tags=TAGS) == "new"
    entry = await api.entry("down", fail, tags=TAGS)
    assert (entry.value, entry.status, entry.fresh_until) == ("old", "stale", 0)


def test_only_entries_with_the_tag_change(cache):
    cache.set("lamp", 1, tags=TAGS)
    cache.set("desk", 1, tags=["shop"])
    cache.invalidate_tags("lamps", "unknown", hard=False)
    assert [status(cache.peek(key)) for key in ("lamp", "desk")] == ["stale", "hit"]


@pytest.mark.parametrize("order", [(True, False), (False, True)])
@pytest.mark.parametrize("hard_tag", TAGS)
def test_hard_invalidation_wins_in_either_order(cache, order, hard_tag):
    cache.set("k", 1, tags=TAGS)
    for hard in order:
        cache.invalidate_tags(hard_tag if hard else "shop", hard=hard)
        cache.set("other", 1, tags=TAGS)  # The tags get versions again.
    assert cache.peek("k") is None


def test_entry_that_may_not_be_stale_is_a_miss(cache):
    cache.set_many({"k": 1, "strict": Loaded(1, stale=0), "negative": None}, tags=TAGS)
    cache.invalidate_tags("shop", hard=False)
    assert (cache.peek("strict"), cache.peek("negative")) == (None, None)
    assert (cache.peek("k", stale=60), cache.peek("k", tags=["more"])) == (None, None)
    assert status(cache.peek("k")) == "stale"


@only_async
@pytest.mark.parametrize(("age", "expected"), [(300, "stale"), (900, None)])
async def test_entry_ends_at_its_own_deadline_even_if_its_key_lasts(make, age, expected):
    api = make(**OPTIONS)
    await api.command("SET", api._context.tag_key("shop"), version := "v" * 22)
    await put(api, "k", "old", age, stamps={"shop": version})
    await api.invalidate_tags("shop", hard=False)
    assert status(await api.peek("k")) == expected


def test_touch_does_not_revive_or_prolong_an_entry(cache):
    cache.set("k", 1, tags=TAGS)
    cache.invalidate_tags("shop", hard=False)
    assert not cache.touch("k", ttl=86_400)
    assert cache.explain("k").ends_in <= 1200


def test_load_that_overlaps_the_call_stores_a_stale_entry(cache):
    cache.get("k", lambda: cache.invalidate_tags("shop", hard=False) or "old", tags=TAGS)
    assert status(cache.peek("k")) == "stale"


@pytest.mark.parametrize("hard", [False, True])
def test_conditional_loader_may_confirm_a_stale_entry(cache, hard):
    cache.set("k", "old", tags=TAGS)
    cache.invalidate_tags("shop", hard=hard)
    value = cache.get("k", lambda old: NotModified if old else "new", tags=TAGS, conditional=True)
    assert (value, status(cache.peek("k"))) == ("new" if hard else "old", "hit")


@both_apis
@pytest.mark.parametrize("control", [False, True], ids=["real", "control"])
async def test_no_fresh_entry_is_built_from_a_stale_one(make, kind, control, monkeypatch):
    if control:
        monkeypatch.setattr("fencepost.cache.protocol.lookup.inside_loader", lambda: False)
    api = make(**OPTIONS)
    await api.get("part", lambda: "old", tags=TAGS)
    await api.invalidate_tags("shop", hard=False)

    def page():
        return api.cache.get("part", lambda: "new", tags=TAGS)

    async def async_page():
        return await page()

    value = await api.get("page", async_page if kind == "async" else page)
    assert value == ("old" if control else "new")


def test_loader_of_a_local_cache_gets_a_miss_too(cache):
    cache.set("k", 1, tags=TAGS)
    cache.invalidate_tags("shop", hard=False)
    assert LocalCache(10).get_or_load("page", lambda: cache.peek("k")) is None


def test_second_slot_of_a_cached_function_becomes_stale_too(cache):
    numbers = itertools.count()
    price = cache.cached("price:{id}", tags=["prices"])(lambda id: next(numbers))
    assert [price(id) for id in (42, "42") * 2] == [0, 1, 0, 1]
    cache.invalidate_tags("prices", hard=False)
    entry = price.entry("42")
    assert (entry.value, entry.status) == (1, "stale")
    until_sync(lambda: price("42") == 2)
    assert price(42) == 0
