"""A value that another caller sets after its own miss is removed by the end of a deletion's transaction."""

import asyncio
import contextlib

import pytest
from asgiref.sync import ThreadSensitiveContext, async_to_sync
from django.contrib.sessions.backends.cached_db import KEY_PREFIX
from django.core.cache import cache
from django.db import transaction

from fencepost.integrations.django.cache import fills, protocol
from fencepost.testing import Cell, Scenario, explore
from integrations.django_project.transaction_site import elsewhere
from support.explore import clean, found

KEY = f"{KEY_PREFIX}abc"


async def with_async_calls():
    await cache.aget(KEY)
    await cache.aset(KEY, 49)


async def with_async_bulk_calls():
    await cache.aget_many([KEY])
    await cache.aset_many({KEY: 49})


async def in_tasks_of_a_request():
    async with ThreadSensitiveContext():
        await asyncio.gather(cache.aget(KEY), cache.aget("other"))
        await cache.aset(KEY, 49)


FILLS = {
    "get": lambda: (cache.get(KEY), cache.set(KEY, {"user": 7})),
    "brief": lambda: (cache.get(KEY), cache.set(KEY, 49, 30)),
    "for ever": lambda: (cache.get(KEY), cache.set(KEY, 49, None)),
    "has_key": lambda: (KEY in cache, cache.set(KEY, 49)),
    "bulk": lambda: (cache.get_many([KEY, "other"]), cache.set_many({KEY: 49, "third": 1})),
    "async": async_to_sync(with_async_calls),
    "async bulk": async_to_sync(with_async_bulk_calls),
    "tasks": async_to_sync(in_tasks_of_a_request),
}
STAYS = {
    "no miss": lambda: cache.set(KEY, 1),
    "add": lambda: (cache.get(KEY), cache.add(KEY, 1), cache.set(KEY, 1)),
    "counter": lambda: (cache.get(KEY), cache.set(KEY, 0), cache.incr(KEY)),
}


@contextlib.contextmanager
def deleting():
    with transaction.atomic():
        cache.delete(KEY)
        yield
        assert cache.get_many([KEY])


@pytest.fixture(autouse=True)
def _no_earlier_misses():
    fills._on_response()


@pytest.mark.rotate("database_url")
@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("fill", FILLS.values(), ids=FILLS)
@pytest.mark.parametrize("is_own", [False, True])
def test_commit_removes_only_what_another_caller_has_filled(fill, is_own):
    with deleting():
        fill() if is_own else elsewhere(fill)
    assert (KEY in cache) == is_own


@pytest.mark.rotate("database_url")
@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("store", STAYS.values(), ids=STAYS)
def test_commit_leaves_what_was_not_loaded(store):
    with deleting():
        elsewhere(store)
    assert cache.get(KEY) == 1


@pytest.mark.usefixtures("database")
def test_control_that_forgets_misses(monkeypatch):
    monkeypatch.setattr(fills, "note_misses", lambda _: None)
    with deleting():
        elsewhere(FILLS["get"])
    assert KEY in cache


@pytest.mark.usefixtures("database")
def test_fill_does_not_hide_a_loaded_value_from_a_pattern():
    with transaction.atomic():
        cache.delete_pattern(f"{KEY}*")
        elsewhere(lambda: (cache.get(KEY), cache.get_or_set(KEY, lambda: 49), cache.set(KEY, 49)))
        assert cache.get(KEY) == 49
    assert KEY not in cache


@pytest.mark.parametrize("count", [2, 3000])
def test_task_has_its_parents_misses_without_a_large_copy(count):
    async def child():
        fills.note_misses(["own", "kept"])
        assert len(fills._current()[1][0]) < 100
        return fills.take_misses(["0", "own", "other"])

    async def parent():
        fills.note_misses([*map(str, range(count))])
        assert await asyncio.create_task(child()) == {"0", "own"}
        assert fills.take_misses(["1", "kept"]) == {"1"}

    asyncio.run(parent())


def fill_during_a_transaction(loaded, expiry, commits):
    """A visitor reads the old row, and sets it. A ``set`` after the transaction is out of scope."""
    source, is_late = Cell(1), Cell(False)

    async def visitor(io):
        if await protocol.fetch(io, "k") is None:
            await protocol.set_many(io, {"k": await io.call(source.get)}, expiry, loaded=loaded)
            await io.call(lambda: is_late.set(source.get() != 1))

    async def rival(io):
        await protocol.delete(io, ["k"], "rival")

    async def writer(io):
        await protocol.delete(io, ["k"])
        await io.call(source.set, 2 if commits else 1)
        await protocol.delete(io, ["k"], "writer")

    def final(view):
        is_old = view.value("k") not in (None, str(source.state))
        return "stale value" if is_old and not is_late.state else None

    actors = {"a": visitor, "r": rival, "w": writer}
    return Scenario(actors=actors, cells=[source, is_late], final=final)


@pytest.mark.explore
@pytest.mark.parametrize("expiry", [30_000, "never"])
@pytest.mark.parametrize("commits", [True, False])
def test_no_fill_outlasts_the_transaction(scratch, expiry, commits):
    clean(explore(fill_during_a_transaction({"k"}, expiry, commits), server=scratch))


@pytest.mark.explore
def test_control_whose_plain_set_outlasts_the_transaction(scratch):
    found(explore(fill_during_a_transaction((), "never", True), server=scratch), "stale value")
