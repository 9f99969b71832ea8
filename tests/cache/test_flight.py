"""One load for all: in a process and over processes; cancels, errors, waiting, admission. Loads and
commands are counted, no time is measured."""

from __future__ import annotations

import asyncio
import contextlib
import json
import threading
import traceback
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest

from fencepost import AsyncClient, Client
from fencepost.cache import Loaded, Missing, this_load
from fencepost.cache.engine import singleflight
from fencepost.cache.engine.limiter import AsyncLimiter, SyncLimiter
from fencepost.cache.format import TOKEN_CHARS
from fencepost.cache.protocol import refresh, write
from fencepost.cache.protocol.current_load import LoadContext
from fencepost.cache.scripts import SCRIPTS
from fencepost.errors import Overloaded, Unavailable, WaitTimeout
from fencepost.testing.proxy import Proxy
from support.adapters.cache import CacheFace, Loader, joined, put
from support.adapters.likes import every_face
from support.explore import mutate
from support.forks import in_child
from support.loops import ASYNCIO
from support.process import Told
from support.until import PATIENCE, until, until_sync

Make = Callable[..., CacheFace]
only_async = pytest.mark.parametrize(("anyio_backend", "kind"), [(ASYNCIO, "async")])
only_threads = pytest.mark.parametrize(("anyio_backend", "kind"), [(ASYNCIO, "threads")])


def task(work: Any) -> asyncio.Task[Any]:
    return asyncio.ensure_future(work)


# -- in a process


@every_face
async def test_callers_of_a_process_share_a_load(make: Make, kind: str) -> None:
    face, loader = make(), Loader(kind, held=True)
    callers = [task(face.get("k", loader.load)) for _ in range(30)]
    await joined(face, "k", 29)
    loader.go.set()
    assert await asyncio.gather(*callers) == ["v"] * 30
    assert loader.calls == 1


@every_face
async def test_an_error_is_shared_once(make: Make, kind: str) -> None:
    face, loader = make(), Loader(kind, KeyError("k"), held=True)
    callers = [task(face.get("k", loader.load)) for _ in range(20)]
    await joined(face, "k", 19)
    loader.go.set()
    errors = await asyncio.gather(*callers, return_exceptions=True)
    assert {type(error) for error in errors} == {KeyError}
    assert loader.calls == 1
    # its own way, not that of all
    assert len(list(traceback.walk_tb(errors[0].__traceback__))) < 30


@only_async
async def test_cancelling_any_caller_harms_nobody_else(make: Make, kind: str) -> None:
    for victim in range(5):
        face, loader = make(f"c{victim}"), Loader(kind, held=True)
        callers = [task(face.get("k", loader.load)) for _ in range(5)]
        await joined(face, "k", 4)
        callers[victim].cancel()
        with pytest.raises(asyncio.CancelledError):
            await callers[victim]
        loader.go.set()
        rest = [one for n, one in enumerate(callers) if n != victim]
        assert await asyncio.gather(*rest) == ["v"] * 4
        assert (loader.calls, loader.cancelled) == (1, 0)


@only_async
async def test_the_load_dies_with_its_last_caller_and_gives_its_lease_back(
    make: Make, kind: str
) -> None:
    face, loader = make(), Loader(kind, held=True)
    callers = [task(face.get("k", loader.load)) for _ in range(3)]
    await joined(face, "k", 2)
    await loader.wait_began()
    assert await face.command("EXISTS", face.key("k").lease) == 1
    for caller in callers:
        caller.cancel()
    await asyncio.gather(*callers, return_exceptions=True)
    await until(lambda: loader.cancelled == 1)
    while await face.command("EXISTS", face.key("k").lease):
        pass
    assert await face.get("k", Loader(kind, "next").load) == "next"


@only_async
async def test_many_loads_die_with_their_caller_and_give_their_leases_back(
    make: Make, kind: str
) -> None:
    face, loader = make(), Loader(kind, held=True)
    caller = task(face.get_many(["a", "b"], loader.load))
    await loader.wait_began()
    assert await face.command("EXISTS", face.key("a").lease) == 1
    caller.cancel()
    with pytest.raises(asyncio.CancelledError):
        await caller
    while any([await face.command("EXISTS", face.key(key).lease) for key in "ab"]):
        pass
    assert loader.cancelled == 1


@only_async
async def test_a_cancel_is_never_swallowed(make: Make, kind: str) -> None:
    """Whatever it falls on: each step of a read, one after the other."""
    for steps in range(500):
        face, loader = make(f"c{steps}"), Loader(kind)
        await face.command("PING")
        caller = task(face.get("k", loader.load))
        for _ in range(steps):
            await asyncio.sleep(0)
        if caller.done():
            break
        caller.cancel()
        with pytest.raises(asyncio.CancelledError):
            await caller
        assert await face.get("k", Loader(kind, "next").load) in ("next", "v")
    else:
        pytest.fail("a read never ended")
    assert steps > 5


@only_async
async def test_a_loader_that_cancels_itself_does_not_cancel_its_callers(
    make: Make, kind: str
) -> None:
    async def load() -> str:
        raise asyncio.CancelledError

    with pytest.raises(Unavailable, match="was cancelled"):
        await make().get("k", load)


@only_async
async def test_closing_the_client_ends_what_is_under_way(make: Make, kind: str) -> None:
    face, loader = make(stale=600), Loader(kind, held=True)
    caller = task(face.get("k", loader.load))
    await loader.wait_began()
    await face.close()
    assert loader.cancelled == 1
    with pytest.raises(Unavailable):
        await caller
    other = make()
    assert await other.get("k", Loader(kind, "next").load) == "next"  # its lease was given back


@only_async
async def test_a_cancelled_load_ends_when_its_lease_is_given_back(make: Make, kind: str) -> None:
    """``asyncio.run`` waits for the tasks that it cancels at its end, and for none that these begin."""
    face, loader = make(), Loader(kind, held=True)
    callers = [task(face.get("k", loader.load)), task(face.get_many(["m"], loader.load))]
    await until(lambda: loader.calls == 2)
    flying = set(face.cache._flights._tasks)
    for one in flying:
        one.cancel()
    await asyncio.wait(flying)
    assert not face.cache._flights._tasks
    assert await face.command("EXISTS", face.key("k").lease) == 0
    assert await face.command("EXISTS", face.key("m").lease) == 0
    for error in await asyncio.gather(*callers, return_exceptions=True):
        assert isinstance(error, Unavailable)


@pytest.mark.parametrize("many", [False, True])
def test_a_program_that_ends_with_its_caller_leaves_no_lease(
    server_url: str, namespace: str, many: bool
) -> None:
    """The load is cancelled by its last caller, and once more by the end of the loop."""

    async def main() -> None:
        cache, caller = client.cache("products"), asyncio.current_task()
        assert caller is not None

        async def load(*_: Any) -> Any:
            asyncio.get_running_loop().call_soon(caller.cancel)
            await asyncio.Event().wait()

        await (cache.get_many(["k"], load) if many else cache.get("k", load))

    with Proxy(server_url) as proxy, Client.from_url(server_url, namespace=namespace) as other:
        client = AsyncClient.from_url(proxy.url, namespace=namespace)
        other.command("SCRIPT", "FLUSH")  # so that giving back takes two exchanges
        with pytest.raises(asyncio.CancelledError):
            asyncio.run(main())
        assert other.command("EXISTS", other.cache("products")._context.keys("k").lease) == 0
        asyncio.run(client.aclose())


async def test_detach_applies_to_flights_on_every_event_loop():
    flights, done = singleflight.AsyncFlights(None), threading.Event()

    async def work(state):
        await until(done.is_set)
        return {}

    here = task(flights.share("k", work, None))
    there = task(asyncio.to_thread(asyncio.run, flights.share("k", work, None)))
    await until(lambda: len(flights._tasks) == 2)
    flights.detach("k")
    assert not flights._by_name
    done.set()
    assert await asyncio.gather(here, there) == [({}, True)] * 2


@only_threads
async def test_a_thread_that_is_interrupted_is_followed_by_another(make: Make, kind: str) -> None:
    face, loader = make(), Loader(kind, held=True)

    class Interrupted(BaseException):
        """As Ctrl-C is."""

    loader.value = Interrupted()
    first = task(face.entry("k", loader.load))
    await loader.wait_began()
    heir = Loader(kind, "heir")
    others = [task(face.get("k", heir.load)) for _ in range(5)]
    await joined(face, "k", 5)
    loader.go.set()
    with pytest.raises(Interrupted):
        await first
    assert await asyncio.gather(*others) == ["heir"] * 5
    assert heir.calls == 1


@every_face
async def test_an_invalidate_detaches_the_flight(make: Make, kind: str) -> None:
    """Who comes after it does not join the old load; who was in it gets what is true by then."""
    face, old = make(), Loader(kind, "old", held=True)
    before = task(face.get("k", old.load))
    await old.wait_began()
    await face.invalidate("k")
    new = Loader(kind, "new")
    assert await face.get("k", new.load) == "new"
    old.go.set()
    assert await before == "new"  # its own was refused, and this is what is there
    assert (old.calls, new.calls) == (1, 1)
    assert await face.get("k", old.load) == "new"


@every_face
@pytest.mark.parametrize(
    ("verb", "step"),
    [
        ("set", "set_value"),
        ("invalidate", "invalidate"),
        ("write_through", "write_through"),
        ("write_around", "write_around"),
    ],
)
async def test_a_load_that_begins_while_a_change_is_on_its_way_is_not_joined_after_it(
    make: Make, kind: str, verb: str, step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    face, old, new = make(negative_ttl=None, wait=1), Loader(kind, "old", held=True), Loader(kind)
    change, before = getattr(write, step), []

    async def overtaken(*args: Any, **more: Any) -> Any:
        if kind == "async":
            before.append(task(face.get("k", old.load)))
            await old.wait_began()
        else:
            before.append(
                asyncio.wrap_future(face._threads.submit(face.cache.get, "k", old.load), loop=loop)
            )
            old.began.wait()
        return await change(*args, **more)

    loop = asyncio.get_running_loop()
    monkeypatch.setattr(write, step, overtaken)
    save = Loader(kind, None).load
    words = {"set": (None,), "write_through": (None, save), "write_around": (save,)}
    await getattr(face, verb)("k", *words.get(verb, ()))  # none of them leaves an entry
    assert await face.get("k", new.load) == "v"
    old.go.set()
    assert await before[0] == "v"


@every_face
@pytest.mark.parametrize("policy", ["reread", "stale", "raise"])
async def test_a_read_after_an_invalidate_elsewhere_does_not_take_the_old_load(
    make: Make, kind: str, policy: str
) -> None:
    """The flight is not detached here, since another process invalidated: its load is refused, and
    neither what it read, nor what was stale beside it, nor its refusal is an answer for who came after."""
    face, other = make(on_rejected=policy, stale=600), make()
    loader = Loader(kind, "old", held=True)
    await put(face, "k", "before", age=5)
    assert await face.get("k", loader.load) == "before"
    await loader.wait_began()
    await other.invalidate("k")
    loader.value = "new"
    after = task(face.get("k", loader.load))
    await joined(face, "k", 0 if kind == "async" else 1)  # who began it waits for nothing
    loader.go.set()
    assert await after == "new"


@every_face
@pytest.mark.parametrize("soft", [True, False])
async def test_within_the_soft_limit_nobody_takes_a_load_from_before(
    make: Make, kind: str, soft: bool
) -> None:
    """What was invalidated softly elsewhere stays stale; what was published is read once more."""
    face, other = make(stale=600, soft_limit=20, rounds=1), make()
    loader = Loader(kind, Loaded("old", tags=() if soft else ["g"]), held=True)
    await put(face, "k", "before", age=5)
    await face.get("other", Loader(kind, Loaded("", tags=["g"])).load)  # it knows such tags by now
    first = task(face.entry("k", loader.load))
    await loader.wait_began()
    if soft:
        await other.invalidate("k", hard=False)
    after = task(face.entry("k", loader.load))
    await joined(face, "k", 1 if kind == "async" else 2)
    loader.go.set()
    assert [(await one).value for one in (first, after)] == ["before" if soft else "old"] * 2
    assert (await after).status == ("stale" if soft else "waited")


@every_face
@pytest.mark.parametrize("coalesce", ["fleet", "process"])
async def test_a_read_after_a_dropped_tag_does_not_take_the_old_load(
    make: Make, kind: str, coalesce: str
) -> None:
    """The load may be published, or stand beside a lease that stands: neither says anything of tags."""
    face, other = make(coalesce=coalesce), make()
    theirs, loader = Loader(kind, "theirs", held=True), Loader(kind, "old", held=True)
    owning = task(other.get("k", theirs.load, tags=["g"])) if coalesce == "process" else None
    if owning is not None:
        await theirs.wait_began()
    before = task(face.get("k", loader.load, tags=["g"]))
    await loader.wait_began()
    await face.invalidate_tags("g")
    loader.value = "new"
    after = task(face.get("k", loader.load, tags=["g"]))
    await joined(face, "k", 1)
    loader.go.set()
    assert (await before, await after) == ("old", "new")
    theirs.go.set()
    if owning is not None:
        await owning


@every_face
async def test_a_process_shares_its_loads_of_many(make: Make, kind: str) -> None:
    """With ``coalesce="process"`` nobody waits for another process, but for who loads in this one."""
    face, other = make(coalesce="process"), make(coalesce="process")
    one, many = Loader(kind, "one", held=True), Loader(kind, {"m": "many"}, held=True)
    first = [task(face.get("k", one.load)), task(face.get_many(["m"], many.load))]
    await one.wait_began()
    await many.wait_began()
    none = Loader(kind, {})
    joining = [task(face.get_many(["k", "m"], none.load)) for _ in range(5)]
    joining.append(task(face.get_many(["m"], none.load)))
    assert await other.get_many(["m"], lambda keys: {"m": "mine"}) == {"m": "mine"}
    await until(lambda: face.count["misses"] == 13)
    one.go.set()
    many.go.set()
    assert await asyncio.gather(*first) == ["one", {"m": "many"}]
    assert await asyncio.gather(*joining) == [{"k": "one", "m": "many"}] * 5 + [{"m": "many"}]
    assert (one.calls, many.calls, none.calls) == (1, 1, 0)


@every_face
async def test_nobody_shares_where_coalesce_is_none(make: Make, kind: str) -> None:
    face, loader = make(coalesce="none"), Loader(kind, held=True)
    callers = [task(face.get("k", loader.load)) for _ in range(5)]
    await until(lambda: loader.calls == 5)
    loader.go.set()
    assert await asyncio.gather(*callers) == ["v"] * 5


# -- over processes


@every_face
@pytest.mark.parametrize(("coalesce", "loads"), [("fleet", 1), ("process", 2)])
async def test_two_processes(make: Make, kind: str, coalesce: str, loads: int) -> None:
    faces = [make(coalesce=coalesce), make(coalesce=coalesce)]
    loader = Loader(kind, held=True)
    callers = [task(face.get("k", loader.load)) for face in faces for _ in range(20)]
    for face in faces:
        await joined(face, "k", 19)
    await until(lambda: loader.calls == loads)
    loader.go.set()
    assert await asyncio.gather(*callers) == ["v"] * 40
    assert loader.calls == loads


@pytest.mark.parametrize(("coalesce", "loads"), [("fleet", 1), ("process", 2)])
def test_ten_thousand_callers_in_two_processes(
    server_url: str, namespace: str, coalesce: str, loads: int
) -> None:
    with ExitStack() as stack:
        crowds = []
        for _ in range(2):
            crowd = Told("cache_crowd", server_url, namespace, coalesce, "5000")
            stack.callback(crowd.close)
            crowds.append(crowd)
        for step in ("ready", "joined"):
            for crowd in crowds:
                assert crowd.says() == step
            for crowd in crowds:
                crowd.go()
        told = [json.loads(crowd.says()) for crowd in crowds]
    assert sum(one["loads"] for one in told) == loads
    for one in told:
        assert one["values"] == ["v"]
        assert one["left"] == 0  # no flight and no task is left


@every_face
async def test_a_miss_reads_its_entry_once(make: Make, kind: str, server_url: str) -> None:
    """That there is nothing is known from the read that every call begins with."""
    with Proxy(server_url) as proxy:
        face = CacheFace(kind, proxy.url, make().client.namespace)
        try:
            await face.peek("nothing")  # after what a process asks once
            before = proxy.count("GET")
            assert await face.get("k", lambda: "v") == "v"
            assert proxy.count("GET") == before + 1
            assert await face.get("k", lambda: "?") == "v"
            assert proxy.count("GET") == before + 2
        finally:
            await face.close()


@every_face
async def test_a_waiter_does_not_poll_busily(make: Make, kind: str) -> None:
    """Commands are counted: a waiter asks a few times, then listens, until its wait is over."""
    owner, loader = make(), Loader(kind, held=True)
    owning = task(owner.get("k", loader.load))
    await loader.wait_began()
    waiter = make(wait=1.0)
    before = await calls_of_scripts(owner)
    with pytest.raises(WaitTimeout, match="another caller"):
        await waiter.get("k", loader.load)
    asked = await calls_of_scripts(owner) - before
    # Two short looks, one after it listens, one a second, the last; a tenth of a second between looks
    # until the server has confirmed that it listens.
    assert 3 <= asked <= 20
    loader.go.set()
    assert await owning == "v"
    assert loader.calls == 1


@pytest.fixture
def deaf_without_hints(monkeypatch: pytest.MonkeyPatch) -> None:
    """A waiter that hears nothing would wait for an hour."""
    monkeypatch.setattr(refresh, "RECHECK", 3600.0)


async def listening(face: CacheFace, key: str) -> None:
    """Return when somebody listens to the lease of a key, on a connection of its own."""
    channel = face.key(key).lease
    while (await face.command("PUBSUB", "NUMSUB", channel))[1] != 1:
        pass


@pytest.mark.usefixtures("deaf_without_hints")
@every_face
@pytest.mark.parametrize("how", ["publish", "fail", "invalidate", "set", "write"])
async def test_a_waiter_hears_of_the_end_of_a_lease(make: Make, kind: str, how: str) -> None:
    patient = {"lease": 600, "load_limit": 600, "remember": 600, "wait": 600}
    owner, waiter = make(**patient), make(**patient)
    value = KeyError("k") if how == "fail" else "theirs"
    loader, mine = Loader(kind, value, held=True), Loader(kind, "mine")
    owning = task(owner.entry("k", loader.load))
    await loader.wait_began()
    waiting = task(waiter.entry("k", mine.load))
    await listening(owner, "k")
    asked = await calls_of_scripts(owner)
    if how in ("publish", "fail"):
        loader.go.set()
    elif how == "invalidate":
        await make(**patient).invalidate("k")
    elif how == "set":
        await make(**patient).set("k", "set")
    else:
        await make(**patient).write_through("k", "set", Loader(kind).load)
    entry = await waiting
    values = {"publish": {"theirs"}, "set": {"set"}, "write": {"set", "mine"}}  # it may load beside
    assert entry.value in values.get(how, {"mine"})
    assert await calls_of_scripts(owner) - asked <= 20
    loader.go.set()
    await asyncio.gather(owning, return_exceptions=True)
    assert how == "write" or mine.calls == (how in ("fail", "invalidate"))
    while (await owner.command("PUBSUB", "NUMSUB", owner.key("k").lease))[1]:
        pass  # nobody listens any more


@pytest.mark.usefixtures("deaf_without_hints")
@every_face
async def test_many_hear_of_the_end_of_a_lease(make: Make, kind: str) -> None:
    patient = {"lease": 600, "load_limit": 600, "remember": 600, "wait": 600}
    owner, waiter = make(**patient), make(**patient)
    loader, many = Loader(kind, "theirs", held=True), Loader(kind, {"m": "mine"})
    owning = task(owner.get("k", loader.load))
    await loader.wait_began()
    waiting = task(waiter.get_many(["k", "m"], many.load))
    await listening(owner, "k")
    loader.go.set()
    assert await waiting == {"k": "theirs", "m": "mine"}
    assert await owning == "theirs"


@every_face
async def test_a_hint_that_is_lost_costs_a_look(
    make: Make, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nobody says anything: a waiter looks by itself."""
    monkeypatch.setattr(refresh, "RECHECK", 0.01)
    owner, waiter = make(wait=60), make(wait=60)
    dumb = "redis.pcall('PUBLISH', lease, '*')"
    scripts = mutate(SCRIPTS, "publish", dumb, "local _ = lease")
    object.__setattr__(owner.cache._context, "scripts", scripts)
    loader = Loader(kind, held=True)
    owning = task(owner.get("k", loader.load))
    await loader.wait_began()
    waiting = task(waiter.get("k", loader.load))
    await listening(owner, "k")
    loader.go.set()
    assert await asyncio.gather(owning, waiting) == ["v", "v"]
    assert loader.calls == 1


async def calls_of_scripts(face: CacheFace) -> int:
    """How many scripts the server ran (those of renewals are few: a lease is 5 s)."""
    text = (await face.command("INFO", "commandstats")).decode()
    rows = [line for line in text.splitlines() if line.startswith("cmdstat_evalsha:")]
    return sum(int(row.partition("calls=")[2].partition(",")[0]) for row in rows)


@every_face
async def test_a_waiter_wakes_when_the_owner_fails(make: Make, kind: str) -> None:
    owner, loader = make(), Loader(kind, KeyError("k"), held=True)
    owning = task(owner.get("k", loader.load))
    await loader.wait_began()
    waiter, mine = make(), Loader(kind, "mine")
    waiting = task(waiter.entry("k", mine.load))
    while not await waiter.command("EXISTS", waiter.key("k").lease):
        pass
    loader.go.set()
    with pytest.raises(KeyError):
        await owning
    assert (await waiting).value == "mine"


@every_face
async def test_what_a_waiter_does_when_its_wait_is_over(make: Make, kind: str) -> None:
    owner, loader = make(), Loader(kind, held=True)
    owning = task(owner.get("k", loader.load))
    await loader.wait_began()
    own = Loader(kind, "mine")
    entry = await make(wait=0, on_timeout="load").entry("k", own.load)
    assert (entry.value, entry.status, entry.published) == ("mine", "loaded", False)
    with pytest.raises(WaitTimeout):
        await make(wait=0, on_timeout="stale").get("k", own.load)
    with pytest.raises(TimeoutError):  # it is one
        await make(wait=0).get("k", own.load)
    loader.go.set()
    assert await owning == "v"
    assert own.calls == 1


@every_face
async def test_a_caller_of_the_same_process_waits_no_longer(make: Make, kind: str) -> None:
    face, loader = make(wait=0.001), Loader(kind, held=True)
    first = task(face.get("k", loader.load))
    await loader.wait_began()
    with pytest.raises(WaitTimeout, match="this process"):
        await face.get("k", loader.load)
    loader.go.set()
    assert await first == "v"


@every_face
async def test_who_joins_a_wait_late_does_not_give_up_with_the_first(
    make: Make, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A process waits for another one's load once for all its callers, and each for as long as it may."""
    owner, face = make(), make(wait=60)
    theirs, mine = Loader(kind, held=True), Loader(kind, "mine")
    owning = task(owner.get("k", theirs.load))
    await theirs.wait_began()
    now, ahead, callers = face.cache._io.now, [0.0], []
    monkeypatch.setattr(face.cache._io, "now", lambda: now() + ahead[0])
    for others, seconds in enumerate((0.0, 10.0, 45.0, 50.0)):
        ahead[0] = seconds
        callers.append(task(face.entry("k", mine.load)))
        await joined(face, "k", others)
    ahead[0] = 61.0
    for early in callers[:2]:
        with pytest.raises(WaitTimeout, match="another caller"):
            await early
    theirs.go.set()
    assert [(await late).value for late in callers[2:]] == ["v", "v"]
    assert await owning == "v"
    assert mine.calls == 0


@every_face
async def test_callers_who_give_up_together_load_once(make: Make, kind: str) -> None:
    """Else those who waited for one slow load would overrun the source that is slow."""
    face, slow = make(wait=0.001, on_timeout="load"), Loader(kind, "slow", held=True)
    first = task(face.get("k", slow.load))
    await slow.wait_began()
    mine = Loader(kind, "mine", held=True)
    callers = [task(face.get("k", mine.load)) for _ in range(20)]
    await mine.wait_began()
    await joined(face, ("k", "timed out"), 19)
    mine.go.set()
    assert await asyncio.gather(*callers) == ["mine"] * 20
    assert mine.calls == 1
    slow.go.set()
    assert await first == "slow"


@every_face
async def test_a_lease_is_renewed_while_its_load_runs(make: Make, kind: str) -> None:
    """A slow load is not a lost one: its lease is set to its length again and again, and it publishes."""
    face, loader = make(lease=1.5), Loader(kind, held=True)
    loading = task(face.entry("k", loader.load))
    await loader.wait_began()
    for _ in range(2):
        await face.command("PEXPIRE", face.key("k").lease, 100_000)
        while await face.command("PTTL", face.key("k").lease) > 1_500:
            pass
    loader.go.set()
    assert (await loading).published
    assert loader.calls == 1


@every_face
async def test_a_load_that_is_over_is_not_renewed(make: Make, kind: str) -> None:
    face = make(lease=0.15)
    await face.get("k", Loader(kind).load)
    assert await face.command("EXISTS", face.key("k").lease) == 0
    await face.get("m", Loader(kind, Missing()).load)
    assert await face.command("EXISTS", face.key("m").lease) == 0


@pytest.fixture
def give_up(kind: str, monkeypatch: pytest.MonkeyPatch) -> Callable[[CacheFace, str], Any]:
    """Ends the time of the load of a key: no test waits for it, and no slow machine is too slow."""
    scopes: list[asyncio.Timeout] = []
    real = asyncio.timeout

    def timeout(limit: float) -> asyncio.Timeout:
        scopes.append(real(limit))
        return scopes[-1]

    monkeypatch.setattr(asyncio, "timeout", timeout)

    def now(face: CacheFace, key: str) -> None:
        if kind == "threads":
            face.cache._flights._by_name[key].state.load.until = 0.001
        else:
            scopes[-1].reschedule(0)

    return now


@only_async
async def test_a_load_that_takes_too_long_is_given_up(
    make: Make, kind: str, give_up: Callable[[CacheFace, str], None]
) -> None:
    face, loader = make(), Loader(kind, held=True)
    reading = task(face.get("k", loader.load))
    await loader.wait_began()
    give_up(face, "k")
    with pytest.raises(WaitTimeout, match="took longer"):
        await reading
    assert loader.cancelled == 1
    assert await face.command("EXISTS", face.key("k").lease) == 0

    async def impatient() -> None:
        raise TimeoutError("of its own")

    with pytest.raises(TimeoutError, match="of its own"):
        await face.get("k", impatient)


# -- a lease that is lost while its load runs


@only_async
async def test_a_lost_lease_stops_its_load(make: Make, kind: str) -> None:
    face, other, loader = make(lease=1.5), make(), Loader(kind, "old", held=True)
    reading = task(face.entry("k", loader.load))
    await loader.wait_began()
    loader.value = "new"
    await other.invalidate("k")
    await until(lambda: loader.cancelled == 1)
    loader.go.set()
    entry = await reading
    assert (entry.value, entry.published) == ("new", True)
    rejected = [one for one in (await face.explain("k")).refreshes if one.verdict == "rejected"]
    assert [one.reason for one in rejected] == ["invalidated"]
    assert 0 < rejected[0].read_began < rejected[0].read_ended


@every_face
@pytest.mark.parametrize("policy", [{"coalesce": "process"}, {"on_timeout": "load", "wait": 0}])
@pytest.mark.parametrize("many", [False, True])
async def test_who_lost_a_lease_may_load_beside_its_successor(
    make: Make, policy: dict[str, Any], many: bool
) -> None:
    face, value = make(lease=0.05, **policy), {"k": "v"} if many else "v"
    began, go = threading.Event(), threading.Event()

    def load(*_: Any) -> Any:
        under_way = this_load()
        assert under_way is not None
        began.set()
        assert go.wait(PATIENCE)
        under_way.check()  # the second time it has no lease to lose
        return value

    reading = task(face.get_many(["k"], load) if many else face.get("k", load))
    await until(began.is_set)
    flying = face.cache._flights.find(*face.cache._flights._by_name)
    await face.command("SET", face.key("k").lease, "s" * TOKEN_CHARS, "PX", 600_000)
    await until(lambda: flying.state.load.lost)
    go.set()
    assert await reading == value


def test_a_load_that_has_ended_is_not_over_time() -> None:
    """Its lease is renewed while the next one waits for its turn."""
    under_way = LoadContext()
    with under_way.running(0.001):
        until_sync(lambda: under_way.over)
    assert not under_way.over


@every_face
async def test_a_load_learns_that_its_lease_is_lost(make: Make, kind: str) -> None:
    """A thread can't be stopped: it is told when it asks. A plain function of the async face likewise."""
    face, other, calls = make(lease=1.5), make(), []

    def load() -> str:
        under_way = this_load()
        assert under_way is not None
        assert 25 < under_way.left() <= 30
        under_way.check()
        calls.append(1)
        if len(calls) > 1:
            return "new"
        began.set()
        until_sync(lambda: under_way.lost != "")
        under_way.check()
        raise AssertionError("the check did not object")

    began = threading.Event()
    reading = task(face.get("k", load))
    await until(began.is_set)
    await other.invalidate("k")
    assert await reading == "new"
    assert this_load() is None


@only_async
async def test_a_load_that_can_not_be_cancelled_is_left_to_itself(
    make: Make, kind: str, give_up: Callable[[CacheFace, str], None]
) -> None:
    """A loader that swallows its cancel, and tries again, would block its key as long as it does."""
    face, loader, swallowed = make(), Loader(kind, "late", held=True), []

    async def load() -> Any:
        with contextlib.suppress(asyncio.CancelledError):
            return await loader.load()
        swallowed.append(1)
        return await loader.load()

    first = task(face.get("k", load))
    await loader.wait_began()
    give_up(face, "k")
    await until(lambda: loader.calls == 2)
    face.cache._flights.find("k").state.load.until = 0.001
    await face.command("DEL", face.key("k").lease)  # it ends by itself, after ``lease``
    assert await face.get("k", lambda: "new") == "new"
    loader.go.set()
    assert await first == "new"
    assert swallowed == [1]


@every_face
async def test_uncached_load_after_the_last_round_is_not_aborted(make: Make, kind: str) -> None:
    face, other = make(lease=1.5, rounds=1), make()

    def load() -> str:
        under_way = this_load()
        assert under_way is not None
        began.set()
        until_sync(lambda: under_way.lost != "")
        under_way.check()
        return "mine"

    began = threading.Event()
    reading = task(face.entry("k", load))
    await until(began.is_set)
    await other.invalidate("k")
    entry = await reading
    assert (entry.value, entry.published, entry.reason) == ("mine", False, "invalidated")


# -- loads in threads that take too long


@every_face
async def test_a_thread_that_takes_too_long_keeps_its_place_and_is_left_to_itself(
    make: Make, kind: str, give_up: Callable[[CacheFace, str], None]
) -> None:
    """It can't be stopped. What it brings is dropped, others load without it, and the source is not
    asked more than ``max_loads`` times at once: its place at the gate is free when it returns."""
    face = make(max_loads=2)
    stuck = [Loader("threads", "late", held=True) for _ in range(2)]
    first = task(face.get("k", stuck[0].load))
    await stuck[0].wait_began()
    give_up(face, "k")
    if kind == "async":
        with pytest.raises(WaitTimeout, match="took longer"):
            await first
    await face.command("DEL", face.key("k").lease)  # it ends by itself, after ``lease``
    assert await face.get("k", lambda: "new") == "new"  # the other place
    second = task(face.get("m", stuck[1].load))
    await stuck[1].wait_began()
    give_up(face, "m")
    face.cache._context.limiter._timeout = 0.001
    with pytest.raises(Overloaded, match="max_loads"):  # both are taken by threads
        await face.get("n", lambda: "no room")
    face.cache._context.limiter._timeout = 60
    for one in stuck:
        one.go.set()
    for late in (first, second):
        with pytest.raises(WaitTimeout, match="took longer"):
            await late
    assert await face.get("n", lambda: "room") == "room"
    assert await face.get("k", lambda: "not asked") == "new"
    await until(lambda: stuck[0].running == stuck[1].running == 0)


async def test_a_gate_of_a_loop_is_bounded_in_time() -> None:
    gate = AsyncLimiter(1, 10, 0.001)
    await gate.acquire()
    with pytest.raises(Overloaded):
        await gate.acquire()
    gate.retain()
    gate.release()  # kept
    with pytest.raises(Overloaded):
        await gate.acquire()
    gate.release()
    await gate.acquire()


# -- forks


@only_threads
async def test_a_forked_child_does_not_wait_for_loads_of_its_parent(make: Make, kind: str) -> None:
    """They don't run there, and can't give back their places."""
    face, loader = make(max_loads=1, wait=60), Loader(kind, held=True)
    reading = task(face.get("k", loader.load))
    await loader.wait_began()
    cache, lease = face.cache, face.key("k").lease

    def child() -> bytes:
        face.client.command("DEL", lease)  # it ends by itself, after ``lease``
        return b"%s %s" % (cache.get("k", lambda: b"mine"), cache.get("m", lambda: b"too"))

    assert in_child(child) == b"mine too"
    loader.go.set()
    assert await reading == b"mine"


def test_a_forked_child_has_threads_of_its_own_for_plain_loaders(
    server_url: str, namespace: str
) -> None:
    client = AsyncClient.from_url(server_url, namespace=namespace)
    cache = client.cache("products", lease=1, load_limit=10)

    async def get(key: str) -> bytes:
        value: bytes = await cache.get(key, key.encode)
        await client.aclose() if key == "child" else None
        return value

    with asyncio.Runner() as runner:
        assert runner.run(get("parent")) == b"parent"
        assert in_child(lambda: asyncio.run(get("child"))) == b"child"
        runner.run(client.aclose())


# -- admission


@every_face
async def test_loads_are_admitted_a_few_at_a_time(make: Make, kind: str) -> None:
    face, loader = make(max_loads=3), Loader(kind, held=True)
    callers = [task(face.get(f"k{n}", loader.load)) for n in range(12)]
    await until(lambda: loader.calls == 3)
    seen = [await face.command("EXISTS", face.key(f"k{n}").lease) for n in range(12)]
    assert sum(seen) >= 3
    assert loader.calls == 3
    loader.go.set()
    assert await asyncio.gather(*callers) == ["v"] * 12
    assert loader.calls == 12


@every_face
@pytest.mark.parametrize("total", [None, 1])
async def test_a_load_that_reads_the_same_cache_does_not_wait_for_its_own_place(
    make: Make, kind: str, total: int | None
) -> None:
    """With a place for each, pages that read their parts would take all places and wait for one."""
    limits = {"max_loads": 1, "max_loads_total": total, "load_limit": 2, "lease": 1}
    face, part = make(**limits), Loader(kind, "part")
    far, parts = make("far", **limits), Loader(kind, {"m": "many"})

    async def whole() -> Any:
        there = await far.cache.get("k", lambda: face.cache.get("part", part.load))
        return [there, await face.cache.get_many(["m"], parts.load)]

    def whole_in_a_thread() -> Any:
        there = far.cache.get("k", lambda: face.cache.get("part", part.load))
        return [there, face.cache.get_many(["m"], parts.load)]

    load = whole if kind == "async" else whole_in_a_thread
    assert await face.get("whole", load) == ["part", {"m": "many"}]


@every_face
@pytest.mark.parametrize("total", [None, 1])
async def test_who_waits_for_a_place_holds_up_no_load_that_has_one(
    make: Make, kind: str, total: int | None
) -> None:
    """The other's loads share its cache, but not its places, unless all processes have them together."""
    face, other = make(max_loads=1, max_loads_total=total), make(max_loads=1)
    near, far, queued = Loader(kind, "near"), Loader(kind, "far"), Loader(kind, "late")
    began, go = threading.Event(), threading.Event()

    async def whole() -> Any:
        began.set()
        await until(go.is_set)
        return [await face.get("near", near.load), await face.get_many(["far"], far.load)]

    def whole_in_a_thread() -> Any:
        began.set()
        go.wait()
        return [face.cache.get("near", near.load), face.cache.get_many(["far"], far.load)]

    far.value = {"far": "far"}
    reading = task(face.get("whole", whole if kind == "async" else whole_in_a_thread))
    await until(began.is_set)
    waiting = [task(face.get("near", queued.load)), task(face.get_many(["far"], queued.load))]
    taken = Loader(kind, held=True)
    elsewhere = task(other.get("taken", taken.load))
    await taken.wait_began()
    waiting.append(task(other.get("far", queued.load)))
    await until(lambda: len(crowd(face)) == 2 and len(crowd(other)) == 1)
    assert not any([await face.command("EXISTS", face.key(key).lease) for key in ("near", "far")])
    go.set()
    assert await reading == ["near", {"far": "far"}]
    taken.go.set()
    assert await asyncio.gather(elsewhere, *waiting) == ["v", "near", {"far": "far"}, "far"]
    assert (near.calls, far.calls, queued.calls) == (1, 1, 0)


def crowd(face: CacheFace) -> Any:
    """Who waits for a place."""
    gate = face.cache._context.limiter
    gate = getattr(gate, "_local", gate)
    if face.kind == "threads":
        return range(gate._waiting)
    return gate._loops[asyncio.get_running_loop()].queue


@only_async
async def test_what_a_load_leaves_to_the_background_has_a_place_of_its_own(
    make: Make, kind: str
) -> None:
    face, part, go = make(max_loads=1, stale=600), Loader(kind, "new"), asyncio.Event()
    await put(face, "part", "old", age=5)

    async def whole() -> Any:
        there = await face.get("part", part.load)
        await go.wait()
        return there

    caller = task(face.get("whole", whole))
    places = face.cache._context.limiter._loops
    await until(lambda: any(one.queue for one in places.values()))
    assert part.calls == 0
    go.set()
    assert await caller == "old"
    await until(lambda: part.calls == 1)


@every_face
async def test_who_waits_for_admission_is_bounded(make: Make, kind: str) -> None:
    face, loader = make(max_loads=1, max_queue=1), Loader(kind, held=True)
    callers = [task(face.get(f"k{n}", loader.load)) for n in range(3)]
    done, _ = await asyncio.wait(callers, return_when=asyncio.FIRST_COMPLETED)
    with pytest.raises(Overloaded, match="max_loads"):
        await done.pop()
    loader.go.set()
    assert sorted(map(str, await asyncio.gather(*callers, return_exceptions=True)))[1:] == [
        "v",
        "v",
    ]


@only_threads
async def test_stale_values_are_refreshed_by_a_few_threads_at_a_time(
    make: Make, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each has a thread of its own: a slow source and many stale keys would fill the machine."""
    monkeypatch.setattr(singleflight, "MAX_BACKGROUND_THREADS", 3)
    face, loader = make(stale=600), Loader(kind, "new", held=True)
    for n in range(10):
        await put(face, f"k{n}", "old", age=5)
        assert await face.get(f"k{n}", loader.load) == "old"
    assert len(face.cache._flights._by_name) == 3
    loader.go.set()
    for n in range(10):
        while await face.get(f"k{n}", loader.load) == "old":
            pass
    assert loader.calls == 10


async def test_a_gate_gives_places_in_order_and_loses_none_to_a_cancel() -> None:
    gate = AsyncLimiter(1, 10, 60)
    await gate.acquire()
    order: list[int] = []

    async def load(number: int) -> None:
        await gate.acquire()
        order.append(number)
        gate.release()

    tasks = [task(load(n)) for n in range(4)]
    await asyncio.sleep(0)
    tasks[0].cancel()
    gate.release()  # its place is given to the next in the same tick
    tasks[1].cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert order == [2, 3]
    await gate.acquire()
    gate.release()


async def test_who_gives_up_its_turn_as_a_place_is_free_is_told_why() -> None:
    gate = AsyncLimiter(1, 10, 60)
    await gate.acquire()
    turns = [task(gate.acquire()) for _ in range(2)]
    await asyncio.sleep(0)
    places = gate._loops[asyncio.get_running_loop()]
    turns[0].cancel()
    places.queue[1].cancel()  # as its time does when it is over
    gate.release()
    with pytest.raises(asyncio.CancelledError):
        await turns[0]
    with pytest.raises(Overloaded):
        await turns[1]
    assert places.used == 0


def test_a_gate_of_threads_is_bounded_in_time() -> None:
    gate = SyncLimiter(1, 10, 0.001)
    gate.acquire()
    with pytest.raises(Overloaded):
        gate.acquire()
    gate.release()
    gate.acquire()
    gate.release()
