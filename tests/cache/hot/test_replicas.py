"""Reads of hot entries from replicas: bounded lag, and fallback to the primary."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

import pytest

from fencepost._core.aio import clock
from fencepost._core.port import run_sync
from fencepost.cache import HotOptions
from fencepost.errors import Refused
from fencepost.observe import HotRead
from support.adapters.cache import CacheAdapter
from support.require import require
from support.servers.cluster import ClusterProcess
from support.servers.replicas import Pair
from support.servers.sentinels import SentinelDeployment
from support.servers.valkey import find_binary
from support.worlds.hot import COUNT

LONG = 3600.0


both_apis = pytest.mark.parametrize("kind", ["async", "threads"])


@pytest.fixture(scope="module")
def shared() -> Iterator[Pair]:
    require("valkey", find_binary("valkey") is not None)
    with Pair() as pair:
        yield pair


@pytest.fixture
def pair(shared: Pair) -> Iterator[Pair]:
    """Yield a primary and its replica, and restore the replica afterwards."""
    yield shared
    if not shared.replica.running:
        shared.replica.start()
    shared.replica.resume()
    shared.follow_again()


@pytest.fixture(autouse=True)
def _long_replica_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give replicas the whole call timeout. A slow reply would send later reads to the primary."""
    monkeypatch.setattr("fencepost.wire.options._REPLICA_TIMEOUT", LONG)


class Reader(CacheAdapter):
    """A cache that reads hot keys from replicas and checks replicas only when the test requests it."""

    def __init__(self, kind: str, url: str, namespace: str, lag: float = LONG, **more: Any) -> None:
        hot = HotOptions(near=None, replica_lag=lag)
        super().__init__(kind, url, namespace, hot=hot, **more)
        reads = self.cache._local.router
        self._follow, reads.check_replicas = reads.check_replicas, nothing

    async def _drive(self, work: Any) -> None:
        await (work if self.kind == "async" else asyncio.to_thread(run_sync, work))

    async def read(self, key: str = "hot") -> Any:
        """Read the cached value. A load would return a different value."""
        return await self.get(key, loaded if self.kind == "async" else lambda: -1)

    async def merge(self) -> None:
        """Update the hot keys and check the replicas."""
        for _ in range(100):
            await self.read()
        await self._drive(self.client.hotkeys._tick())
        await self._drive(self._follow(self.client.port))

    @property
    def replica_reads(self) -> int:
        """The number of reads that replicas served."""
        return int(self.cache.stats()["replica_reads"])

    async def heat(self) -> None:
        """Make the key hot, so that it is read from a replica."""
        if self.kind == "async":
            await self.client.hotkeys.start(COUNT)
        else:
            self.client.hotkeys.start(COUNT)
        await self.set("hot", 1)
        await self.settle()

    async def settle(self) -> None:
        """Wait until this process and the replica both have the current entry."""
        before = self.replica_reads
        while self.replica_reads == before:
            await self.merge()
            await self.read()
            await self.read()


async def nothing(io: Any) -> None:
    """Replace ``check_replicas`` with a no-op."""


async def loaded() -> int:
    return -1


Open = Callable[..., Reader]


@pytest.fixture
async def opened(kind: str, namespace: str) -> AsyncIterator[Open]:
    apis: list[Reader] = []

    def create(url: str, **more: Any) -> Reader:
        apis.append(Reader(kind, url, namespace, **more))
        return apis[-1]

    yield create
    for api in apis:
        await api.close()


@both_apis
async def test_hot_key_is_read_from_a_replica_until_it_cools(pair: Pair, opened: Open) -> None:
    events: list[Any] = []
    api = opened(pair.url, observe=events.append)
    await api.heat()
    assert api.client.hotkeys.reactions() == {"cache:products:hot": "replica"}
    before = api.replica_reads
    for _ in range(50):
        assert await api.read() == 1
    assert api.replica_reads == before + 50
    stopped = api.client.hotkeys.stop
    await (stopped() if api.kind == "async" else asyncio.to_thread(stopped))
    assert await api.read() == 1
    assert api.replica_reads == before + 50
    assert api.client.hotkeys.reactions() == {}
    strategies = [event.how for event in events if isinstance(event, HotRead)]
    assert strategies == ["replica", ""]


@pytest.mark.parametrize("kind", ["async"])
async def test_concurrent_reads_share_a_replica_reply(pair: Pair, opened: Open) -> None:
    api = opened(pair.url)
    await api.heat()

    def requests() -> int:
        return int(pair.ask_replica("INFO", "commandstats")["cmdstat_mget"]["calls"])

    before = requests()
    assert await asyncio.gather(*(api.read() for _ in range(50))) == [1] * 50
    assert 1 <= requests() - before <= 2  # The first read is sent immediately.


@both_apis
async def test_disconnected_replica_is_not_used_beyond_the_lag_limit(
    pair: Pair, opened: Open
) -> None:
    api, other = opened(pair.url, lag=0.5), opened(pair.url)
    await api.heat()
    pair.fall_behind()
    await other.set("hot", 2)
    changed = clock()
    while True:
        began = clock()
        if await api.read() == 2:
            break
        assert began <= changed + 0.5


@both_apis
async def test_control_without_the_lag_check_returns_an_old_value(pair: Pair, opened: Open) -> None:
    """Both readers have an advanced clock, and only one checks the heartbeat."""
    api, control, other = (opened(pair.url) for _ in range(3))
    for reader in (api, control):
        await reader.heat()
    await api.settle()
    pair.fall_behind()
    await other.set("hot", 2)
    for reader in (api, control):
        assert await reader.read() == 1  # within the bound
        reader.cache._local.router._replicas.now = lambda: clock() + LONG + 1
    control.cache._local.router._replicas.lag = math.inf
    assert await api.read() == 2
    assert await control.read() == 1


def stop(pair: Pair) -> None:
    pair.replica.pause()


def end(pair: Pair) -> None:
    pair.replica.kill()


@pytest.mark.rotate("kind", keep=["async-end"])
@pytest.mark.parametrize("fault", [stop, end])
@both_apis
async def test_primary_serves_reads_when_the_replica_fails(
    pair: Pair, opened: Open, fault: Callable[[Pair], None]
) -> None:
    api = opened(pair.url)
    await api.heat()
    fault(pair)
    before = api.replica_reads
    assert await api.read() == 1
    await api.merge()
    assert api.cache._local.headers["hot"].addresses == ()
    assert await api.read() == 1
    assert api.replica_reads == before


@both_apis
async def test_writer_sees_its_own_change_immediately(pair: Pair, opened: Open) -> None:
    api = opened(pair.url)
    await api.heat()
    pair.fall_behind()
    await api.set("hot", 2)
    assert await api.read() == 2
    await api.merge()
    assert await api.read() == 2


@both_apis
async def test_control_writer_without_the_suspension_reads_an_old_value(
    pair: Pair, opened: Open
) -> None:
    api = opened(pair.url)
    await api.heat()
    pair.fall_behind()
    api.cache._local.router.changed = lambda key: None
    await api.set("hot", 2)
    assert await api.read() == 1


@both_apis
async def test_read_in_flight_during_a_write_does_not_restore_the_old_value(
    pair: Pair, opened: Open
) -> None:
    """The read caches the old header after the write, and the key is then routed again."""
    api = opened(pair.url)
    await api.heat()
    header = api.cache._local.headers["hot"]
    before, addresses = header.snapshot, header.addresses
    pair.fall_behind()
    await api.set("hot", 2)
    await api.merge()
    header = api.cache._local.headers["hot"]
    header.snapshot, header.addresses = before, addresses
    assert await api.read() == 2
    # Control: accept a heartbeat from before the write.
    header.snapshot, header.addresses, header.first_heartbeat = before, addresses, 0.0
    assert await api.read() == 1


@both_apis
async def test_server_consistency_reads_the_primary(pair: Pair, opened: Open) -> None:
    api, other = opened(pair.url), opened(pair.url)
    await api.heat()
    pair.fall_behind()
    await other.set("hot", 2)
    assert await api.read() == 1
    assert await api.get("hot", loaded, consistency="server") == 2


@both_apis
async def test_primary_without_replicas_serves_reads(server_url: str, opened: Open) -> None:
    api = opened(server_url)
    start: Callable[..., Awaitable[None] | None] = api.client.hotkeys.start
    if (starting := start(COUNT)) is not None:
        await starting
    await api.set("hot", 1)
    for _ in range(100):
        await api.read()
    await api.merge()
    assert await api.read() == 1
    assert api.replica_reads == 0


@both_apis
async def test_replicas_of_the_keys_own_node_are_found(replicated_url: str, opened: Open) -> None:
    api = opened(replicated_url)
    await api.heat()
    before = api.replica_reads
    for _ in range(50):
        assert await api.read() == 1
    assert api.replica_reads == before + 50


@pytest.fixture(scope="module", params=["cluster", "sentinel"])
def replicated_url(request: pytest.FixtureRequest) -> Iterator[str]:
    """The URL of several servers that have replicas."""
    require("valkey", find_binary("valkey") is not None)
    with (
        ClusterProcess(replicas=True)
        if request.param == "cluster"
        else SentinelDeployment(stable=True) as servers
    ):
        yield servers.url


@pytest.mark.parametrize(
    "options",
    [{"near": None}, {"copies": 2, "replica_lag": 3},
     {"near": None, "replica_lag": 0}, {"near": None, "replica_lag": True}],
)  # fmt: skip
def test_invalid_replica_options_are_rejected(options: dict[str, Any]) -> None:
    with pytest.raises(Refused):
        HotOptions(**options)


@both_apis
async def test_tagged_entry_is_never_read_from_a_replica(pair: Pair, opened: Open) -> None:
    api, other = opened(pair.url), opened(pair.url)
    await api.heat()
    await other.set("hot", 2, tags=["t"])
    assert await api.get("hot", lambda: 0, tags=["t"]) == 2
    header = api.cache._local.headers["hot"]
    assert header.addresses
    header._replicas.port = lambda *address: pytest.fail("the read went to a replica")
    assert await api.read() == 2
    assert await api.get("hot", lambda: 0, tags=["t"]) == 2
