"""Concurrent callers share a load, and invalidation prevents it from storing a stale result."""

from __future__ import annotations

import asyncio
import random
import threading
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest

from fencepost.errors import Refused
from fencepost.local import LocalCache
from support.forks import in_child
from support.loops import eager_too
from support.policies import queued
from support.traces import ALL
from support.until import until


def read_concurrently(
    cache: LocalCache[Any, Any], load: Callable[[], Any], number: int = 8
) -> list[Any]:
    """Read one key from several threads at once, and return their results or errors."""
    barrier = threading.Barrier(number)

    def read() -> Any:
        barrier.wait()
        try:
            return cache.get_or_load("k", load)
        except ZeroDivisionError as error:
            return error

    with ThreadPoolExecutor(number) as pool:
        return [future.result() for future in [pool.submit(read) for _ in range(number)]]


def test_eight_threads_one_load() -> None:
    for _ in range(50):
        cache: LocalCache[str, int] = LocalCache(10)
        loads: list[int] = []

        def load(loads: list[int] = loads) -> int:
            loads.append(1)
            return 7

        assert read_concurrently(cache, load) == [7] * 8
        assert len(loads) == 1


def test_shared_error_traceback_does_not_grow() -> None:
    cache: LocalCache[str, int] = LocalCache(10)
    flights = cache._store.flights
    flight, _ = flights.join("k", None)
    flights.join("k", None)
    with pytest.raises(ZeroDivisionError):
        flights._run(flight, lambda: 1 // 0, None)
    flights.by_key["k"], flight.thread = {None: flight}, 0  # Simulate waiters that joined in time.
    lengths = set()
    for _ in range(5):
        with pytest.raises(ZeroDivisionError) as caught:
            cache.get_or_load("k", int)
        lengths.add(len(list(traceback.walk_tb(caught.value.__traceback__))))
    assert len(lengths) == 1


def test_an_error_is_shared_and_not_kept() -> None:
    cache: LocalCache[str, int] = LocalCache(10)
    begun, go = threading.Event(), threading.Event()

    def load() -> int:
        begun.set()
        go.wait()
        return 1 // 0

    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(cache.get_or_load, "k", load)
        begun.wait()
        joined = threading.Event()

        def read() -> int:
            joined.set()
            return cache.get_or_load("k", lambda: 5)

        second = pool.submit(read)
        joined.wait()
        go.set()
        assert isinstance(first.exception(), ZeroDivisionError)
        # The second caller either joined the failing load or started its own.
        assert isinstance(second.exception(), ZeroDivisionError) or second.result() == 5
    assert cache.get_or_load("k", lambda: 6) in (5, 6)
    assert cache.stats().load_errors == 1


class BlockedLoad:
    """A load that blocks in a thread until ``end`` is called."""

    def __init__(self, cache: LocalCache[str, Any], value: Any) -> None:
        self.begun, self.go = threading.Event(), threading.Event()
        self.result: Any = None

        def load() -> Any:
            self.begun.set()
            assert self.go.wait(60)
            return value

        def run() -> None:
            self.result = cache.get_or_load("k", load)

        self.thread = threading.Thread(target=run)
        self.thread.start()
        assert self.begun.wait(60)

    def end(self) -> Any:
        self.go.set()
        self.thread.join()
        return self.result


def naive_get_or_load(cache: LocalCache[str, Any], load: Callable[[], Any]) -> Any:
    """Get, load and set without protection against concurrent invalidation."""
    found = cache.get("k")
    if found is None:
        found = load()
        cache.set("k", found)
    return found


@pytest.mark.parametrize("change", ["delete", "set", "clear"])
def test_load_is_not_stored_after_key_changes(change: str) -> None:
    cache: LocalCache[str, Any] = LocalCache(10)
    held = BlockedLoad(cache, "old")
    if change == "delete":
        cache.delete("k")
    elif change == "clear":
        cache.clear()
    else:
        cache.set("k", "new")
    assert held.end() == "old"  # it began before the change
    assert cache.get("k") == ("new" if change == "set" else None)
    assert cache.stats().unpublished == 1


def test_control_naive_load_stores_stale_value() -> None:
    cache: LocalCache[str, Any] = LocalCache(10)

    def load() -> str:
        cache.delete("k")  # The invalidation arrives during the load.
        return "old"

    naive_get_or_load(cache, load)
    assert cache.get("k") == "old"


def test_caller_after_delete_starts_new_load() -> None:
    cache: LocalCache[str, Any] = LocalCache(10)
    held = BlockedLoad(cache, "old")
    cache.delete("k")
    assert cache.get_or_load("k", lambda: "new") == "new"
    assert held.end() == "old"
    assert cache.get("k") == "new"


def test_waiter_takes_over_interrupted_load() -> None:
    cache: LocalCache[str, Any] = LocalCache(10)
    begun, go = threading.Event(), threading.Event()

    def load() -> Any:
        begun.set()
        go.wait()
        raise KeyboardInterrupt

    def interrupted() -> None:
        with pytest.raises(KeyboardInterrupt):
            cache.get_or_load("k", load)

    first = threading.Thread(target=interrupted)
    first.start()
    begun.wait()
    with ThreadPoolExecutor(1) as pool:
        second = pool.submit(cache.get_or_load, "k", lambda: "second")
        go.set()
        assert second.result() == "second"
    first.join()


def test_recursive_load_raises() -> None:
    cache: LocalCache[str, Any] = LocalCache(10)

    def load() -> Any:
        return cache.get_or_load("k", load)

    with pytest.raises(RuntimeError, match="wait for itself"):
        cache.get_or_load("k", load)
    assert cache.get_or_load("k", lambda: cache.get_or_load("other", lambda: 3)) == 3


async def test_generator_and_coroutine_results_are_rejected() -> None:
    """A second caller would get an exhausted generator or an awaited coroutine."""
    cache: LocalCache[Any, Any] = LocalCache(10)

    async def awaited() -> int:
        return 1

    @cache.cached()
    def rows() -> Iterator[int]:
        yield 1

    with pytest.raises(Refused, match="generator"):
        rows()
    with pytest.raises(Refused, match="aget_or_load"):
        cache.get_or_load("k", awaited)
    assert await cache.aget_or_load("k", awaited) == 1


def test_recursion_error_leaves_no_load_registered() -> None:
    cache: LocalCache[Any, Any] = LocalCache(10)

    @cache.cached()
    def endless(number: int) -> int:
        return int(endless(number + 1))

    with pytest.raises(RecursionError):
        endless(0)
    assert cache._store.flights.by_key == {}


def test_a_forked_child_waits_for_no_thread_of_its_parent() -> None:
    cache: LocalCache[str, Any] = LocalCache(10)
    cache.set("held", "before")
    held = BlockedLoad(cache, "parent's")
    output = in_child(
        lambda: f"{cache.get_or_load('k', lambda: 'own')} {cache.get('held')}".encode()
    )
    assert output == b"own before"
    assert held.end() == cache.get("k") == "parent's"


def test_a_forked_child_begins_empty_if_a_thread_was_changing_the_cache() -> None:
    begun, go = threading.Event(), threading.Event()

    class Slow(str):
        """A key whose comparison blocks, which keeps the cache's lock held."""

        __hash__ = str.__hash__

        def __eq__(self, other: object) -> bool:
            begun.set()
            go.wait()
            return str.__eq__(self, other)

    cache: LocalCache[str, Any] = LocalCache(10)
    cache.set("k", "before")
    thread = threading.Thread(target=cache.delete, args=(Slow("k"),))
    thread.start()
    begun.wait()

    def child() -> bytes:
        cache.set("other", 1)
        return f"{cache.get('k')} {cache.get('other')} {cache.stats().weight}".encode()

    output = in_child(child)
    go.set()
    thread.join()
    assert output == b"None 1 1"


# Async loads


class BlockedAsyncLoad:
    """An async loader that blocks until ``go`` is set."""

    def __init__(self, value: Any = 7) -> None:
        self.begun, self.go, self.value, self.loads = asyncio.Event(), asyncio.Event(), value, 0

    async def __call__(self) -> Any:
        self.loads += 1
        self.begun.set()
        await self.go.wait()
        return self.value


async def test_many_tasks_one_load() -> None:
    cache: LocalCache[str, Any] = LocalCache(10)
    load = BlockedAsyncLoad()
    tasks = [asyncio.create_task(cache.aget_or_load("k", load)) for _ in range(100)]
    await load.begun.wait()
    load.go.set()
    assert await asyncio.gather(*tasks) == [7] * 100
    assert load.loads == 1
    assert await cache.aget_or_load("k", load) == 7
    assert await cache.aget_or_load("plain", lambda: 3) == 3


async def test_a_load_outlives_its_first_caller() -> None:
    cache: LocalCache[str, Any] = LocalCache(10)
    load = BlockedAsyncLoad()
    first = asyncio.create_task(cache.aget_or_load("k", load))
    await load.begun.wait()
    second = asyncio.create_task(cache.aget_or_load("k", load))
    await asyncio.sleep(0)
    first.cancel()
    load.go.set()
    assert await second == 7
    assert first.cancelled() or first.cancelling()
    assert load.loads == 1


async def test_load_error_without_callers_is_counted() -> None:
    cache: LocalCache[str, Any] = LocalCache(10)
    begun = asyncio.Event()

    async def load() -> Any:
        begun.set()
        await asyncio.sleep(0)
        raise ZeroDivisionError

    task = asyncio.create_task(cache.aget_or_load("k", load))
    await begun.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    await until(lambda: cache.stats().load_errors == 1)


@eager_too
async def test_task_spawned_by_loader_can_join_the_load() -> None:
    cache: LocalCache[str, Any] = LocalCache(10)
    spawned: list[asyncio.Task[Any]] = []

    async def load() -> Any:
        spawned.append(asyncio.create_task(cache.aget_or_load("k", load)))
        return "loaded"

    assert await cache.aget_or_load("k", load) == "loaded"
    assert await spawned[0] == "loaded"


async def test_waiter_takes_over_cancelled_load() -> None:
    cache: LocalCache[str, Any] = LocalCache(10)
    calls = 0

    async def load() -> Any:
        nonlocal calls
        calls += 1
        await asyncio.sleep(0)
        if calls == 1:
            raise asyncio.CancelledError
        return "second"

    reads = [cache.aget_or_load("k", load) for _ in range(3)]
    first, *others = await asyncio.gather(*reads, return_exceptions=True)
    assert isinstance(first, asyncio.CancelledError)  # as without a cache
    assert others == ["second"] * 2
    assert calls == 2


async def test_self_cancelling_load_runs_once_per_caller() -> None:
    cache: LocalCache[str, Any] = LocalCache(10)
    calls = 0

    async def load() -> Any:
        nonlocal calls
        calls += 1
        assert calls <= 3
        raise asyncio.CancelledError

    reads = [cache.aget_or_load("k", load) for _ in range(3)]
    for found in await asyncio.gather(*reads, return_exceptions=True):
        assert isinstance(found, asyncio.CancelledError)
    assert calls == 3


async def test_async_load_is_not_stored_after_delete() -> None:
    cache: LocalCache[str, Any] = LocalCache(10)
    load = BlockedAsyncLoad("old")
    task = asyncio.create_task(cache.aget_or_load("k", load))
    await load.begun.wait()
    cache.delete("k")
    later = BlockedAsyncLoad("new")
    later.go.set()
    assert await cache.aget_or_load("k", later) == "new"
    load.go.set()
    assert await task == "old"
    assert cache.get("k") == "new"


async def test_recursive_async_load_raises() -> None:
    cache: LocalCache[str, Any] = LocalCache(10)

    async def load() -> Any:
        return await cache.aget_or_load("k", load)

    with pytest.raises(RuntimeError, match="wait for itself"):
        await cache.aget_or_load("k", load)


async def test_sync_call_does_not_wait_for_async_load() -> None:
    """Waiting would deadlock, because the sync call blocks the event loop's thread."""
    cache: LocalCache[str, Any] = LocalCache(10)
    load = BlockedAsyncLoad("loop's")
    task = asyncio.create_task(cache.aget_or_load("k", load))
    await load.begun.wait()
    assert cache.get_or_load("k", lambda: "thread's") == "thread's"
    load.go.set()
    await task


def test_closed_loop_leaves_no_load_registered() -> None:
    cache: LocalCache[str, Any] = LocalCache(10)

    async def begin() -> None:
        load = BlockedAsyncLoad()
        task = asyncio.ensure_future(cache.aget_or_load("k", load))
        await load.begun.wait()
        assert not task.done()

    asyncio.run(begin())
    assert cache._store.flights.by_key == {}

    async def again() -> Any:
        return await cache.aget_or_load("k", lambda: 3)

    assert asyncio.run(again()) == 3


@pytest.mark.parametrize("policy", ALL)
def test_random_concurrent_operations_keep_invariants(policy: Any) -> None:
    """The table, the policy and the weights must agree after eight threads have used them."""
    cache: LocalCache[int, tuple[int, int]] = LocalCache(
        60, policy=policy, weigher=lambda key, _: 1 + key % 3, on_evict=lambda *_: None
    )
    mismatches: list[Any] = []

    def work(seed: int) -> None:
        rng = random.Random(seed)
        for number in range(3000):
            key = rng.randrange(100)
            operation = rng.randrange(10)
            if operation < 5:
                found = cache.get(key)
            elif operation < 7:
                found = cache.get_or_load(key, lambda key=key, number=number: (key, number))
            elif operation == 7:
                cache.set(key, (key, number), ttl=rng.choice([None, 1e-4, 10]))
                continue
            elif operation == 8:
                cache.delete(key)
                continue
            else:
                cache.expire()
                continue
            if found is not None and found[0] != key:
                mismatches.append((key, found))

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(work, range(8)))
    assert mismatches == []
    store = cache._store
    store.flush_hits()
    held = queued(store.policy)
    assert {entry.key: entry for entry in held} == store.table
    assert store.weight == sum(entry.weight for entry in held) <= 60
    assert store.flights.by_key == {}


def test_waiting_thread_takes_over_hung_load():
    cache = LocalCache(10, takeover_after=timedelta(milliseconds=20))
    hung = BlockedLoad(cache, "old")
    assert cache.get_or_load("k", lambda: "new") == "new"
    assert hung.end() == "old"
    assert cache.get("k") == "new"


def test_control_without_takeover_thread_keeps_waiting():
    cache = LocalCache(10, takeover_after=None)
    hung = BlockedLoad(cache, "old")
    with ThreadPoolExecutor(1) as pool:
        waiter = pool.submit(cache.get_or_load, "k", lambda: "new")
        with pytest.raises(TimeoutError):
            waiter.result(0.1)
        assert hung.end() == waiter.result() == "old"


async def start_load(cache, loader):
    task = asyncio.create_task(cache.aget_or_load("k", loader))
    await loader.begun.wait()
    return task


async def abandon_load(cache, loader):
    task = await start_load(cache, loader)
    task.cancel()
    await asyncio.wait([task])


async def test_waiting_task_takes_over_hung_load():
    cache, hung = LocalCache(10, takeover_after=0.02), BlockedAsyncLoad("old")
    first = await start_load(cache, hung)
    assert await cache.aget_or_load("k", lambda: "new") == "new"
    hung.go.set()
    assert await first == "old"
    assert cache.get("k") == "new"


@pytest.mark.parametrize("deleted", [False, True])
async def test_abandoned_load_is_replaced_but_may_still_fill_cache(deleted):
    cache = LocalCache(10, takeover_after=None)
    slow, replacement = BlockedAsyncLoad("slow"), BlockedAsyncLoad("replacement")
    await abandon_load(cache, slow)
    second = await start_load(cache, replacement)
    if deleted:
        cache.delete("k")
    slow.go.set()
    await until(lambda: cache.stats().loads == 1)
    replacement.go.set()
    assert await second == "replacement"
    assert cache.get("k") == (None if deleted else "slow")


async def test_replaced_load_without_callers_is_cancelled():
    cache, before = LocalCache(10, takeover_after=0.02), asyncio.all_tasks()
    await abandon_load(cache, BlockedAsyncLoad())
    (orphan,) = asyncio.all_tasks() - before
    assert await cache.aget_or_load("k", lambda: "new") == "new"
    await until(orphan.cancelled)
