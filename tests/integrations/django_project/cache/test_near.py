"""The option ``near`` keeps the keys with some prefixes in the process."""

import hashlib
import os
import sys
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest import mock

import pytest
from django.apps import apps
from django.conf import settings
from django.contrib.sessions.backends import cache as cache_sessions
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.http import HttpResponse
from django.template import engines

from fencepost.errors import Unavailable
from fencepost.integrations.django import FencepostCache, get_client
from fencepost.integrations.django.cache import near, protocol
from fencepost.local import LocalCache
from fencepost.testing.django import Isolation
from integrations.django_project.like_site import on_sqlite
from support.servers.proxy import Proxy
from support.servers.sentinels import SentinelDeployment
from support.until import until_sync

NEAR = {"prefixes": ["menu:", "menu:main", "template.cache."], "ttl": 3600}
KEY = "menu:1"


@pytest.fixture
def pair(make_cache, namespace):
    """A function that returns an alias with a near cache, and one that acts as another process."""

    def make(near=None, options=None, **config):
        options = {"namespace": namespace, **(options or {})}
        cache = make_cache(OPTIONS={**options, "near": NEAR | (near or {})}, **config)
        params = {**config, "OPTIONS": {**options, "timeout": 61}}  # It gets another client.
        return cache, FencepostCache(config.get("LOCATION", ""), params)

    return make


def copies_of(cache):
    return cache._near._copies


def has_copy(cache, key):
    return cache._key(key, None) in copies_of(cache).entries


def keep(cache, key=KEY):
    """Read a key until the process has a copy."""
    until_sync(lambda: cache.get(key) is not None and has_copy(cache, key))


def lose_messages(cache):
    """Start tracking, and ignore every message, so that a read shows where it came from."""
    copies_of(cache).on_invalidate = lambda names: None
    cache.get("menu:start")
    until_sync(lambda: cache.stats()["near"]["listening"])


@pytest.fixture
def outdated(pair):
    """An alias whose copy of ``KEY`` is "old", while the server has "new"."""
    cache, other = pair()
    lose_messages(cache)
    cache.set(KEY, "old")
    cache.get(KEY)
    other.set(KEY, "new")
    assert cache.get(KEY) == "old"
    return cache


READS = {
    "get": lambda cache, key: cache.get(key),
    "get_many": lambda cache, key: cache.get_many([key, "absent"])[key],
    "get_or_set": lambda cache, key: cache.get_or_set(key, lambda: "loaded"),
}
every_read = pytest.mark.parametrize("read", READS.values(), ids=READS)


@every_read
def test_only_named_keys_and_no_integers_are_kept(pair, read):
    cache, other = pair(near={"prefixes": ["menu:", "7"]})
    lose_messages(cache)
    old = {KEY: "old", "basket": "old", "my:menu:1": "old", 77: "old", "menu:hits": 1}
    cache.set_many(old)
    assert {key: read(cache, key) for key in old} == old
    other.set_many(dict.fromkeys(old, 2))
    assert {key: read(cache, key) for key in old} == dict.fromkeys(old, 2) | {KEY: "old"}


async def test_async_methods_use_and_drop_the_copies(pair):
    cache, other = pair()
    lose_messages(cache)
    keys = ["menu:1", "menu:2", "basket"]
    await cache.aset_many(dict.fromkeys(keys, "old"))
    await cache.aget(keys[0])
    await cache.aget_many(keys)
    await other.aset_many(dict.fromkeys(keys, "new"))
    assert [await cache.aget(key) for key in keys] == ["old", "old", "new"]
    assert [*(await cache.aget_many(keys)).values()] == ["old", "old", "new"]
    assert await cache.aget_or_set("page", lambda: cache.aget(KEY)) == "new"
    await cache.aincr_version("menu:2")
    assert await cache.aget("menu:2", version=2) == "new"
    await cache.aset(KEY, "own")
    assert await cache.aget(KEY) == "own"
    await cache.adelete(KEY)
    assert await cache.aget(KEY) is None


def test_hits_send_nothing(outdated):
    fragment = "{% load cache %}{% cache 600 card %}{{ price }}{% endcache %}"
    render = engines["django"].from_string(fragment).render
    assert render({"price": 1}) == render({"price": 2}) == "1"
    with mock.patch.object(outdated._guard.client, "_transport", side_effect=AssertionError):
        assert (render({"price": 3}), outdated.get_many([KEY])) == ("1", {KEY: "old"})


def test_all_threads_share_the_copies(outdated):
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(lambda: caches["default"].get(KEY)).result() == "old"


def hashed(key, prefix, version):
    return hashlib.sha256(f"{prefix}:{version}:{key}".encode()).hexdigest()


@pytest.mark.parametrize(
    "config",
    [{}, {"KEY_PREFIX": "site", "VERSION": 3}, {"KEY_FUNCTION": hashed}],
    ids=["plain", "prefix", "hashed"],
)
def test_change_of_another_process_arrives(pair, config):
    cache, other = pair(**config)
    for value in ("first", "second", "third"):
        other.set_many({KEY: value, "basket": value})
        until_sync(lambda value=value: cache.get(KEY) == value)
        keep(cache)
        assert (cache.get("basket"), has_copy(cache, "basket")) == (value, False)


def test_server_reports_only_the_named_keys(pair):
    cache, other = pair()
    lose_messages(cache)
    reported = []
    copies_of(cache).on_invalidate = lambda names: reported.extend(names or ())
    other.set("basket", "new")
    other.set(KEY, "new", version=2)
    other.set(KEY, "new")
    until_sync(lambda: reported)
    assert reported == [cache._key(KEY, None)]


def test_key_of_another_version_is_not_kept(pair):
    cache, other = pair()
    lose_messages(cache)
    for value in ("old", "new"):
        other.set(KEY, value, version=2)
        assert cache.get(KEY, version=2) == cache.get_many([KEY], version=2)[KEY] == value


def test_tenants_have_their_own_copies(pair):
    tenant = threading.local()
    tenant.name = "a"
    cache, _ = pair(KEY_FUNCTION=lambda key, prefix, version: f"{tenant.name}:{key}")
    lose_messages(cache)
    for name in "abab":
        tenant.name = name
        assert cache.get_or_set(KEY, lambda: tenant.name) == name
    assert cache.stats()["near"]["entries"] == 2


CHANGES = {
    "set": (lambda cache: cache.set(KEY, "own"), "own"),
    "set xx": (lambda cache: cache.set(KEY, "own", xx=True), "own"),
    "set_many": (lambda cache: cache.set_many({"a": 1, KEY: "own"}), "own"),
    "failed add": (lambda cache: cache.add(KEY, "own"), "new"),
    "incr": (lambda cache: cache.incr(KEY, "er"), "newer"),
    "touch": (lambda cache: cache.touch(KEY, 0), None),
    "delete": (lambda cache: cache.delete(KEY), None),
    "delete_many": (lambda cache: cache.delete_many(["a", KEY]), None),
    "delete_pattern": (lambda cache: cache.delete_pattern("menu:*"), None),
    "clear": (lambda cache: cache.clear(), None),
    "alias without near": (lambda cache: FencepostCache("", {}).delete(KEY), None),
}


@pytest.mark.parametrize(("change", "expected"), CHANGES.values(), ids=CHANGES)
def test_own_change_is_visible_at_once(outdated, change, expected):
    change(outdated)
    assert outdated.get(KEY) == expected


def test_control_own_change_is_invisible_unless_the_guard_reports_it(outdated, monkeypatch):
    monkeypatch.setattr(near.Near, "after_calls", lambda *_: None)
    outdated.delete(KEY)
    assert outdated.get(KEY) == "old"


def test_clear_drops_the_copy_of_a_key_that_another_process_has_deleted(outdated, client):
    client.command("DEL", outdated._key(KEY, None))
    outdated.clear()
    assert outdated.get(KEY) is None


@on_sqlite
def test_commit_drops_the_copy_that_a_visitor_has_filled(database, pair):
    cache, _ = pair()
    lose_messages(cache)

    def visit():
        return [caches["default"].get_or_set(KEY, lambda: "old") for _ in range(2)]

    with transaction.atomic(), ThreadPoolExecutor(1) as visitor:
        cache.delete(KEY)
        visitor.submit(visit).result()
        assert has_copy(cache, KEY)
    assert cache.get(KEY) is None


LOADERS = {
    "get_or_set": lambda cache, load: cache.get_or_set("page", load),
    "native cache": lambda cache, load: get_client().cache("pages").get("page", load),
    "local cache": lambda cache, load: LocalCache(10).get_or_load("page", load),
}


@every_read
@pytest.mark.parametrize("loader", LOADERS.values(), ids=LOADERS)
def test_loader_reads_from_the_server(outdated, loader, read):
    assert loader(outdated, lambda: read(outdated, KEY)) == "new"


def test_control_loader_that_uses_a_copy_stores_its_value(outdated, monkeypatch):
    monkeypatch.setattr(near, "inside_loader", lambda: False)
    outdated.get_or_set("page", lambda: outdated.get(KEY))
    assert outdated.get("page") == "old"


def test_new_version_gets_the_value_of_the_server(outdated):
    assert outdated.incr_version(KEY) == 2
    assert (outdated.get(KEY), outdated.get(KEY, version=2)) == (None, "new")


@every_read
@pytest.mark.parametrize(("ttl", "timeout"), [(60, None), (3600, 60)], ids=["ttl", "timeout"])
def test_copy_ends_with_the_option_ttl_or_with_its_entry(pair, read, ttl, timeout):
    cache, _ = pair(near={"ttl": ttl})
    lose_messages(cache)
    cache.set(KEY, "old", timeout)
    read(cache, KEY)
    copies = copies_of(cache)
    assert 0 < copies.entries._table[cache._key(KEY, None)].expires_at - copies._now() <= 60


@every_read
def test_reply_that_arrives_after_its_invalidation_is_not_kept(pair, server, read):
    with Proxy(server) as proxy, ThreadPoolExecutor(1) as thread:
        cache, _ = pair(LOCATION=proxy.url)
        lose_messages(cache)
        cache.set(KEY, "old")
        proxy.hold("reply", "PTTL")
        reading = thread.submit(read, cache, KEY)
        proxy.wait(lambda: proxy.waiting > 0)
        type(copies_of(cache)).on_invalidate(copies_of(cache), [cache._key(KEY, None)])
        proxy.release("reply")
        assert (reading.result(), has_copy(cache, KEY)) == ("old", False)


def test_no_copy_is_used_while_a_deletion_is_owed(pair):
    cache, _ = pair(options={"IGNORE_EXCEPTIONS": True})
    lose_messages(cache)
    cache.set(KEY, "old")
    keep(cache)
    with mock.patch.object(protocol, "delete_matching", side_effect=Unavailable("it is down")):
        cache.clear()
        assert (has_copy(cache, KEY), cache.get(KEY), cache.get_many([KEY])) == (True, None, {})


def test_unsigned_value_is_not_kept(pair, client):
    cache, _ = pair()
    lose_messages(cache)
    cache.set("other", "value")
    client.command("SET", cache._key(KEY, None), client.command("GET", cache._key("other", None)))
    assert [cache.get(KEY), cache.get(KEY), cache.get_many([KEY])] == [None, None, {}]


def test_new_secret_key_drops_the_copies(outdated, configure):
    configure(SECRET_KEY="second")
    assert outdated.get(KEY) is None


@pytest.mark.parametrize("values", ["copied", "shared"])
def test_only_shared_values_are_one_object_and_never_a_response(pair, values):
    cache, _ = pair(near={"values": values})
    lose_messages(cache)
    cache.set_many({KEY: ["Lamps"], "menu:page": HttpResponse(), "menu:none": None})
    cache.get_many([KEY, "menu:page", "menu:none"])
    assert (cache.get(KEY) is cache.get(KEY)) == (values == "shared")
    cache.get("menu:page").set_cookie("sessionid", "of one visitor")
    assert not cache.get("menu:page").cookies
    assert (cache.get("menu:none", "miss"), has_copy(cache, "menu:none")) == (None, True)


@pytest.mark.parametrize("limit", [{"maxsize": 5}, {"max_bytes": 6000}], ids=str)
def test_copies_are_bounded(pair, limit):
    cache, _ = pair(near=limit)
    lose_messages(cache)
    values = {f"menu:{number}": "x" * 1000 for number in range(20)}
    cache.set_many(values)
    assert cache.get_many(values) == values
    assert 0 < cache.stats()["near"]["entries"] <= 5


def test_cluster(pair, cluster):
    cache, other = pair(LOCATION=cluster.url)
    keys = [f"menu:{number}" for number in range(30)]
    for value in ("old", "new"):
        other.set_many(expected := dict.fromkeys(keys, value))
        until_sync(lambda expected=expected: cache.get_many(keys) == expected)
        until_sync(lambda: cache.get_many(keys) and all(has_copy(cache, key) for key in keys))


async def test_async_reads_of_a_cluster(pair, cluster):
    cache, _ = pair(LOCATION=cluster.url)
    lose_messages(cache)
    await cache.aset_many(values := {f"menu:{number}": "old" for number in range(30)})
    assert await cache.aget_many(values) == values
    assert all(has_copy(cache, key) for key in values)
    await cache.adelete_many(values)
    assert await cache.aget_many(values) == {}


def test_tracking_follows_a_sentinel_failover(pair):
    with SentinelDeployment(stable=True) as deployment:
        cache, other = pair(LOCATION=deployment.url, options={"reconnect_timeout": 8})
        other.set(KEY, "old")
        keep(cache)
        deployment.kill_primary()
        until_sync(lambda: (stats := cache.stats()["near"])["losses"] and stats["listening"])
        for value in ("new", "newer"):
            other.set(KEY, value)
            until_sync(lambda value=value: cache.get(KEY) == value)
            keep(cache)


def test_forked_child_drops_the_copies_and_tracks_for_itself(outdated):
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # It has threads.
        child = os.fork()
    if not child:
        try:
            first = outdated.get(KEY)
            keep(outdated)
            os._exit(first != "new")
        finally:
            os._exit(2)
    assert (os.waitpid(child, 0)[1], outdated.get(KEY)) == (0, "old")


@pytest.mark.parametrize("shared", [False, True], ids=["private server", "shared server"])
def test_isolation_empties_the_copies(outdated, shared, server, monkeypatch):
    if shared:
        monkeypatch.setenv("FENCEPOST_TEST_URL", server.url)
    with Isolation() as isolation:
        assert outdated.get(KEY) is None
        outdated.set(KEY, "of a test")
        keep(outdated)
        isolation.reset()
        assert outdated.get(KEY) is None
    assert outdated.get(KEY) == "new"
    keep(outdated)


def test_transition_keeps_no_copies(configure):
    transition = "fencepost.integrations.django.TransitionCache"
    configure(
        CACHES={
            "default": {"BACKEND": transition, "OPTIONS": {"OLD_CACHE": "old", "near": NEAR}},
            "old": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"},
        }
    )
    assert "near" not in caches["default"].new.stats()


INVALID = [
    (True, "needs a list of prefixes"),
    ({}, "needs a list of prefixes"),
    ({"ttl": 5}, "needs a list of prefixes"),
    ({"prefixes": []}, "needs a list of prefixes"),
    ({"prefixes": "menu:"}, "needs a list of prefixes"),
    ({"prefixes": ["menu:", ""]}, "needs a list of prefixes"),
    ({"prefixes": [b"menu:"]}, "needs a list of prefixes"),
    ({"prefixes": ["menu:", "d"]}, "'d' covers the sessions"),
    ({"prefixes": ["django.contrib.sessions.cached_db"]}, "covers the sessions"),
    ({"prefixes": ["django.contrib.sessions.cachea"]}, "covers the sessions"),
    ({"prefixes": ["menu:"], "tll": 1}, "does not accept 'tll'"),
    ({"prefixes": ["menu:"], "ttl": 0}, "ttl must be"),
    ({"prefixes": ["menu:"], "values": "mine"}, "values must be"),
]


@pytest.mark.parametrize(("option", "message"), INVALID, ids=str)
def test_invalid_option_is_refused_when_django_starts(configure, option, message):
    configure(CACHES={"default": {**settings.CACHES["default"], "OPTIONS": {"near": option}}})
    with pytest.raises(ImproperlyConfigured, match=message):
        apps.get_app_config("fencepost").ready()


def test_prefix_must_not_cover_the_sessions_of_the_sites_own_engine(configure, monkeypatch):
    class SessionStore(cache_sessions.SessionStore):
        cache_key_prefix = "shop:session:"

    monkeypatch.setitem(sys.modules, "engine", SimpleNamespace(SessionStore=SessionStore))
    configure(SESSION_ENGINE="engine")
    with pytest.raises(ImproperlyConfigured, match="'shop:' covers the sessions"):
        FencepostCache("", {"OPTIONS": {"near": {"prefixes": ["shop:"]}}})
    assert "near" in FencepostCache("", {"OPTIONS": {"NEAR": {"PREFIXES": ["shop:menu:"]}}}).stats()
