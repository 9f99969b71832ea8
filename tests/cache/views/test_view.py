"""Loads that use their caller's transaction, on every path that publishes or shares a value."""

import asyncio
import math
import threading

import pytest

from fencepost._core.aio import clock
from fencepost.cache import Loaded, NearOptions, SourceView
from fencepost.cache.views import view
from fencepost.errors import Overloaded, Refused, Unavailable
from support.adapters.cache import Loader, both_apis, joined, only_async, only_threads, put
from support.until import until


class Transaction(SourceView):
    def __init__(self, *, begun=True, written=False):
        self.began, self.written = clock() if begun else None, written

    def age(self):
        return None if self.began is None else clock() - self.began

    def has_written(self):
        return self.written


CHANGES = {
    "invalidate": lambda api: api.invalidate("k"),
    "soft": lambda api: api.invalidate("k", hard=False),
    "tag": lambda api: api.invalidate_tags("g"),
    "clear": lambda api: api.clear(),
    "prefix": lambda api: api.clear("k"),
    # These entries lack the tag, so the read misses them.
    "set": lambda api: api.set("k", "new"),
    "set_many": lambda api: api.set_many({"k": "new"}),
    "write_through": lambda api: api.write_through("k", "new", lambda value: None),
    "write_around": lambda api: api.write_around("k", lambda: None),
}


@both_apis
@pytest.mark.parametrize("change", CHANGES)
async def test_snapshot_from_before_a_change_is_not_published(make, change):
    api, old = make(), Transaction()
    await CHANGES[change](make())
    entry = await api.entry("k", lambda: "old", tags=["g"], session=old)
    assert (entry.value, entry.published, entry.reason) == ("old", False, "old_snapshot")
    assert await api.peek("k", tags=["g"]) is None
    assert "old_snapshot" in (await api.explain("k")).advice[0]
    # Control: the lease alone accepts the same load.
    assert (await api.entry("k", lambda: "old", tags=["g"])).published


@both_apis
@pytest.mark.parametrize("change", CHANGES)
async def test_snapshot_from_after_a_change_is_published(make, change):
    api = make(remember=3600, intent=3600)
    await CHANGES[change](api)
    async with asyncio.timeout(30):  # A slow reply can leave the order of the two in doubt.
        while not (
            await api.entry("k", lambda: "new", tags=["g"], session=Transaction())
        ).published:
            pass
    assert (await api.peek("k", tags=["g"])).value == "new"


@only_threads
async def test_snapshot_from_before_a_write_behind_save_is_not_published(make):
    api = make(shards=1, on_down="raise")
    writer = api.cache.behind(lambda batch: None, gate=None)
    writer.set("k", "new")
    old = Transaction()
    assert await api.get("k", lambda: "old", session=Transaction(written=True)) == "new"
    writer.drain()
    await api.command("DEL", api.key("k").entry)
    assert (await api.entry("k", lambda: "old", session=old)).reason == "old_snapshot"


@both_apis
async def test_bulk_load_publishes_only_unchanged_keys(make, kind):
    api, old, loader = make(), Transaction(), Loader(kind, {"a": 1, "b": 2})
    await api.invalidate("a")
    await api.invalidate_tags("unrelated")
    assert await api.get_many(["a", "b"], loader.load, tags=["g"], session=old) == loader.value
    assert (await api.peek("a"), (await api.peek("b")).value, loader.calls) == (None, 2, 1)
    assert not await api.command("EXISTS", api.key("a").lease)


@both_apis
async def test_tags_that_the_loader_returns_are_checked(make):
    api, old = make(), Transaction()
    await api.invalidate_tags("g")
    for _ in range(2):  # Only the first load lacks the tag epoch.
        assert not (await api.entry("k", lambda: Loaded(1, tags=["g"]), session=old)).published
    assert (await api.entry("k", lambda: Loaded(1, tags=["h"]), session=old)).published


@both_apis
async def test_snapshot_older_than_remember_warns_and_is_not_published(make, caplog):
    old = Transaction()
    old.began = -math.inf
    assert not (await make().entry("k", lambda: 1, session=old)).published
    assert "increase remember" in caplog.text


@both_apis
async def test_writer_reads_its_own_changes_past_the_near_cache(make):
    api, writer = make(near=NearOptions(ttl=600)), Transaction(written=True)
    await api.set("k", "committed")
    async with asyncio.timeout(30):
        while api.cache._local.near.get("k") is None:
            await api.peek("k")
    assert await api.get("k", lambda: "own", session=writer) == "own"
    assert await api.get_many(["k"], lambda keys: {"k": "own"}, session=writer) == {"k": "own"}
    assert (await api.entry("k", lambda: "own", session=writer)).reason == "uncommitted"
    assert await api.get("k", lambda: "own", session=Transaction()) == "committed"


@both_apis
async def test_refresh_that_cannot_publish_removes_the_entry(make):
    api = make()
    await api.set("k", "old")
    assert (await api.refresh("k", lambda: "own", session=Transaction(written=True))).value == "own"
    assert await api.peek("k") is None


def break_claims(monkeypatch):
    async def unreachable(*args):
        raise Unavailable("down")

    monkeypatch.setattr("fencepost.cache.protocol.refresh.refresh_keys", unreachable)


@both_apis
@pytest.mark.parametrize("outage", [False, True])
async def test_nobody_waits_for_a_private_load(make, kind, outage, monkeypatch):
    api, old, slow = make(), Transaction(), Loader(kind, "old", held=True)
    await api.invalidate("k")
    if outage:
        break_claims(monkeypatch)
    first = asyncio.create_task(api.get("k", slow.load, session=old))
    await slow.wait_began()
    assert await api.get("k", lambda: "new") == "new"
    slow.go.set()
    assert await first == "old"
    assert await api.get("k", lambda: "new") == "new"


@both_apis
@pytest.mark.parametrize(
    ("value", "writes", "expected"),
    [("first", False, "first"), ("first", True, "second"), (KeyError(), False, "second")],
    ids=["read", "write", "failure"],
)
async def test_waiter_shares_only_a_successful_read(make, kind, value, writes, expected):
    api, session, slow = make(), Transaction(), Loader(kind, value, held=True)
    first = asyncio.create_task(api.get("k", slow.load, session=session))
    await slow.wait_began()
    second = asyncio.create_task(api.get("k", lambda: "second", session=Transaction()))
    await joined(api, "k", 1)
    session.written = writes
    slow.go.set()
    assert await asyncio.gather(first, second, return_exceptions=True) == [value, expected]
    assert (await api.peek("k")).value == expected


@both_apis
async def test_error_of_an_old_snapshot_is_not_cached(make, kind):
    api, old = make(error_ttl=600), Transaction()
    await api.invalidate("k")
    with pytest.raises(KeyError):
        await api.get("k", Loader(kind, KeyError()).load, session=old)
    assert await api.get("k", lambda: "new") == "new"


@both_apis
async def test_retry_of_a_rejected_load_does_not_publish_the_same_snapshot(make, kind):
    api, session, slow = make(), Transaction(begun=False), Loader(kind, "old", held=True)
    first = asyncio.create_task(api.get("k", slow.load, session=session))
    await slow.wait_began()
    session.began = clock()
    await make().invalidate("k")
    api.cache._flights.find("k").state.load.lose("invalidated")
    await api.command("PING")
    slow.go.set()
    assert (await first, slow.cancelled, await api.peek("k")) == ("old", 0, None)


@both_apis
async def test_stale_entry_is_refreshed_before_the_session_ends(make):
    api, old = make(stale=600), Transaction()
    await api.invalidate("changed")
    for key in ("k", "bulk", "changed"):
        await put(api, key, "stale", age=5)
    assert await api.get("k", lambda: "new", session=old) == "new"
    assert await api.get_many(["bulk"], lambda _: {"bulk": 1}, session=old) == {"bulk": 1}
    await api.get("changed", lambda: "old", session=old)
    assert [(await api.peek(key)).value for key in ("k", "changed")] == ["new", "stale"]


@both_apis
@pytest.mark.parametrize("outage", [False, True])
async def test_caller_with_a_connection_does_not_queue_behind_a_load_without_one(
    make, kind, outage, monkeypatch
):
    api, slow = make(max_loads=1), Loader(kind, "first", held=True)
    # A load that would queue raises instead.
    monkeypatch.setattr("fencepost.cache.engine.limiter._MAX_QUEUE", 0)
    if outage:
        break_claims(monkeypatch)
    first = asyncio.create_task(api.get("a", slow.load, session=(own := Transaction(begun=False))))
    await slow.wait_began()
    assert await api.get("b", lambda: 1, session=Transaction()) == 1
    with pytest.raises(Overloaded):  # This caller keeps no connection from the first load.
        await api.get("c", lambda: 1, session=Transaction(begun=False))
    own.began = clock()
    with pytest.raises(Overloaded):  # The first load has its connection now.
        await api.get("d", lambda: 1, session=Transaction())
    slow.go.set()
    assert (await first, api.cache._context.borrowers) == ("first", {})


@both_apis
@pytest.mark.parametrize("bulk", [False, True])
async def test_caller_with_a_connection_stops_waiting_for_a_load_without_one(
    make, kind, bulk, monkeypatch
):
    monkeypatch.setattr("fencepost.cache.protocol.lease._CONNECTION_WAIT", 0)
    api, slow = make(), Loader(kind, {"k": "first"}, held=True)
    first = asyncio.create_task(api.get_many(["k"], slow.load, session=Transaction(begun=False)))
    await slow.wait_began()
    if bulk:
        assert await api.get_many(["k"], lambda _: {"k": 1}, session=Transaction()) == {"k": 1}
    else:
        assert await api.get("k", lambda: 1, session=Transaction()) == 1
    slow.go.set()
    assert (await first)["k"] == (await api.peek("k")).value == "first"


@only_async
async def test_load_ends_with_its_caller_and_a_waiter_takes_over(make, kind):
    api, slow = make(lease=30), Loader(kind, "first", held=True)
    first = asyncio.create_task(api.get("k", slow.load, session=Transaction()))
    await slow.wait_began()
    second = asyncio.create_task(api.get("k", lambda: "second", session=Transaction()))
    await joined(api, "k", 1)
    first.cancel()
    await asyncio.wait([first])
    assert (slow.running, slow.cancelled) == (0, 1)
    assert await second == (await api.peek("k")).value == "second"


@only_async
async def test_cancelled_caller_waits_for_the_thread_that_uses_its_session(make):
    api, slow = make(), Loader("threads", held=True)
    first = asyncio.create_task(api.get("k", slow.load, session=Transaction()))
    await slow.wait_began()
    first.cancel()
    await api.command("PING")
    assert not first.done()
    slow.go.set()
    await asyncio.wait([first])
    assert (first.cancelled(), slow.running) == (True, 0)


@only_threads
async def test_provider_supplies_the_view_of_the_loading_thread(make, monkeypatch):
    api, views = make(stale=600), {threading.get_ident(): Transaction(written=True)}
    monkeypatch.setattr(view, "_providers", [])
    view.add_view_provider(lambda: views.get(threading.get_ident()))
    assert api.cache.entry("k", lambda: "own").reason == "uncommitted"
    await put(api, "k", "stale", age=5)
    assert api.cache.get("k", lambda: "background") == "stale"
    await until(lambda: api.cache.peek("k").value == "background")


@both_apis
async def test_object_that_is_no_session_is_rejected(make):
    with pytest.raises(Refused, match="session must be"):
        await make().get("k", lambda: 1, session="db")
