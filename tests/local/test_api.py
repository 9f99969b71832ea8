"""LocalCache values, TTLs, weights, statistics, options and the decorator."""

from __future__ import annotations

import gc
import math
import subprocess
import sys
from typing import Any

import pytest

from fencepost.errors import Refused
from fencepost.local import LocalCache
from fencepost.local.entry import Entry
from support.policies import queued
from support.traces import ALL

policies = pytest.mark.parametrize("policy", ALL)


class Clock:
    """A timer that is set by hand."""

    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        return self.now


@policies
def test_set_get_delete_clear(policy: Any) -> None:
    cache: LocalCache[str, Any] = LocalCache(10, policy=policy)
    assert cache.get("a") is None
    assert cache.get("a", 7) == 7
    cache.set("a", 1)
    cache.set("none", None)
    assert cache.get("a") == 1
    assert cache.get("none", 7) is None  # None is a value
    assert "a" in cache
    assert cache.delete("a")
    assert not cache.delete("a")
    cache.clear()
    assert len(cache) == 0
    assert cache.maxsize == 10
    assert "10" in repr(cache)


@policies
def test_lifetimes(policy: Any) -> None:
    clock = Clock()
    removed: list[Any] = []
    cache: LocalCache[str, int] = LocalCache(
        10, policy=policy, ttl=5, timer=clock, on_evict=lambda *event: removed.append(event)
    )
    cache.set("cache's", 1)
    cache.set("own", 2, ttl=1)
    cache.set("ever", 3, ttl=None)
    cache.set("inf", 4, ttl=math.inf)
    clock.now += 1
    assert "own" not in cache
    assert cache.get("own") is None  # A read removes an expired entry.
    assert removed == [("own", 2, "expired")]
    clock.now += 4
    cache.set("other", 5)  # So does a write to another key.
    assert removed[1:] == [("cache's", 1, "expired")]
    clock.now += 10**6
    assert cache.get("ever") == 3
    assert cache.get("inf") == 4
    assert cache.stats().expired == 2


def test_overwrite_replaces_expiry() -> None:
    clock = Clock()
    cache: LocalCache[str, int] = LocalCache(10, timer=clock)
    cache.set("a", 1, ttl=1)
    cache.set("a", 2, ttl=10)
    clock.now += 5
    cache.expire()
    assert cache.get("a") == 2
    cache.set("a", 3, ttl=None)
    clock.now += 50
    cache.expire()
    assert cache.get("a") == 3
    assert cache.stats().expired == 0


@policies
def test_entry_overwritten_during_expired_read_is_kept(policy: Any) -> None:
    now = 0.0

    def timer() -> float:
        nonlocal now
        if now == 2.0:  # The reader has read the old expiry and is now reading the clock.
            now = 3.0
            cache.set("k", "new", ttl=10)
        return now

    cache: LocalCache[str, str] = LocalCache(30, policy=policy, timer=timer)
    for number in range(9):  # These entries use up the sweep limit of one write.
        cache.set(str(number), "", ttl=0.5)
    cache.set("k", "old", ttl=1)
    now = 2.0
    assert cache.get("k") is None
    assert cache.get("k") == "new"


def test_reader_never_sees_expired_value_during_overwrite() -> None:
    clock, seen = Clock(), list[Any]()

    def timer() -> float:
        clock.now += 0.2
        return clock.now

    cache: LocalCache[str, str] = LocalCache(10, timer=timer)

    class Watched(Entry):
        """Reads the cache after each attribute write."""

        __slots__ = ()

        def __setattr__(self, name: str, value: Any) -> None:
            super().__setattr__(name, value)
            seen.append(cache.get("a"))

    # The entry is live during the next write's sweep, and expired when it is overwritten.
    cache.set("a", "old", ttl=0.3)
    cache._table["a"].__class__ = Watched
    cache.set("a", "new", ttl=100)
    assert "new" in seen
    assert "old" not in seen


def test_write_sweeps_a_bounded_number_of_entries() -> None:
    """Mass expiry must not stall a single caller."""
    clock = Clock()
    cache: LocalCache[int, int] = LocalCache(1000, timer=clock)
    for key in range(1000):
        cache.set(key, key, ttl=1)
    clock.now += 2
    cache.set(-1, 0)
    assert 900 < len(cache) < 1000
    cache.expire()
    assert len(cache) == 1


def test_expired_entries_are_removed_before_live_ones() -> None:
    clock = Clock()
    cache: LocalCache[int, int] = LocalCache(10, timer=clock)
    for key in range(5):
        cache.set(key, key)
    for key in range(5, 10):
        cache.set(key, key, ttl=1)
    clock.now += 2
    cache.set(10, 10)
    assert all(key in cache for key in range(5))
    assert cache.stats().evicted == 0


@policies
def test_weights_bound_the_sum(policy: Any) -> None:
    removed: list[Any] = []
    cache: LocalCache[str, str] = LocalCache(
        10,
        policy=policy,
        weigher=lambda _, value: len(value),
        on_evict=lambda *event: removed.append(event),
    )
    cache.set("a", "xxxx")
    cache.set("b", "xxxx")
    cache.set("c", "xxxx")
    assert cache.stats().weight == 8
    assert [cause for _, _, cause in removed] == ["evicted"]
    cache.set("d", "x" * 10)  # This entry fills the whole cache.
    assert cache.get("d") is not None
    assert cache.stats().weight == 10
    cache.set("d", "x" * 11)  # An oversized value also removes the previous one.
    assert "d" not in cache
    assert removed[-1] == ("d", "x" * 11, "evicted")


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"maxsize": 0}, "maxsize"),
        ({"maxsize": True}, "maxsize"),
        ({"maxsize": 1.5}, "maxsize"),
        ({"maxsize": 1, "policy": "arc"}, "policy"),
        ({"maxsize": 1, "ttl": 0}, "ttl"),
        ({"maxsize": 1, "ttl": float("nan")}, "ttl"),
        ({"maxsize": 1, "ttl": "5"}, "ttl"),
    ],
)
def test_invalid_options_are_rejected(options: Any, expected: str) -> None:
    with pytest.raises(Refused, match=expected):
        LocalCache(**options)


def test_invalid_arguments_are_rejected() -> None:
    cache: LocalCache[Any, Any] = LocalCache(2, weigher=lambda _, value: value)
    with pytest.raises(Refused, match="ttl"):
        cache.set("a", 1, ttl=-1)
    with pytest.raises(Refused, match="weigher"):
        cache.set("a", 0)
    with pytest.raises(Refused, match="ttl"):
        cache.cached(ttl=0)
    with pytest.raises(TypeError, match="unhashable"):
        cache.set([], 1)
    assert len(cache) == 0


def test_on_evict_error_is_logged_and_ignored(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def fail(*_: object) -> None:
        raise ZeroDivisionError

    cache: LocalCache[int, int] = LocalCache(1, on_evict=fail)
    cache.set(1, 1)
    cache.set(2, 2)
    assert cache.get(2) == 2
    assert "on_evict failed on 1" in caplog.text


def test_on_evict_may_use_the_cache() -> None:
    cache: LocalCache[Any, Any]
    cache = LocalCache(2, on_evict=lambda key, *_: key != "last" and cache.set("last", key))
    for key in range(5):
        cache.set(key, key)
    assert len(cache) == 2


@policies
def test_finalizer_can_use_cache_during_an_update(policy: Any) -> None:
    """Finalizers can run while the cache holds its lock."""

    class UsesCacheOnDelete:
        def __del__(self) -> None:
            cache.set("finalized", cache.get("finalized", 0) + 1)
            cache.delete("other")
            cache.get_or_load("loaded", lambda: 1)

    cache: LocalCache[Any, Any] = LocalCache(5, policy=policy)
    cache.set("finalized", 0)
    for number in range(50):
        cache.set("other", UsesCacheOnDelete())
        cache.set("other", None)  # This write finalizes the previous value.
        cache.get("finalized")
        cycle: list[Any] = [UsesCacheOnDelete()]
        cycle.append(cycle)
        cache.set(number, cycle)
        del cycle
    gc.collect()
    store = cache._store
    store.flush_hits()
    assert {entry.key: entry for entry in queued(store.policy)} == store.table
    assert len(cache) <= 5
    assert not store._deferred


def test_stats() -> None:
    cache: LocalCache[str, int] = LocalCache(1, count_hits=True)
    assert cache.stats().hit_ratio == 0
    cache.set("a", 1)
    cache.get("a")
    cache.get("b")
    cache.set("b", 1)
    with pytest.raises(ZeroDivisionError):
        cache.get_or_load("c", lambda: 1 // 0)
    cache.get_or_load("c", lambda: 1)
    found = cache.stats()
    assert (found.hits, found.misses, found.loads, found.load_errors) == (1, 3, 1, 1)
    assert (found.entries, found.weight, found.evicted) == (1, 1, 2)
    assert found.hit_ratio == 0.25


@policies
def test_hits_are_counted_on_request_or_by_ordered_policies(policy: Any) -> None:
    for requested in (False, True):
        cache: LocalCache[str, int] = LocalCache(10, policy=policy, count_hits=requested)
        cache.set("a", 1)
        cache.get("a")
        counted = requested or policy in ("lru", "wtinylfu")
        assert cache.stats().hits == (1 if counted else None)
        assert cache.stats().hit_ratio == (1.0 if counted else None)


@policies
def test_subclass_keeps_policy_behaviour(policy: Any) -> None:

    class Subclass(LocalCache[int, int]):
        def __init__(self) -> None:
            super().__init__(40, policy, count_hits=True)

    cache = Subclass()
    for key in range(40):
        cache.set(key, key)
    for _ in range(3):
        cache.get(0)
    for key in range(40, 70):
        cache.set(key, key)
    assert 0 in cache
    assert cache.stats().hits == 3
    assert type(cache) is type(Subclass())


# The decorator


def counting() -> tuple[Any, list[Any]]:
    calls: list[Any] = []

    def function(a: int, b: int = 2, *, c: int = 3) -> tuple[int, int, int]:
        calls.append((a, b, c))
        return a, b, c

    return function, calls


def test_equivalent_call_forms_share_an_entry() -> None:
    function, calls = counting()
    cache: LocalCache[Any, Any] = LocalCache(10)
    cached = cache.cached()(function)
    assert [cached(1), cached(a=1), cached(1, 2), cached(1, b=2, c=3)] == [(1, 2, 3)] * 4
    assert len(calls) == 1
    assert cached.key(1) == cached.key(c=3, b=2, a=1) != cached.key(2, 1)
    assert cached(2, 1) == (2, 1, 3)
    assert cached.invalidate(a=1)
    assert not cached.invalidate(1)
    cached(1)
    assert len(calls) == 3
    assert cached.uncached is function
    assert cached.__name__ == "function"
    with pytest.raises(TypeError):
        cached()
    with pytest.raises(TypeError):
        cached(1, d=1)


def test_method_invalidation_requires_the_instance() -> None:
    cache: LocalCache[Any, int] = LocalCache(10)

    class Shop:
        @cache.cached()
        def price(self, product: int = 1) -> int:
            return product

    shop: Any = Shop()
    assert shop.price(42) == 42
    with pytest.raises(TypeError, match="invalidate"):
        shop.price.invalidate(42)
    price: Any = Shop.price
    assert price.invalidate(shop, 42)


def test_defaults_are_filled_in_without_keywords_too() -> None:
    cache: LocalCache[Any, Any] = LocalCache(10)
    calls: list[Any] = []

    @cache.cached()
    def plain(a: int, b: int = 2) -> int:
        calls.append((a, b))
        return a + b

    @cache.cached()
    def other(a: int, b: int = 2) -> int:
        return a * b

    @cache.cached()
    def loose(*numbers: int, **more: int) -> int:
        calls.append(numbers)
        return sum(numbers) + sum(more.values())

    assert [plain(1), plain(1, 2), plain(a=1), plain(b=2, a=1)] == [3] * 4
    assert other(1) == 2  # another function in the same cache
    assert [loose(1, x=2, y=3), loose(1, y=3, x=2)] == [6, 6]
    assert loose() == 0
    assert calls == [(1, 2), (1,), (1,), ()]  # The order of **more is part of the key.
    with pytest.raises(TypeError):
        plain()
    with pytest.raises(TypeError):
        plain(1, 2, 3)


def test_decorator_accepts_key_function_and_ttl() -> None:
    clock = Clock()
    cache: LocalCache[Any, Any] = LocalCache(10, timer=clock)
    calls: list[int] = []

    @cache.cached(key=lambda rows: len(rows), ttl=1)
    def total(rows: list[int]) -> int:
        calls.append(1)
        return sum(rows)

    @cache.cached(key=len)
    def first(rows: list[int]) -> int:
        return rows[0]

    assert total([1, 2]) == total([2, 1]) == 3
    assert first([7, 8]) == 7
    clock.now += 2
    assert total([4, 4]) == 8
    assert len(calls) == 2


async def test_a_coroutine_function_can_be_cached() -> None:
    cache: LocalCache[Any, Any] = LocalCache(10)
    calls: list[int] = []

    @cache.cached()
    async def double(number: int) -> int:
        calls.append(number)
        return number * 2

    assert [await double(2), await double(number=2)] == [4, 4]
    assert calls == [2]
    double.invalidate(2)
    await double(2)
    assert calls == [2, 2]


async def test_a_decorated_call_is_one_read() -> None:
    cache: LocalCache[Any, Any] = LocalCache(10, count_hits=True)

    @cache.cached()
    def plain(number: int) -> int:
        return number

    @cache.cached()
    async def awaited(number: int) -> int:
        return number

    for _ in range(2):
        plain(1)
        await awaited(1)
    found = cache.stats()
    assert (found.hits, found.misses, found.loads) == (2, 2, 2)


def test_import_loads_no_optional_dependency() -> None:
    code = "import sys, fencepost.local; print({'redis', 'sqlalchemy', 'click'} & set(sys.modules))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "set()"


def test_sweep_follows_each_change_of_a_lifetime() -> None:
    now = [0.0]
    expired: list[str] = []
    cache: LocalCache[str, int] = LocalCache(
        10, timer=lambda: now[0], on_evict=lambda key, *_: expired.append(key)
    )
    lifetimes = {"longer": (1, 3), "shorter": (4, 1), "both": (5, 1, 2), "never": (1, None)}
    for key, ttls in lifetimes.items():
        for ttl in ttls:
            cache.set(key, 0, ttl=ttl)
    for now[0], keys in (1, ["shorter"]), (2, ["both"]), (3, ["longer"]), (9, []):
        expired.clear()
        cache.expire()
        assert expired == keys
