"""Django's cache contract, and the parts of Django that are built on it."""

import enum
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from decimal import Decimal

import pytest
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import CacheKeyWarning
from django.core.cache.utils import make_template_fragment_key
from django.http import HttpResponse
from django.template import Context, Template
from django.test import RequestFactory
from django.views.decorators.cache import cache_page
from redis.exceptions import LockError, LockNotOwnedError

from support.until import until_sync


class Level(enum.IntEnum):
    HIGH = 1


@pytest.fixture(params=["sync", "async"])
def call(request, cache):
    """Call a cache method by its sync name, through either API."""

    async def call(name, *args, **kwargs):
        if request.param == "sync":
            return getattr(cache, name)(*args, **kwargs)
        return await getattr(cache, f"a{name}")(*args, **kwargs)

    return call


async def test_values_keep_their_type(call):
    for value in (None, 0, True, -(2**63), 2**63, Level.HIGH, "12", b"L", "", {1: (Decimal(2),)}):
        await call("set", "k", value)
        found = await call("get", "k", "missing")
        assert (found, type(found)) == (value, type(value))
        assert await call("has_key", "k")
        assert await call("get_or_set", "k", lambda: "loaded") == value
    assert await call("delete", "k") is True
    assert await call("delete", "k") is False
    assert await call("get", "k", "missing") == "missing"


@pytest.mark.parametrize("method", ["set", "add", "get_or_set"])
async def test_timeouts(call, method):
    value = (lambda: "v") if method == "get_or_set" else "v"
    await call(method, "default", value)
    assert 200 < await call("ttl", "default") <= 300
    await call(method, "long", value, timedelta(days=900))
    assert await call("ttl", "long") > 899 * 86_400
    await call(method, "forever", value, None)
    assert await call("ttl", "forever") is None
    for timeout in (0, -1):
        assert await call(method, "expired", value, timeout)
        assert await call("ttl", "expired") == 0


async def test_touch_and_zero_timeouts_on_an_existing_value(call, cache):
    assert not await call("touch", "k")
    await call("set", "k", 1)
    assert not await call("add", "k", 2, 0)
    assert await call("touch", "k", None)
    assert await call("ttl", "k") is None
    assert await call("touch", "k", 0.01)
    until_sync(lambda: "k" not in cache)
    await call("set", "k", 1)
    await call("set", "k", 2, 0)
    assert "k" not in cache


@pytest.mark.parametrize("start", [-1, 2**53, 2**63 - 1, 1.5, Decimal("0.1")])
async def test_incr_is_exact_and_keeps_the_timeout(call, start):
    with pytest.raises(ValueError):
        await call("incr", "k")
    await call("set", "k", start, 1000)
    assert await call("incr", "k") == start + 1
    assert await call("decr", "k", 3) == await call("get", "k") == start - 2
    assert 900 < await call("ttl", "k") <= 1000


async def test_versions(call):
    await call("set", "k", "v")
    assert await call("incr_version", "k") == 2
    assert await call("get", "k") is None
    assert await call("get", "k", version=2) == "v"


async def test_bulk_operations_span_batches(call):
    values = {number: str(number) for number in range(600)} | {"none": None}
    assert await call("set_many", values) == []
    assert await call("get_many", iter([*values, "absent"])) == values
    await call("delete_many", values)
    assert await call("get_many", values) == await call("get_many", []) == {}


def test_set_many_stores_nothing_if_a_value_cannot_be_pickled(cache):
    with pytest.raises(TypeError):
        cache.set_many({"a": 1, "b": threading.Lock()})
    assert "a" not in cache


async def test_delete_pattern_and_clear_leave_other_data(call, client):
    client.command("SET", f"{client.namespace}:other", "kept")
    await call("set_many", {"user:1": 1, "user:2": 2, "post:1": 3})
    await call("set", "user:1", 4, version=2)
    assert await call("delete_pattern", "user:*") == 2
    assert await call("get_many", ["user:1", "post:1"]) == {"post:1": 3}
    assert await call("get", "user:1", version=2) == 4
    await call("clear")
    assert await call("get", "user:1", version=2) is None
    assert client.command("GET", f"{client.namespace}:other") == b"kept"


def test_key_prefix_is_not_a_pattern(make_cache):
    plain, starred = make_cache(KEY_PREFIX="ab"), make_cache(KEY_PREFIX="a*")
    plain.set("k", 1)
    starred.set("k", 2)
    assert starred.delete_pattern("*") == 1
    assert plain.get("k") == 1


@pytest.mark.parametrize("key", ["a b", "a\n", "\x7f", "k" * 251], ids=range(4))
def test_unportable_keys_work_with_one_warning(cache, key, monkeypatch):
    monkeypatch.setattr("fencepost.integrations.django.cache.base.CacheBase._key_warned", False)
    with pytest.warns(CacheKeyWarning):
        assert cache.add(key, 1)
    assert cache.add(f"another {key}", 1)  # A second warning would be an error.


class Moved:
    pass


def test_value_whose_class_has_moved_is_a_miss(cache, monkeypatch):
    cache.set("k", Moved())
    monkeypatch.delitem(globals(), "Moved")
    assert (cache.get("k"), cache.get_or_set("k", lambda: 1), cache.get("k")) == (None, 1, 1)


@pytest.mark.parametrize("zero", [0, Decimal(0)])
def test_add_and_incr_are_atomic(cache, zero):
    with ThreadPoolExecutor(8) as threads:
        assert sum(threads.map(lambda _: cache.add("k", zero), range(50))) == 1
        assert sorted(threads.map(cache.incr, ["k"] * 100)) == list(range(1, 101))


def test_cluster(make_cache, cluster, namespace):
    cache = make_cache(LOCATION=cluster.url, OPTIONS={"namespace": namespace})
    values = {f"k{number}": number for number in range(30)}
    cache.set_many(values)
    assert cache.get_many(values) == values
    assert cache.incr("k1") == cache.get_or_set("loaded", lambda: 2) == 2
    assert cache.delete_pattern("k*") == 30


def test_sessions():
    session = SessionStore()
    session["user"] = 7
    session.save()
    old_key = session.session_key
    session.cycle_key()
    assert SessionStore(session.session_key)["user"] == 7
    assert not session.exists(old_key)


def test_cache_page():
    bodies = iter(["first", "second"])
    view = cache_page(600)(lambda request: HttpResponse(next(bodies)))
    pages = [view(RequestFactory().get(path)).content for path in ("/a", "/a", "/b")]
    assert pages == [b"first", b"first", b"second"]


def test_template_fragments(cache):
    template = Template("{% load cache %}{% cache None box %}{{ text }}{% endcache %}")
    assert [template.render(Context({"text": text})) for text in "<x"] == ["&lt;", "&lt;"]
    cache.delete(make_template_fragment_key("box"))
    assert template.render(Context({"text": "x"})) == "x"


def test_lock_excludes_others_and_survives_clear(cache):
    other = cache.lock("k", timeout=7 * 86_400, blocking_timeout=0.01)
    with cache.lock("k", timeout=60) as lock:
        fence = lock.lease.fence
        cache.clear()
        assert (lock.owned(), lock.extend(5), other.locked(), other.owned()) == (
            True,
            True,
            True,
            False,
        )
        assert not other.acquire(blocking=False)
        with pytest.raises(LockError), other:
            pass
    assert other.acquire(blocking_timeout=30)
    assert other.lease.fence > fence
    other.release()
    with pytest.raises(LockError):
        other.release()


def test_lost_lock_is_reported(cache, client):
    with pytest.raises(LockNotOwnedError), cache.lock("k"):
        client.lock("django::1:k").force_release()


def test_discarded_lock_without_a_timeout_is_renewed(cache):
    lock = cache.lock("k")
    assert lock.acquire(blocking=False)
    lease = weakref.ref(lock.lease)
    del lock
    assert lease().release()


def test_discarded_lock_expires_although_its_thread_lives(cache):
    assert cache.lock("k", timeout=0.1).acquire(blocking=False)
    assert cache.lock("k").acquire(blocking_timeout=30)
