"""The in-process cache of parsed headers is bounded and never changes an answer."""

import pytest

from fencepost.cache.engine import local_state
from fencepost.cache.hot.router import CopyReader


@pytest.fixture
def cache(server_url, open_client, monkeypatch):
    monkeypatch.setattr(local_state, "_MAX_HEADERS", 2)
    monkeypatch.setattr(local_state, "_OVERFLOWS_PER_RESET", 3)
    cache = open_client(server_url).cache("products")
    cache.set_many({key: key.upper() for key in "abc"})
    return cache


def read(cache, keys):
    return "".join(cache.get(key, lambda: "?") for key in keys)


def test_miss_takes_no_room(cache):
    assert read(cache, "xya") == "??A"
    assert set(cache._local.headers) == {"a"}


def test_full_cache_keeps_its_headers_and_later_follows_the_workload(cache):
    assert read(cache, "abcc") == "ABCC"
    assert set(cache._local.headers) == {"a", "b"}
    assert read(cache, "c") == "C"
    assert set(cache._local.headers) == {"c"}


def test_full_cache_still_records_a_large_entry(cache):
    cache.set("c", "C" * 100_000)
    assert read(cache, "abc") == "AB" + "C" * 100_000
    assert cache._local.headers["c"].large


def test_late_reply_does_not_restore_a_removed_hot_key_reader(cache):
    local = cache._local
    local.keep_header("a", CopyReader(local.header("a").call, ()))
    assert local.header("a").direct


def test_tagged_entries_leave_room_for_others(cache, monkeypatch):
    monkeypatch.setattr(local_state, "_MAX_TAGGED_HEADERS", 1)
    for key in "xxyy":
        assert cache.get(key, key.upper, tags=["t"]) == key.upper()
    assert read(cache, "a") == "A"
    assert set(cache._local.headers) == {"x", "a"}
