"""Copies of a hot entry: distribution over slots, and bounded staleness."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from fencepost import Client
from fencepost._core import commands
from fencepost._core.port import Port, run_sync
from fencepost._core.script import Call
from fencepost.cache import HotOptions
from fencepost.cache.hot.router import write_copies
from fencepost.errors import Refused
from fencepost.observe import HotRead
from fencepost.testing import Cell, Scenario, ScratchServer, explore
from support.servers.cluster import ClusterProcess
from support.until import until_sync
from support.worlds.hot import COUNT, merge

COPIES = 4
LONG = HotOptions(near=None, copies=COPIES, copies_ttl=3600.0)


def advance(cache: Any, seconds: float) -> None:
    """Advance the router's clock."""
    now = cache._local.router._now
    cache._local.router._now = lambda: now() + seconds


def count_existing(client: Client, names: tuple[str, ...]) -> int:
    """Count existing keys one at a time, since they have different slots."""
    return sum(client.command("EXISTS", name) for name in names)


async def nothing(io: Port, key: str) -> None:
    """Replace ``write_copies`` with a no-op."""


def hot(client: Client, cache: Any, *, waited: bool = True) -> Any:
    """Make a key hot and write its copies."""
    for _ in range(100):
        cache.get("hot", lambda: 1)
    merge(client)
    names: tuple[str, ...] = cache._local.router.copy_keys("hot")
    until_sync(lambda: count_existing(client, names) == len(names))
    if waited:
        cache._local.router.write_copies = nothing  # Freezes the copies.
        advance(cache, 3601)
        for _ in range(100):
            cache.get("hot", lambda: 1)
        merge(client)
    return names


def count_reads(client: Client) -> Counter[str]:
    """Start counting the reads of each Redis key."""
    counts: Counter[str] = Counter()
    server: Any = client._transport()
    run = server.run_shared

    def counting(call: Any) -> Any:
        counts[call.args[1]] += 1
        return run(call)

    server.run_shared = counting
    return counts


def test_hot_key_is_read_from_all_copies_until_it_cools(
    open_client: Callable[..., Client],
) -> None:
    events: list[Any] = []
    client = open_client(observe=events.append)
    cache = client.cache("p", hot=LONG)
    client.hotkeys.start(COUNT)
    names = hot(client, cache)
    assert client.hotkeys.reactions() == {"cache:p:hot": "copied"}
    cache.get("cold", lambda: 1)
    counts = count_reads(client)
    for _ in range(200):
        assert cache.get("hot", lambda: 2) == 1
        assert cache.get("cold", lambda: 2) == 1
    assert {name: n for name, n in counts.items() if n < 200}.keys() == set(names)
    assert counts[cache._context.entry("cold")] == 200
    assert cache._context.entry("hot") not in counts
    client.hotkeys.stop()
    cache.get("hot", lambda: 2)
    assert counts[cache._context.entry("hot")] == 1
    reports = [event for event in events if isinstance(event, HotRead)]
    assert reports == [HotRead("p", "hot", "copied"), HotRead("p", "hot", "")]


def test_copies_have_different_slots(server_url: str) -> None:
    with Client.from_url(server_url) as client:  # Slots can collide under a random namespace.
        cache: Any = client.cache("p", hot=LONG)
        names = (*cache._local.router.copy_keys("k"), cache._context.entry("k"))
        assert len({client.command("CLUSTER", "KEYSLOT", name) for name in names}) == len(names)


def test_on_a_cluster_a_hot_key_is_read_from_several_nodes(
    cluster: ClusterProcess, namespace: str
) -> None:
    def gets() -> list[int]:
        """Return the number of GET commands on each node."""
        reports = [cluster.raw(node, "INFO", "commandstats") for node in range(cluster.size)]
        found = [re.search(rb"cmdstat_get:calls=(\d+)", text) for text in reports]
        return [int(match[1]) if match else 0 for match in found]

    with Client.from_url(cluster.url, namespace=namespace) as client:
        cache = client.cache("p", hot=HotOptions(near=None, copies=16, copies_ttl=3600.0))
        client.hotkeys.start(COUNT)
        hot(client, cache)
        before = gets()
        for _ in range(300):
            assert cache.get("hot", lambda: 2) == 1
        reads = [now - then for now, then in zip(gets(), before, strict=True)]
        # The chance that all 16 slots are on one node is 1 in 14 million.
        assert sum(n > 0 for n in reads) > 1, reads
        # Control: a cold key is read from one node.
        cache.get("cold", lambda: 1)
        before = gets()
        for _ in range(50):
            cache.get("cold", lambda: 2)
        assert sum(now > then for now, then in zip(gets(), before, strict=True)) == 1


def test_missing_copy_falls_back_to_the_entry(open_client: Callable[..., Client]) -> None:
    client = open_client()
    cache = client.cache("p", hot=LONG)
    client.hotkeys.start(COUNT)
    for name in hot(client, cache):
        client.command("DEL", name)
    loads: list[int] = []
    assert cache.get("hot", lambda: loads.append(1)) == 1
    assert not loads


def test_writer_does_not_read_older_copies(open_client: Callable[..., Client]) -> None:
    client = open_client()
    cache = client.cache("p", hot=LONG)
    client.hotkeys.start(COUNT)
    hot(client, cache)
    cache.set("hot", 2)
    assert cache.get("hot", lambda: 3) == 2
    merge(client)
    assert cache.get("hot", lambda: 3) == 2


def test_control_writer_without_the_suspension_reads_an_older_copy(
    open_client: Callable[..., Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    client = open_client()
    cache = client.cache("p", hot=LONG)
    client.hotkeys.start(COUNT)
    hot(client, cache)
    monkeypatch.setattr(cache._local.router, "changed", lambda key: None)
    cache.set("hot", 2)
    assert cache.get("hot", lambda: 3) == 1


def test_newly_hot_key_does_not_read_older_copies(
    open_client: Callable[..., Client],
) -> None:
    """This process changes the key just before it becomes hot, while other processes' copies exist."""
    other, client = open_client(), open_client()
    other_cache, cache = other.cache("p", hot=LONG), client.cache("p", hot=LONG)
    other.hotkeys.start(COUNT)
    hot(other, other_cache)
    cache.set("hot", 2)
    client.hotkeys.start(COUNT)
    for _ in range(100):
        assert cache.get("hot", lambda: 3) == 2
    merge(client)
    assert cache.get("hot", lambda: 3) == 2


def test_remote_change_is_visible_after_the_copies_expire(
    open_client: Callable[..., Client],
) -> None:
    client = open_client()
    cache = client.cache("p", hot=HotOptions(near=None, copies=COPIES, copies_ttl=2.0))
    client.hotkeys.start(COUNT)
    hot(client, cache)
    open_client().cache("p").set("hot", 2)
    until_sync(lambda: cache.get("hot", lambda: 3) == 2)


def test_copy_of_an_expired_entry_is_not_used(
    open_client: Callable[..., Client],
) -> None:
    """The entry may have been reloaded. Trusting the copy would cost a claim on each read."""
    client = open_client()
    cache: Any = client.cache("p", ttl=60.0, stale=60.0, hot=LONG)
    client.hotkeys.start(COUNT)
    hot(client, cache)
    assert cache.get("hot", lambda: 3) == 1
    client.cache("p").set("hot", 2)
    assert cache.get("hot", lambda: 3) == 1
    now = client._transport().server_ms
    client.port.server_ms = client._transport().server_ms = lambda: now() + 61_000.0
    entry, counts = cache._context.entry("hot"), count_reads(client)
    cache.get("hot", lambda: 3)
    assert counts[entry] == 1


def test_server_consistency_and_loaders_bypass_copies(open_client: Callable[..., Client]) -> None:
    client = open_client()
    cache = client.cache("p", hot=LONG)
    client.hotkeys.start(COUNT)
    hot(client, cache)
    open_client().cache("p").set("hot", 2)
    assert cache.get("hot", lambda: 3) == 1
    assert cache.get("hot", lambda: 3, consistency="server") == 2
    assert cache.get("page", lambda: cache.get("hot", lambda: 3)) == 2
    assert cache.get_many(["hot"], lambda keys: {}) == {"hot": 2}


def test_delayed_copy_is_already_expired(open_client: Callable[..., Client]) -> None:
    """The writer paused between reading the clock and writing."""
    client = open_client()
    cache: Any = client.cache("p", hot=LONG)
    cache.set("k", 1)
    names, entry = cache._local.router.copy_keys("k"), cache._context.entry("k")
    paused_ms = int(client._transport().server_ms()) - 10_000
    assert run_sync(write_copies(client.port, entry, names, paused_ms, 9_000))
    assert count_existing(client, names) == 0
    assert run_sync(write_copies(client.port, entry, names, paused_ms, 3_600_000))
    assert count_existing(client, names) == COPIES


@pytest.mark.parametrize(
    "options",
    [{"copies": 4, "replica_lag": 1}, {"copies": 65}, {"near": None, "copies": True},
     {"near": None, "copies": 2, "copies_ttl": 0}],
)  # fmt: skip
def test_invalid_copy_options_are_rejected(options: dict[str, Any]) -> None:
    with pytest.raises(Refused):
        HotOptions(**options)


# -- every interleaving of a copier, a writer and a reader

ENTRY, NAMES, TTL = "{k}:v", ("{k#0}:v", "{k#1}:v"), 10


def write(copy: str, raw: bytes, end_ms: int) -> Call[Any]:
    """Store the expiry inside the copy, since the explorer's server has no clock."""
    return commands.raw("SET", copy, f"{raw.decode()}@{end_ms}")


async def late(io: Port, clock: Cell[int]) -> None:
    """Write copies whose TTL starts at the write. This is the negative control."""
    raw = await io.run(commands.get(ENTRY))
    now = await io.call(clock.get)
    await io.all([write(copy, raw or b"", now + TTL) for copy in NAMES])


def scenario(*, naive: bool = False) -> Scenario:
    clock, replaced = Cell(100), Cell(0)

    async def copier(io: Port) -> None:
        if naive:
            await late(io, clock)
        else:
            await write_copies(io, ENTRY, NAMES, await io.call(clock.get), TTL, write)

    async def changes(io: Port) -> None:
        await io.run(commands.raw("SET", ENTRY, "new"))

    async def advances_time(io: Port) -> None:
        for _ in range(3):
            await io.call(tick)

    def tick() -> None:
        clock.state += 6

    def was_set(name: str, call: Any, answer: Any) -> None:
        if name == "w":
            replaced.state = clock.state

    async def reads(io: Port) -> str | None:
        """Read a copy and describe any violation."""
        began = await io.call(clock.get)
        raw = await io.run(commands.get_text(NAMES[0]))
        value, _, end = (raw or "").partition("@")
        old = value == "old" and 0 < await io.call(replaced.get) <= began - TTL
        if raw and int(end) > began and old:
            return f"read at {began} a value that was replaced at least {TTL} ms earlier"
        return None

    return Scenario(
        actors={"a": copier, "w": changes, "t": advances_time, "r": reads},
        cells=[clock, replaced],
        setup=[("SET", ENTRY, "old")],
        observe={"set": was_set},
        final=lambda view: view.results["r"],
    )


def test_no_interleaving_serves_an_expired_copy(scratch: ScratchServer) -> None:
    report = explore(scenario(), server=scratch)
    report.check()
    assert not report.bounded_by, report


def test_control_relative_ttl_serves_an_expired_copy(
    scratch: ScratchServer,
) -> None:
    assert explore(scenario(naive=True), server=scratch).finding is not None


@pytest.mark.parametrize("tags", [["t"], []], ids=["tagged read", "plain read"])
def test_tagged_entry_is_never_served_from_a_copy(open_client, tags):
    client = open_client()
    cache = client.cache("p", hot=LONG)
    cache.set("hot", 1, tags=["t"])
    client.hotkeys.start(COUNT)
    hot(client, cache)
    assert not cache._local.headers["hot"].direct
    assert cache.get("hot", lambda: 0, tags=["t"]) == 1
    open_client().cache("p").set("hot", 2, tags=["t"])
    assert cache.get("hot", lambda: 0, tags=tags) == 2
