"""Copies of a hot entry over several slots: read by chance, never older than they may be, gone when it cools."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from fencepost import Client
from fencepost._core import commands
from fencepost._core.port import Port, run_sync
from fencepost._core.script import Call
from fencepost.cache import HotOptions
from fencepost.cache.hot.copies import write_copies
from fencepost.errors import Refused
from fencepost.observe import HotRead
from fencepost.testing import Cell, Scenario, ScratchServer, explore
from support.require import require
from support.servers.cluster import ClusterProcess
from support.servers.valkey import find_binary
from support.until import until_sync
from support.worlds.hot import COUNT, merge

COPIES = 4
LONG = HotOptions(near=None, copies=COPIES, copies_ttl=3600.0)


def later(cache: Any, seconds: float) -> None:
    """From now on its clock is ahead: what has to wait has waited."""
    now = cache._local.router._now
    cache._local.router._now = lambda: now() + seconds


def there(client: Client, names: tuple[str, ...]) -> int:
    """How many of these keys there are; on a cluster each has a node of its own."""
    return sum(client.command("EXISTS", name) for name in names)


async def nothing(io: Port, key: str) -> None:
    """Lays no copies."""


def hot(client: Client, cache: Any, *, waited: bool = True) -> Any:
    """A key is hot here, and its copies are laid and may be read."""
    for _ in range(100):
        cache.get("hot", lambda: 1)
    merge(client)
    names: tuple[str, ...] = cache._local.router.copy_keys("hot")
    until_sync(lambda: there(client, names) == len(names))
    if waited:
        cache._local.router.write_copies = nothing  # these stay as they are
        later(cache, 3601)
        for _ in range(100):
            cache.get("hot", lambda: 1)
        merge(client)
    return names


def asked(client: Client) -> Counter[str]:
    """From now on: how often each key is read."""
    counts: Counter[str] = Counter()
    server: Any = client._server
    run = server.run_shared

    def counting(call: Any) -> Any:
        counts[call.args[1]] += 1
        return run(call)

    server.run_shared = counting
    return counts


def test_a_hot_key_is_read_from_all_copies_until_it_cools(
    open_client: Callable[..., Client],
) -> None:
    events: list[Any] = []
    client = open_client(observe=events.append)
    cache = client.cache("p", hot=LONG)
    client.hotkeys.start(COUNT)
    names = hot(client, cache)
    assert client.hotkeys.reactions() == {"cache:p:hot": "copied"}
    cache.get("cold", lambda: 1)
    counts = asked(client)
    for _ in range(200):
        assert cache.get("hot", lambda: 2) == 1
        assert cache.get("cold", lambda: 2) == 1
    assert {name: n for name, n in counts.items() if n < 200}.keys() == set(names)
    assert counts[cache._context.entry("cold")] == 200
    assert cache._context.entry("hot") not in counts
    client.hotkeys.stop()
    cache.get("hot", lambda: 2)
    assert counts[cache._context.entry("hot")] == 1
    told = [event for event in events if isinstance(event, HotRead)]
    assert told == [HotRead("p", "hot", "copied"), HotRead("p", "hot", "")]


def test_copies_lie_in_slots_of_their_own(open_client: Callable[..., Client]) -> None:
    client = open_client()
    cache: Any = client.cache("p", hot=LONG)
    names = (*cache._local.router.copy_keys("k"), cache._context.entry("k"))
    assert len({client.command("CLUSTER", "KEYSLOT", name) for name in names}) == len(names)


def test_on_a_cluster_a_hot_key_is_read_from_several_nodes(
    cluster: ClusterProcess, namespace: str
) -> None:
    def gets() -> list[int]:
        """Of each node."""
        told = [cluster.raw(node, "INFO", "commandstats") for node in range(cluster.size)]
        found = [re.search(rb"cmdstat_get:calls=(\d+)", text) for text in told]
        return [int(one[1]) if one else 0 for one in found]

    with Client.from_url(cluster.url, namespace=namespace) as client:
        cache = client.cache("p", hot=HotOptions(near=None, copies=16, copies_ttl=3600.0))
        client.hotkeys.start(COUNT)
        hot(client, cache)
        before = gets()
        for _ in range(300):
            assert cache.get("hot", lambda: 2) == 1
        asked = [now - then for now, then in zip(gets(), before, strict=True)]
        assert sum(n > 0 for n in asked) > 1, (
            asked
        )  # 16 slots on one of three nodes: 1 in 14 million
        # The control: what is not hot is asked of one.
        cache.get("cold", lambda: 1)
        before = gets()
        for _ in range(50):
            cache.get("cold", lambda: 2)
        assert sum(now > then for now, then in zip(gets(), before, strict=True)) == 1


def test_where_there_is_no_copy_the_entry_is_read(open_client: Callable[..., Client]) -> None:
    client = open_client()
    cache = client.cache("p", hot=LONG)
    client.hotkeys.start(COUNT)
    for name in hot(client, cache):
        client.command("DEL", name)
    loads: list[int] = []
    assert cache.get("hot", lambda: loads.append(1)) == 1
    assert not loads


def test_who_changes_a_key_reads_no_copy_from_before(open_client: Callable[..., Client]) -> None:
    client = open_client()
    cache = client.cache("p", hot=LONG)
    client.hotkeys.start(COUNT)
    hot(client, cache)
    cache.set("hot", 2)
    assert cache.get("hot", lambda: 3) == 2
    merge(client)
    assert cache.get("hot", lambda: 3) == 2


def test_without_that_it_would_read_what_it_has_just_replaced(
    open_client: Callable[..., Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    client = open_client()
    cache = client.cache("p", hot=LONG)
    client.hotkeys.start(COUNT)
    hot(client, cache)
    monkeypatch.setattr(cache._local.router, "changed", lambda key: None)
    cache.set("hot", 2)
    assert cache.get("hot", lambda: 3) == 1


def test_a_key_that_has_just_become_hot_may_have_been_changed_here(
    open_client: Callable[..., Client],
) -> None:
    """Others have laid copies long ago; this process changes the key, and then asks for it often."""
    other, mine = open_client(), open_client()
    theirs, cache = other.cache("p", hot=LONG), mine.cache("p", hot=LONG)
    other.hotkeys.start(COUNT)
    hot(other, theirs)
    cache.set("hot", 2)
    mine.hotkeys.start(COUNT)
    for _ in range(100):
        assert cache.get("hot", lambda: 3) == 2
    merge(mine)
    assert cache.get("hot", lambda: 3) == 2


def test_a_change_elsewhere_is_seen_when_the_copies_have_ended(
    open_client: Callable[..., Client],
) -> None:
    client = open_client()
    cache = client.cache("p", hot=HotOptions(near=None, copies=COPIES, copies_ttl=2.0))
    client.hotkeys.start(COUNT)
    hot(client, cache)
    open_client().cache("p").set("hot", 2)
    until_sync(lambda: cache.get("hot", lambda: 3) == 2)


def test_a_copy_of_an_entry_that_has_ended_is_not_taken(
    open_client: Callable[..., Client],
) -> None:
    """Somebody may have loaded what came after it; to judge the copy would cost a script a read."""
    client = open_client()
    cache: Any = client.cache("p", ttl=60.0, stale=60.0, hot=LONG)
    client.hotkeys.start(COUNT)
    hot(client, cache)
    assert cache.get("hot", lambda: 3) == 1
    client.cache("p").set("hot", 2)
    assert cache.get("hot", lambda: 3) == 1  # a copy
    now = client._server.server_ms
    client._server.server_ms = lambda: now() + 61_000.0  # type: ignore[method-assign]
    entry, counts = cache._context.entry("hot"), asked(client)
    cache.get("hot", lambda: 3)
    assert counts[entry] == 1


def test_who_asks_the_server_is_given_no_copy(open_client: Callable[..., Client]) -> None:
    client = open_client()
    cache = client.cache("p", hot=LONG)
    client.hotkeys.start(COUNT)
    hot(client, cache)
    open_client().cache("p").set("hot", 2)
    assert cache.get("hot", lambda: 3) == 1
    assert cache.get("hot", lambda: 3, consistency="server") == 2
    assert cache.get_many(["hot"], lambda keys: {}) == {"hot": 2}


def test_a_copy_that_is_written_late_is_over(open_client: Callable[..., Client]) -> None:
    """Its writer was paused between the look at the clock and the write."""
    client = open_client()
    cache: Any = client.cache("p", hot=LONG)
    cache.set("k", 1)
    names, entry = cache._local.router.copy_keys("k"), cache._context.entry("k")
    paused_ms = int(client.port.server_ms()) - 10_000
    assert run_sync(write_copies(client.port, entry, names, paused_ms, 9_000))
    assert there(client, names) == 0
    assert run_sync(write_copies(client.port, entry, names, paused_ms, 3_600_000))
    assert there(client, names) == COPIES


@pytest.mark.parametrize(
    "options",
    [{"copies": 4}, {"near": None, "copies": 65}, {"near": None, "copies": True},
     {"near": None, "copies": 2, "copies_ttl": 0}],
)  # fmt: skip
def test_options_that_cannot_work_are_refused(options: dict[str, Any]) -> None:
    with pytest.raises(Refused):
        HotOptions(**options)


# -- every order of who lays copies, who changes the entry, and who reads

ENTRY, NAMES, TTL = "{k}:v", ("{k#0}:v", "{k#1}:v"), 10


@pytest.fixture(scope="module")
def scratch() -> Iterator[ScratchServer]:
    require("valkey", find_binary("valkey") is not None)
    with ScratchServer(None) as server:
        yield server


def write(copy: str, raw: bytes, end_ms: int) -> Call[Any]:
    """The explorer's server has no ends: a copy carries its own."""
    return commands.raw("SET", copy, f"{raw.decode()}@{end_ms}")


async def late(io: Port, clock: Cell[int]) -> None:
    """The naive way: a copy lives so long from when it is written."""
    raw = await io.run(commands.get(ENTRY))
    now = await io.call(clock.get)
    await io.all([write(copy, raw or b"", now + TTL) for copy in NAMES])


def scenario(*, naive: bool = False) -> Scenario:
    clock, replaced = Cell(100), Cell(0)

    async def lays(io: Port) -> None:
        if naive:
            await late(io, clock)
        else:
            await write_copies(io, ENTRY, NAMES, await io.call(clock.get), TTL, write)

    async def changes(io: Port) -> None:
        await io.run(commands.raw("SET", ENTRY, "new"))

    async def passes(io: Port) -> None:
        for _ in range(3):
            await io.call(tick)

    def tick() -> None:
        clock.state += 6

    def was_set(name: str, call: Any, answer: Any) -> None:
        if name == "w":
            replaced.state = clock.state

    async def reads(io: Port) -> str | None:
        """What is wrong with what it was given."""
        began = await io.call(clock.get)
        raw = await io.run(commands.get_text(NAMES[0]))
        value, _, end = (raw or "").partition("@")
        old = value == "old" and 0 < await io.call(replaced.get) <= began - TTL
        if raw and int(end) > began and old:
            return f"read at {began} what was replaced {TTL} before, or more"
        return None

    return Scenario(
        actors={"a": lays, "w": changes, "t": passes, "r": reads},
        cells=[clock, replaced],
        setup=[("SET", ENTRY, "old")],
        observe={"set": was_set},
        final=lambda view: view.results["r"],
    )


def test_no_copy_is_given_after_its_time_in_any_order(scratch: ScratchServer) -> None:
    report = explore(scenario(), server=scratch)
    report.check()
    assert not report.bounded_by, report


def test_copies_that_live_from_when_they_are_written_are_given_too_late(
    scratch: ScratchServer,
) -> None:
    assert explore(scenario(naive=True), server=scratch).finding is not None
