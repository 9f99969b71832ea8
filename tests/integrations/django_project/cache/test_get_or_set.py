"""Fencing and stampede protection."""

import asyncio
import collections
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.core.cache.backends.base import BaseCache

from fencepost import OutcomeUnknown
from fencepost.integrations.django.cache import get_or_set, protocol
from fencepost.testing import Cell, Faults, Scenario, expiry, explore
from support.explore import clean, found, mutate_script
from support.until import until

INVALIDATIONS = {
    "delete": lambda cache: cache.delete("k"),
    "delete_many": lambda cache: cache.delete_many(["j", "k"]),
    "delete_pattern": lambda cache: cache.delete_pattern("k*"),
    "clear": lambda cache: cache.clear(),
    "set": lambda cache: cache.set("k", "new", 0),
    "touch": lambda cache: cache.touch("k", 0),
}


@pytest.mark.parametrize("name", INVALIDATIONS)
async def test_load_that_overlaps_an_invalidation_is_not_stored(cache, name):
    def load():
        INVALIDATIONS[name](cache)
        return "old"

    assert cache.get_or_set("k", load) == await cache.aget_or_set("k", load) == "old"
    assert "k" not in cache
    BaseCache.get_or_set(cache, "k", load)  # Negative control: Django's algorithm stores it.
    assert cache.get("k") == "old"


def test_key_is_absent_during_a_load_and_a_write_wins(cache):
    def load():
        assert (cache.get("k"), cache.get_many(["k"]), cache.ttl("k")) == (None, {}, 0)
        assert not cache.touch("k", None)
        with pytest.raises(ValueError):
            cache.incr("k")
        assert cache.add("k", "new")
        return "old"

    assert cache.get_or_set("k", load) == cache.get("k") == "new"


@pytest.mark.parametrize("protected", [True, False])
def test_concurrent_misses_share_one_load(make_cache, monkeypatch, protected):
    cache, loads, missed = make_cache(OPTIONS={"lease": 60}), [], threading.Barrier(8, timeout=60)
    get = cache.get

    def get_together(*args, **kwargs):
        value = get(*args, **kwargs)
        missed.wait()
        return value

    monkeypatch.setattr(cache, "get", get_together)
    method = (type(cache) if protected else BaseCache).get_or_set
    with ThreadPoolExecutor(8) as threads:
        values = threads.map(lambda n: method(cache, "k", lambda: loads.append(n) or n), range(8))
        assert len(set(values)) == 1
    assert len(loads) == (1 if protected else 8)


async def start_load(cache):
    """Start a load, and return its task and the future that ends it."""
    started, result = asyncio.Event(), asyncio.Future()

    async def load():
        started.set()
        return await result

    task = asyncio.create_task(cache.aget_or_set("k", load))
    await started.wait()
    return task, result


@pytest.mark.parametrize("ending", ["value", "error", "cancellation"])
async def test_waiters_continue_as_soon_as_the_load_ends(make_cache, ending):
    cache = make_cache(OPTIONS={"lease": 3600})
    task, result = await start_load(cache)
    waiters = asyncio.gather(*(cache.aget_or_set("k", lambda: "second") for _ in range(5)))
    await asyncio.sleep(0.02)
    assert not waiters.done()
    if ending == "value":
        result.set_result("first")
    elif ending == "error":
        result.set_exception(KeyError())
    else:
        task.cancel()
    with contextlib.suppress(KeyError, asyncio.CancelledError):
        await task
    assert set(await asyncio.wait_for(waiters, 30)) == {"first" if ending == "value" else "second"}


async def test_waiters_run_side_by_side_after_two_failed_loads(make_cache, monkeypatch):
    cache, loads, polls = make_cache(OPTIONS={"lease": 3600}), [], collections.defaultdict(set)
    sleep = cache._aio.sleep

    async def poll(seconds):
        polls[len(loads)].add(asyncio.current_task())
        await sleep(0.001)

    async def load():
        loads.append(outcome := asyncio.Future())
        return await outcome

    monkeypatch.setattr(cache._aio, "sleep", poll)
    callers = asyncio.gather(
        *(cache.aget_or_set("k", load) for _ in range(6)), return_exceptions=True
    )
    for number in (1, 2):
        for _ in range(3):  # Each waiter has then seen the current marker.
            polls.clear()
            await until(lambda number=number: len(polls[number]) == 6 - number)
        loads[-1].set_exception(KeyError())
    await until(lambda: len(loads) == 6)
    for outcome in loads[2:]:
        outcome.set_result("v")
    assert (await callers).count("v") == 4


@pytest.mark.parametrize("winner", [0, 1], ids=["slow loader", "successor"])
async def test_after_the_lease_either_loader_can_publish(make_cache, winner):
    cache = make_cache(OPTIONS={"lease": 0.02})
    loads = [await start_load(cache), await start_load(cache)]
    for number in (winner, 1 - winner):
        task, result = loads[number]
        result.set_result(number)
        assert await task == winner
    assert cache.get("k") == winner


def readers_and_a_writer():
    source = Cell(1)

    async def reader(io):
        await get_or_set.get_or_load(io, "k", source.get, 60_000, lease=0.001)

    async def writer(io):
        with contextlib.suppress(OutcomeUnknown):
            await io.call(source.set, 2)
        await protocol.delete(io, ["k"])

    return Scenario(
        actors={"a": reader, "b": reader, "w": writer},
        environment={"x": expiry()},
        crashes=frozenset("a"),
        faults=Faults(times=1, kinds=("lost",)),
        cells=[source],
        final=lambda view: "stale value" if view.value("k") == "1" else None,
    )


def test_no_interleaving_leaves_a_stale_value(scratch):
    clean(explore(readers_and_a_writer(), server=scratch))


def test_accepting_any_marker_leaves_a_stale_value(scratch, monkeypatch):
    mutant = mutate_script(protocol.SWAP, "stored ~= expected", "stored:sub(1, 1) ~= 'L'")
    monkeypatch.setattr(protocol, "SWAP", mutant)
    found(explore(readers_and_a_writer(), server=scratch), "stale value")
