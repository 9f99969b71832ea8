"""Waiters whose transactions a write has outdated share one load, which is not cached."""

import asyncio

import pytest

from fencepost._core.aio import clock
from fencepost._core.port import run_sync
from fencepost.cache import Loaded, SourceView
from fencepost.cache.protocol.handoff import Handoff
from fencepost.cache.protocol.view_check import Arrival, ViewCheck
from support.adapters.cache import Loader, both_apis, only_async
from support.until import until

PATIENT = {"wait": 600, "lease": 600, "wire": {"timeout": 30}}
WAITERS = 5
CHANGES = {
    "key": lambda api: api.invalidate("k"),
    "tag": lambda api: api.invalidate_tags("g"),
    "clear": lambda api: api.clear(),
}


class Transaction(SourceView):
    def __init__(self):
        self.began = clock()
        self.written = False

    def age(self):
        return clock() - self.began

    def has_written(self):
        return self.written


class Site:
    """Requests that wait for a first load, until a change outdates them."""

    def __init__(self, make, kind, monkeypatch):
        self.make = make
        self.kind = kind
        self.views = [Transaction() for _ in range(WAITERS)]
        self.arrived = set()
        self.joined = set()
        arrival = ViewCheck.arrival
        construct = Handoff.__init__

        async def record_arrival(check, *args):
            proof = await arrival(check, *args)
            self.arrived.add(check._view)
            # A slow round trip can leave the order of this arrival and the next load in doubt.
            return proof and proof._replace(at=proof.at - 30)

        def record_join(handoff, io, *args):
            construct(handoff, io, *args)
            self.joined.add(handoff)

        monkeypatch.setattr(ViewCheck, "arrival", record_arrival)
        monkeypatch.setattr(Handoff, "__init__", record_join)

    async def outdate(self, loader, change="key", processes=1, bulk=False):
        """Return the waiters' tasks once each runs or awaits the second load."""
        self.api = self.make(**PATIENT)
        first = Loader(self.kind, ValueError("not stored"), held=True)
        leader = asyncio.ensure_future(self.api.get("k", first.load, tags=["g"]))
        await first.wait_began()
        apis = [self.make(**PATIENT) for _ in range(processes)]
        tasks = []
        for number, view in enumerate(self.views):
            api = apis[number % processes]
            if bulk:
                call = api.get_many(["k"], lambda keys: loader.load(), tags=["g"], session=view)
            else:
                call = api.get("k", loader.load, tags=["g"], session=view)
            tasks.append(asyncio.ensure_future(call))
            await until(lambda view=view: view in self.arrived)
        await CHANGES[change](self.api)
        first.go.set()
        await asyncio.gather(leader, return_exceptions=True)
        await until(lambda: len(self.joined) == WAITERS)
        await loader.wait_began()
        return tasks


@pytest.fixture
def site(make, kind, monkeypatch):
    return Site(make, kind, monkeypatch)


@both_apis
@pytest.mark.parametrize("processes", [1, WAITERS])
@pytest.mark.parametrize("change", CHANGES)
async def test_waiters_share_one_load_that_is_not_cached(site, kind, change, processes):
    loader = Loader(kind, ["report"], held=True)
    tasks = await site.outdate(loader, change, processes)
    loader.go.set()
    values = await asyncio.gather(*tasks)
    assert values == [["report"]] * WAITERS
    assert len(set(map(id, values))) == WAITERS
    assert loader.calls == 1
    assert await site.api.peek("k", tags=["g"]) is None


@both_apis
@pytest.mark.parametrize("found", [{"k": 1}, {}])
async def test_bulk_waiters_share_values_and_absence(site, kind, found):
    loader = Loader(kind, found, held=True)
    tasks = await site.outdate(loader, bulk=True)
    loader.go.set()
    assert await asyncio.gather(*tasks) == [found] * WAITERS
    assert loader.calls == 1


@both_apis
async def test_caller_that_arrives_after_the_change_loads_for_itself(site, kind):
    old = Transaction()
    loader = Loader(kind, "old", held=True)
    tasks = await site.outdate(loader)
    assert await site.api.get("k", lambda: "own", tags=["g"], session=old) == "own"
    loader.go.set()
    await asyncio.gather(*tasks)
    assert await site.api.get("k", lambda: "new", tags=["g"]) == "new"


@both_apis
@pytest.mark.parametrize("reason", ["written", "older row", "failed", "added tag", "control"])
async def test_load_is_shared_only_if_it_is_safe(site, kind, reason):
    value = ValueError("bug") if reason == "failed" else Loaded(1, tags=["added"])
    loader = Loader(kind, value, held=True)
    tasks = await site.outdate(loader)
    for view in site.views:
        view.written = reason == "written"
        view.began -= 3600 * (reason == "older row")
    if reason == "added tag":
        await site.api.invalidate_tags("added")
    loader.go.set()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert loader.calls == (1 if reason == "control" else WAITERS)


@pytest.mark.parametrize(
    ("waiter", "received"),
    [({}, b"value"), ({"changed": -50}, None), ({"at": 50}, None)],
    ids=["control", "saw a later change", "arrived after the load"],
)
def test_result_reaches_only_the_callers_that_it_is_recent_enough_for(client, waiter, received):
    def arrival(**times):
        times = {"at": -100, "changed": -300, "began": -200, **times}
        return Arrival(**{name: clock() + offset for name, offset in times.items()})

    prefix = f"{{{client.namespace}}}"
    loader = Handoff(client.port, prefix)
    assert run_sync(loader.receive(arrival(), 60, lambda: 0)) is None
    run_sync(loader.send(b"value", arrival().began))
    assert (
        run_sync(Handoff(client.port, prefix).receive(arrival(**waiter), 60, lambda: 0)) == received
    )


@only_async
async def test_cancelled_loader_does_not_hold_up_the_waiters(site, kind):
    loader = Loader(kind, 1, held=True)
    load = loader.load

    async def record_task():
        loader.task = asyncio.current_task()
        return await load()

    loader.load = record_task
    tasks = await site.outdate(loader)
    tasks.remove(loader.task)
    loader.task.cancel()
    loader.go.set()
    assert await asyncio.gather(*tasks) == [1] * (WAITERS - 1)
