"""Hot entries read from replicas: never further behind than they may be, and from the primary where none follows."""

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
from support.adapters.cache import CacheFace
from support.require import require
from support.servers.cluster import ClusterProcess
from support.servers.replicas import Pair
from support.servers.sentinels import Watched
from support.servers.valkey import find_binary
from support.worlds.hot import COUNT

LONG = 3600.0


every_face = pytest.mark.parametrize("kind", ["async", "threads"])


@pytest.fixture(scope="module")
def shared() -> Iterator[Pair]:
    require("valkey", find_binary("valkey") is not None)
    with Pair() as pair:
        yield pair


@pytest.fixture
def pair(shared: Pair) -> Iterator[Pair]:
    """Whatever happens to its replica is mended for the next test."""
    yield shared
    if not shared.replica.running:
        shared.replica.start()
    shared.replica.resume()
    shared.follow_again()


class Reader(CacheFace):
    """A cache that reads its hot keys from replicas, and finds them when the test says so."""

    def __init__(self, kind: str, url: str, namespace: str, lag: float = LONG, **more: Any) -> None:
        hot = HotOptions(near=None, replica_lag=lag)
        super().__init__(kind, url, namespace, hot=hot, **more)
        reads = self.cache._local.router
        self._follow, reads.check_replicas = reads.check_replicas, nothing

    async def _drive(self, work: Any) -> None:
        await (work if self.kind == "async" else asyncio.to_thread(run_sync, work))

    async def read(self, key: str = "hot") -> Any:
        """What the cache has; a load would be another value."""
        return await self.get(key, loaded if self.kind == "async" else lambda: -1)

    async def merge(self) -> None:
        """What is hot is told, and replicas are looked for."""
        for _ in range(100):
            await self.read()
        await self._drive(self.client.hotkeys._tick())
        await self._drive(self._follow(self.client.port))

    @property
    def answers(self) -> int:
        """Reads that replicas answered."""
        return int(self.cache.stats()["replica_reads"])

    async def heat(self) -> None:
        """The key is hot, and read from a replica."""
        if self.kind == "async":
            await self.client.hotkeys.start(COUNT)
        else:
            self.client.hotkeys.start(COUNT)
        await self.set("hot", 1)
        await self.settle()

    async def settle(self) -> None:
        """It knows the entry, and so does the replica."""
        before = self.answers
        while self.answers == before:
            await self.merge()
            await self.read()  # learns the entry
            await self.read()


async def nothing(io: Any) -> None:
    """Looks for no replica."""


async def loaded() -> int:
    return -1


Open = Callable[..., Reader]


@pytest.fixture
async def opened(kind: str, namespace: str) -> AsyncIterator[Open]:
    faces: list[Reader] = []

    def one(url: str, **more: Any) -> Reader:
        faces.append(Reader(kind, url, namespace, **more))
        return faces[-1]

    yield one
    for face in faces:
        await face.close()


@every_face
async def test_a_hot_key_is_read_from_a_replica_until_it_cools(pair: Pair, opened: Open) -> None:
    events: list[Any] = []
    face = opened(pair.url, observe=events.append)
    await face.heat()
    assert face.client.hotkeys.reactions() == {"cache:products:hot": "replica"}
    before = face.answers
    for _ in range(50):
        assert await face.read() == 1
    assert face.answers == before + 50
    stopped = face.client.hotkeys.stop
    await (stopped() if face.kind == "async" else asyncio.to_thread(stopped))
    assert await face.read() == 1
    assert face.answers == before + 50
    assert face.client.hotkeys.reactions() == {}
    told = [event.how for event in events if isinstance(event, HotRead)]
    assert told == ["replica", ""]


@pytest.mark.parametrize("kind", ["async"])
async def test_who_reads_in_the_same_tick_shares_what_a_replica_answers(
    pair: Pair, opened: Open
) -> None:
    face = opened(pair.url)
    await face.heat()

    def asked() -> int:
        return int(pair.ask_replica("INFO", "commandstats")["cmdstat_mget"]["calls"])

    before = asked()
    assert await asyncio.gather(*(face.read() for _ in range(50))) == [1] * 50
    assert 1 <= asked() - before <= 2  # the first does not wait for the others


@every_face
async def test_a_replica_that_is_cut_off_gives_nothing_older_than_the_bound(
    pair: Pair, opened: Open
) -> None:
    face, other = opened(pair.url, lag=0.5), opened(pair.url)
    await face.heat()
    pair.fall_behind()
    await other.set("hot", 2)
    changed = clock()
    while True:
        began = clock()
        if await face.read() == 2:
            break
        assert began <= changed + 0.5


@every_face
async def test_without_the_beat_it_would_give_what_it_has(pair: Pair, opened: Open) -> None:
    """The same on a clock that is set: two bounds, one of them looked at."""
    face, careless, other = (opened(pair.url) for _ in range(3))
    for one in (face, careless):
        await one.heat()
    await face.settle()
    pair.fall_behind()
    await other.set("hot", 2)
    for one in (face, careless):
        assert await one.read() == 1  # within the bound
        one.cache._local.router._replicas.now = lambda: clock() + LONG + 1
    careless.cache._local.router._replicas.lag = math.inf
    assert await face.read() == 2
    assert await careless.read() == 1


def stop(pair: Pair) -> None:
    pair.replica.pause()


def end(pair: Pair) -> None:
    pair.replica.kill()


@pytest.mark.parametrize("trouble", [stop, end])
@every_face
async def test_the_primary_answers_for_a_replica_that_does_not(
    pair: Pair, opened: Open, trouble: Callable[[Pair], None]
) -> None:
    face = opened(pair.url)
    await face.heat()
    trouble(pair)
    before = face.answers
    assert await face.read() == 1
    await face.merge()
    assert face.cache._local.headers["hot"].addresses == ()  # nobody waits for it again
    assert await face.read() == 1
    assert face.answers == before


@every_face
async def test_who_changes_a_key_sees_that_at_once(pair: Pair, opened: Open) -> None:
    face = opened(pair.url)
    await face.heat()
    pair.fall_behind()
    await face.set("hot", 2)
    assert await face.read() == 2
    await face.merge()
    assert await face.read() == 2


@every_face
async def test_without_that_it_would_read_what_it_has_just_replaced(
    pair: Pair, opened: Open
) -> None:
    face = opened(pair.url)
    await face.heat()
    pair.fall_behind()
    face.cache._local.router.changed = lambda key: None
    await face.set("hot", 2)
    assert await face.read() == 1


@every_face
async def test_a_read_that_was_under_way_during_a_change_brings_nothing_back(
    pair: Pair, opened: Open
) -> None:
    """It remembers the entry from before, after the change; then a merge finds the key hot."""
    face = opened(pair.url)
    await face.heat()
    known = face.cache._local.headers["hot"]
    before, there = known.snapshot, known.addresses
    pair.fall_behind()
    await face.set("hot", 2)
    await face.merge()
    known = face.cache._local.headers["hot"]
    known.snapshot, known.addresses = before, there
    assert await face.read() == 2
    # The control: a beat from before the change is as good as any.
    known.snapshot, known.addresses, known.first_heartbeat = before, there, 0.0
    assert await face.read() == 1


@every_face
async def test_who_asks_the_server_is_given_the_primarys_word(pair: Pair, opened: Open) -> None:
    face, other = opened(pair.url), opened(pair.url)
    await face.heat()
    pair.fall_behind()
    await other.set("hot", 2)
    assert await face.read() == 1
    assert await face.get("hot", loaded, consistency="server") == 2


@every_face
async def test_a_server_without_replicas_is_read_itself(server_url: str, opened: Open) -> None:
    face = opened(server_url)
    start: Callable[..., Awaitable[None] | None] = face.client.hotkeys.start
    if (starting := start(COUNT)) is not None:
        await starting
    await face.set("hot", 1)
    for _ in range(100):
        await face.read()
    await face.merge()
    assert await face.read() == 1
    assert face.answers == 0


@every_face
async def test_the_replicas_of_the_keys_own_node_are_found(several: str, opened: Open) -> None:
    face = opened(several)
    await face.heat()
    before = face.answers
    for _ in range(50):
        assert await face.read() == 1
    assert face.answers == before + 50


@pytest.fixture(scope="module", params=["cluster", "sentinel"])
def several(request: pytest.FixtureRequest) -> Iterator[str]:
    """The URL of several servers that have replicas."""
    require("valkey", find_binary("valkey") is not None)
    with ClusterProcess(replicas=True) if request.param == "cluster" else Watched() as servers:
        yield servers.url


@pytest.mark.parametrize(
    "options",
    [{"replica_lag": 3}, {"near": None, "copies": 2, "replica_lag": 3},
     {"near": None, "replica_lag": 0}, {"near": None, "replica_lag": True}],
)  # fmt: skip
def test_options_that_cannot_work_are_refused(options: dict[str, Any]) -> None:
    with pytest.raises(Refused):
        HotOptions(**options)
