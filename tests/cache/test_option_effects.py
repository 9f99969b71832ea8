"""An option takes effect at each level that accepts it, or the cache warns once."""

import dataclasses
import time

import msgspec
import pytest

from fencepost._core.port import run_sync
from fencepost.cache import CacheOptions, HotOptions, Loaded, NotModified
from fencepost.cache.format import decode_metadata
from fencepost.cache.options import negative_ttl_for
from fencepost.cache.protocol.publish import Candidate
from support.adapters.cache import both_apis, put

READS = {
    "function": lambda cache, value, **options: cache.cached("k", complete_key=True, **options)(
        lambda: value
    )(),
    "get": lambda cache, value, **options: cache.get("k", lambda: value, **options),
    "entry": lambda cache, value, **options: cache.entry("k", lambda: value, **options).value,
    "reader": lambda cache, value, **options: cache.reader(lambda key: value, **options)("k"),
    "get_many": lambda cache, value, **options: cache.get_many(
        ["k"], lambda keys: {"k": value}, **options
    ).get("k"),
}
LEVELS = {
    **READS,
    "Loaded": lambda cache, value, **options: cache.get("k", lambda: Loaded(value, **options)),
    "refresh": lambda cache, value, **options: cache.refresh("k", lambda: value, **options),
    "set": lambda cache, value, **options: cache.set("k", value, **options),
    "set_many": lambda cache, value, **options: cache.set_many({"k": value}, **options),
    "write_through": lambda cache, value, **options: cache.write_through(
        "k", value, str, **options
    ),
}


def periods(client, cache):
    """Return the seconds for which the stored entry is fresh, and then stale."""
    stored = decode_metadata(client.command("GET", cache._context.entry("k")))
    return round(
        (stored.fresh_until - stored.header.created_ms) / 1000
    ), stored.header.stale_ms / 1000


@pytest.mark.parametrize("level", LEVELS)
def test_ttl_stale_and_tags_reach_the_entry(client, caplog, level):
    cache = client.cache("c", ttl=600, stale=70)
    for options, ttl in (({}, 600), ({"ttl": 300}, 300), ({"ttl": 900}, 900)):
        LEVELS[level](cache, 1, tags=["t"], **options)
        assert periods(client, cache) == (ttl, 70)
        cache.invalidate_tags("t")
        assert cache.peek("k") is None
    assert not caplog.messages


@pytest.mark.parametrize("level", [name for name in LEVELS if name != "Loaded"])
def test_loaded_overrides_the_other_levels(client, level):
    cache = client.cache("c", ttl=600, stale=70)
    LEVELS[level](cache, Loaded(1, revision=3, ttl=900, stale=80), ttl=300)
    assert (periods(client, cache), cache.peek("k").revision) == ((900, 80), 3)
    cache.refresh("k", lambda previous: NotModified(ttl=200, stale=90), conditional=True)
    assert periods(client, cache) == (200, 90)


@pytest.mark.parametrize("level", LEVELS)
def test_unset_negative_ttl_follows_a_shorter_ttl(client, monkeypatch, level):
    lifetimes = []
    expiry = Candidate.expiry

    def record(candidate, *args):  # The entry itself could expire before a busy machine reads it.
        result = expiry(candidate, *args)
        lifetimes.append(round((result.fresh_until - candidate.began_ms) / 1000))
        return result

    monkeypatch.setattr(Candidate, "expiry", record)
    for cache, options, expected in (
        (client.cache("c"), {}, 5),
        (client.cache("c"), {"ttl": 2}, 2),
        (client.cache("c", ttl=1), {}, 1),
        (client.cache("c", ttl=1), {"ttl": 60}, 5),
        (client.cache("c", ttl=1, negative_ttl=5), {}, 5),
    ):
        cache.invalidate("k")
        LEVELS[level](cache, None, **options)
        assert lifetimes[-1] == expected


def test_copy_of_the_options_keeps_negative_ttl_unset():
    assert negative_ttl_for(dataclasses.replace(CacheOptions(), jitter=0.1), 1) == 1
    assert negative_ttl_for(CacheOptions(negative_ttl=5.0), 1) == 5


def test_unset_negative_ttl_can_be_serialized():
    assert msgspec.json.encode(CacheOptions().negative_ttl) == b"5.0"


@pytest.mark.parametrize("level", READS)
@pytest.mark.parametrize(
    ("stale", "value", "warnings"),
    [(0, 1, 1), (60, 1, 1), (300, 1, 0), (0, Loaded(1, stale=600), 0)],
)
def test_stale_that_cannot_shorten_warns_once(client, caplog, level, stale, value, warnings):
    cache = client.cache("c", ttl=600, stale=stale)
    for _ in range(2):
        cache.invalidate("k")
        READS[level](cache, value, stale=300)
    assert caplog.text.count("stale=300 has no effect") == warnings
    assert periods(client, cache)[1] == getattr(value, "stale", stale)


@pytest.mark.parametrize("level", READS)
def test_stale_of_a_read_shortens(client, level):
    cache = client.cache("c", ttl=600, stale=600)
    for options, expected in (({"stale": 0}, "new"), ({}, "old")):
        cache.invalidate("k")
        READS[level](cache, "old")
        cache.invalidate("k", hard=False)
        assert READS[level](cache, "new", **options) == expected


def test_peek_warns_about_a_longer_stale(client, caplog):
    cache = client.cache("c")
    cache.set("k", 1)
    cache.peek("k", stale=300)
    assert "stale=300 has no effect" in caplog.text


@both_apis
@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ({"soft_limit": 1}, {"stale": 9}),
        (
            {"writes_on_down": "invalidate", "retry_invalidations": False},
            {"retry_invalidations": True},
        ),
        ({"hot": HotOptions(copies_ttl=9)}, {"hot": HotOptions(copies_ttl=9, copies=2)}),
    ],
)
async def test_cache_option_without_effect_warns_once(make, caplog, options, remedy):
    for warnings, settings in enumerate((options | remedy, options)):
        api = make(f"c{warnings}", **settings)
        for key in "ab":
            await api.get(key, lambda: 1)
        assert caplog.text.count("has no effect") == warnings


@pytest.mark.parametrize(("ttl", "warnings"), [(0.005, 1), (0.001, 0), (600, 0)])
def test_load_that_always_outlasts_its_ttl_is_reported_once(client, caplog, ttl, warnings):
    def load():
        time.sleep(0.01)
        return Loaded(1, ttl=ttl)

    for key in range(5):
        assert client.cache("c").get(key, load) == 1
    assert caplog.text.count("increase ttl") == warnings


@both_apis
async def test_long_soft_limit_serves_the_old_value_only_after_an_error(make):
    api = make(stale=600, soft_limit=30)
    for key, load, expected in (("a", lambda: "new", "new"), ("b", lambda: 1 / 0, "old")):
        await put(api, key, "old", age=5)
        assert await api.get(key, load) == expected


@pytest.mark.parametrize("kind", ["threads"])
async def test_refresh_that_ends_before_its_caller_waits_is_served(make, monkeypatch):
    api = make(stale=600, soft_limit=30)
    monkeypatch.setattr(api.cache._flights, "_spawn", run_sync)
    await put(api, "k", "old", age=5)
    assert await api.get("k", lambda: "new") == "new"
