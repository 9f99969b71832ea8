"""Eviction policies on workloads with known outcomes, and their invariants."""

from __future__ import annotations

import random
from collections import OrderedDict
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from fencepost.local import LocalCache, simulate
from fencepost.local.cache import POLICIES, Cause
from fencepost.local.entry import NOT_QUEUED, Fifo
from fencepost.local.wtinylfu import Sketch
from support.policies import queued
from support.traces import ALL, PlainLfu, ratio, recent, scanned, shifting, zipf

ADAPT_WITHIN = 16  # Requests until the new popular keys are cached, as a multiple of the size.


def test_lfu_evicts_formerly_popular_keys() -> None:
    size = 100
    cache: LocalCache[str, bool] = LocalCache(size, policy="lfu")
    plain = PlainLfu(size)
    for _ in range(1000):
        for number in range(size):
            assert cache.get(f"old{number}", False) or cache.set(f"old{number}", True) is None
            plain.hit(f"old{number}")
    rng = random.Random(7)
    today = [f"new{rng.randrange(size // 2)}" for _ in range(ADAPT_WITHIN * size)]
    for key in today:
        if not cache.get(key):
            cache.set(key, True)
        plain.hit(key)
    held = {f"new{number}" for number in range(size // 2)}
    assert {key for key in held if key in cache} == held
    # Control: plain LFU keeps the old keys, and the new ones evict each other.
    assert len(held & plain.counts.keys()) <= 1


@pytest.mark.parametrize("policy", ["s3fifo", "lfu", "wtinylfu"])
def test_newly_popular_key_is_admitted(policy: Any) -> None:
    """A key that receives 10% of the requests stays in a cache full of popular keys."""
    cache: LocalCache[str, bool] = LocalCache(100, policy=policy)
    favourites = [f"f{number}" for number in range(90)]
    for key in favourites * 50:
        if not cache.get(key):
            cache.set(key, True)
    misses = 0
    for number in range(3000):
        key = "rising" if number % 10 == 0 else f"f{number % 90}"
        if number % 7 == 0:
            cache.set(f"once{number}", True)
        if not cache.get(key):
            misses += key == "rising"
            cache.set(key, True)
    assert misses <= 3


@pytest.mark.parametrize(
    ("policy", "min_ratio"), [("s3fifo", 0.17), ("lfu", 0.15), ("wtinylfu", 0.17)]
)
def test_a_scan_does_not_empty_the_cache(policy: Any, min_ratio: float) -> None:
    """Each request for one of 50 popular keys is followed by four single-use keys."""
    # At most one request of five can hit.
    hot, size = 50, 100
    assert ratio(LocalCache(size, policy="lru"), scanned(hot, 4, 6000, 1)) < 0.09
    assert ratio(LocalCache(size, policy=policy), scanned(hot, 4, 6000, 1)) > min_ratio


@pytest.mark.parametrize(("policy", "min_ratio"), [("s3fifo", 0.4), ("wtinylfu", 0.6)])
def test_a_loop_that_is_longer_than_the_cache(policy: Any, min_ratio: float) -> None:
    """In a loop of 125 keys and a cache of 100, LRU always evicts a key before its reuse."""
    loop = list(range(125)) * 200
    assert ratio(LocalCache(100, policy="lru"), loop) == 0
    assert ratio(LocalCache(100, policy=policy), loop) > min_ratio


@pytest.mark.parametrize("policy", ALL)
def test_zipf_hit_ratio_is_close_to_static_optimum(policy: Any) -> None:
    draw = zipf(10_000, seed=3)
    trace = [draw() for _ in range(30_000)]
    best = sum(key < 500 for key in trace) / len(trace)  # the 500 most popular, held for ever
    reached = ratio(LocalCache(500, policy=policy), trace)
    assert (0.75 if policy == "lru" else 0.86) * best < reached < best


@pytest.mark.parametrize("policy", ALL)
def test_policy_adapts_to_changing_popularity(policy: Any) -> None:
    steady = ratio(LocalCache(200, policy=policy), shifting(2000, 30_000, 30_000, 5))
    moving = ratio(LocalCache(200, policy=policy), shifting(2000, 30_000, 5_000, 5))
    assert moving > 0.85 * steady


def test_control_plain_lfu_does_not_adapt() -> None:

    def plain(every: int) -> float:
        held = PlainLfu(200)
        return sum(map(held.hit, shifting(2000, 30_000, every, 5))) / 30_000

    assert plain(5_000) < 0.75 * plain(30_000)


def test_wtinylfu_adapts_window_to_recency_workload() -> None:
    trace = list(recent(30_000, within=50, seed=1))
    cache: LocalCache[int, bool] = LocalCache(100, policy="wtinylfu")
    ratio(cache, trace[:5000])
    ratio(cache, trace[5000:40_000])
    assert ratio(cache, trace[40_000:]) > 0.48  # The maximum is 0.5.


# Invariants

STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("set"), st.integers(0, 25), st.integers(1, 9)),
        st.tuples(st.just("get"), st.integers(0, 25)),
        st.tuples(st.just("delete"), st.integers(0, 25)),
        st.tuples(st.just("ttl"), st.integers(0, 25), st.integers(1, 5)),
        st.tuples(st.just("later"), st.integers(1, 3)),
        st.tuples(st.just("expire")),
        st.tuples(st.just("clear")),
    ),
    max_size=120,
)


def check(cache: LocalCache[Any, Any]) -> None:
    """Assert that the table, policy, weights and expiry heap agree and respect their bounds."""
    store = cache._store
    store.flush_hits()
    held = queued(store.policy)
    assert len(held) == len({id(entry) for entry in held})
    assert {entry.key: entry for entry in held} == store.table
    assert len(held) == len(store.table)
    assert store.weight == sum(entry.weight for entry in held) <= store.maxsize
    for entry in held:
        assert entry.queue_id != NOT_QUEUED
        assert 0 <= entry.freq <= store.policy.saturation
    for name in vars(store.policy).values():
        if isinstance(name, Fifo):
            assert name.weight == sum(entry.weight for entry in name)
            assert len(list(name)) == len(name)
    expiries = {id(entry): expires_at for expires_at, _, entry in store.expiry.heap}
    assert all(id(item) in expiries for item in held if item.expires_at is not None)


@pytest.mark.parametrize("policy", ALL)
@given(steps=STEPS, maxsize=st.integers(1, 30), weighed=st.booleans())
@settings(
    max_examples=80, deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
def test_invariants_hold_after_every_operation(
    policy: Any, steps: list[tuple[Any, ...]], maxsize: int, weighed: bool
) -> None:
    now = 0.0
    removed: list[tuple[Any, Any, Cause]] = []
    cache: LocalCache[int, int] = LocalCache(
        maxsize,
        policy=policy,
        weigher=(lambda _, value: value) if weighed else None,
        on_evict=lambda *item: removed.append(item),
        timer=lambda: now,
    )
    model: dict[int, tuple[int, float]] = {}  # The last value and expiry of each key.
    for step in steps:
        removed.clear()
        before = dict(model)
        match step:
            case ("set", key, value):
                cache.set(key, value)
                model[key] = (value, float("inf"))
            case ("ttl", key, ttl):
                cache.set(key, 1, ttl=ttl)
                model[key] = (1, now + ttl)
            case ("get", key):
                found = cache.get(key)
                if found is not None:
                    assert found == model[key][0]
                    assert now < model[key][1]
            case ("delete", key):
                live = key in cache
                assert cache.delete(key) == live
                assert key not in cache
                model.pop(key, None)
            case ("later", seconds):
                now += seconds
            case ("expire",):
                cache.expire()
                assert all(cache._store.is_live(item) for item in cache._store.table.values())
            case ("clear",):
                cache.clear()
                assert len(cache) == 0
                model.clear()
        for key, value, cause in removed:
            was = [item[key] for item in (before, model) if key in item]
            assert value in [item for item, _ in was]
            if cause == "expired":
                assert any(expires_at <= now for _, expires_at in was)
        check(cache)


@given(
    steps=st.lists(st.tuples(st.sampled_from(["set", "get", "delete"]), st.integers(0, 12))),
    maxsize=st.integers(1, 8),
)
@settings(
    max_examples=100, deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
def test_lru_is_exact_although_a_hit_takes_no_lock(
    steps: list[tuple[str, int]], maxsize: int
) -> None:
    cache: LocalCache[int, int] = LocalCache(maxsize, policy="lru")
    model: OrderedDict[int, int] = OrderedDict()
    for number, (operation, key) in enumerate(steps):
        if operation == "set":
            cache.set(key, number)
            model[key] = number
            model.move_to_end(key)
            if len(model) > maxsize:
                model.popitem(last=False)
        elif operation == "get":
            assert cache.get(key) == model.get(key)
            if key in model:
                model.move_to_end(key)
        else:
            assert cache.delete(key) == (model.pop(key, None) is not None)
        cache._store.flush_hits()
        assert [item.key for item in queued(cache._store.policy)] == list(model)


def test_s3fifo_ghost_hit_enters_main_queue() -> None:
    cache: LocalCache[int, int] = LocalCache(20, policy="s3fifo")
    for key in range(30):
        cache.set(key, key)
    assert 0 not in cache
    cache.set(0, 0)
    assert [entry.key for entry in vars(cache._store.policy)["_main"]] == [0]


def test_ghosts_are_bounded_and_hold_no_keys() -> None:
    cache: LocalCache[int, int] = LocalCache(100, policy="s3fifo")
    for key in range(10_000):
        cache.set(key, key)
    ghosts: Any = cache._store.policy._ghosts  # type: ignore[attr-defined]
    assert len(ghosts._latest) <= 90
    assert len(ghosts._order) <= 90


def test_deleted_entries_do_not_accumulate() -> None:
    for policy in ALL:
        cache: LocalCache[int, int] = LocalCache(1000, policy=policy)
        cache.set(-1, 0)
        for number in range(5000):
            cache.set(number, 0, ttl=1000)
            cache.delete(number)
        queues = [item for item in vars(cache._store.policy).values() if isinstance(item, Fifo)]
        assert all(len(item._queue) <= 3 for item in queues)
        assert len(cache._store.expiry.heap) < 200


def test_sketch_counts_and_decays() -> None:
    sketch = Sketch(100)
    hot = sketch.counters("hot")
    for _ in range(12):
        sketch.increment(hot)
    assert sketch.count(hot) == 12
    for number in range(1000):
        sketch.increment(sketch.counters(number))
    assert 6 <= sketch.count(hot) < 12
    assert sketch.count(sketch.counters("never")) <= 1


def test_all_policies_are_tested() -> None:
    assert tuple(POLICIES) == ALL


@pytest.mark.parametrize("adapts", [True, False])
def test_wtinylfu_follows_a_moving_window(adapts, monkeypatch) -> None:
    if not adapts:
        monkeypatch.setattr("fencepost.local.wtinylfu.WTinyLfu._adapt", lambda self, entry: None)
    chance = random.Random(1)
    trace = [step // 5 + chance.randrange(100) for step in range(8_000)]
    assert (
        simulate.play("wtinylfu", trace, 200) > 0.9 * simulate.play("lru", trace, 200)
    ) == adapts
