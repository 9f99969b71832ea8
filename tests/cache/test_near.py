"""The near cache on a real server: invalidation, lost connections and bounded staleness."""

from __future__ import annotations

import gc
import random
import threading
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Any
from unittest import mock

import msgspec
import pytest

from fencepost import AsyncClient, Client
from fencepost._core.aio import clock
from fencepost.cache import Cache, CacheOptions, Codec, Loaded, NearOptions
from fencepost.cache.engine.local_state import NearEntry
from fencepost.cache.near import NearCache
from fencepost.cache.protocol.lookup import Result
from fencepost.errors import Refused, Unavailable
from fencepost.local import LocalCache
from fencepost.wire.address import parse_url
from fencepost.wire.cluster.slots import slot_of
from fencepost.wire.factory import open_tracker
from fencepost.wire.options import WireOptions
from fencepost.wire.push.tracking import Tracker
from support.servers.cluster import ClusterProcess
from support.servers.proxy import Proxy
from support.servers.valkey import ServerProcess
from support.until import until, until_sync
from support.worlds.cache import packed, unpacked

LONG = NearOptions(ttl=3600.0, values="shared")


def near_of(cache: Any) -> NearCache:
    near = cache._local.near
    assert near is not None
    return near


def plant(cache, key, value, original=None):
    """Put a value that the server does not have into the near cache, to identify near hits."""
    near = near_of(cache)
    result = original or Result.from_stored(unpacked(packed(0)), "hit", 0.0)
    result = msgspec.structs.replace(result, value=value, payload=cache._codec.encode(value))
    near.entries.set(
        key, NearEntry(result, cache._codec if near.options.values == "shared" else None)
    )


def track_through(client, url):
    """Make the client's tracking connections use another address than its commands."""

    def track(prefixes, listener):
        tracker = open_tracker(parse_url(url), client._wire_options, prefixes, listener)
        client._services.add(tracker)
        tracker.start()
        return tracker.close

    client._track = track


def drain_invalidations(cache: Any, client: Client) -> None:
    """Wait until the near cache has processed the invalidations of all finished writes.

    One server sends invalidations in order, so this writes a marker key and waits for its own.
    """
    near, marker = near_of(cache), cache._context.entry(uuid.uuid4().hex)
    deliver, delivered = near.on_invalidate, set()

    def record(names):
        deliver(names)
        delivered.update(names or ())

    until_sync(lambda: near.listening)
    with mock.patch.object(near, "on_invalidate", record):
        client.command("SET", marker, "")
        until_sync(lambda: marker in delivered)


def read_until_stored(cache: Cache[Any], key: str) -> Any:
    """Read a key until it is in the near cache. A late invalidation may still remove it."""
    values = []
    until_sync(lambda: values.append(cache.get(key, lambda: 1)) or key in near_of(cache).entries)
    return values[-1]


def warm(cache: Cache[Any], key: str) -> Any:
    """Put a key into the near cache and return its value, leaving no invalidation in flight."""
    cache.get(key, lambda: 1)  # Starts tracking and publishes a missing entry.
    drain_invalidations(cache, cache._client)
    return read_until_stored(cache, key)


def test_near_hit_skips_the_server_and_sees_remote_changes(
    server_url: str, open_client: Callable[..., Client]
) -> None:
    cache = open_client(server_url).cache("products", near=LONG)
    other = open_client(server_url).cache("products")
    assert warm(cache, "k") == 1
    before = cache.stats()["hits"]
    for _ in range(10):
        assert cache.get("k", lambda: 2) == 1
    assert cache.stats()["hits"] == before
    for value in (5, 6, 7):
        other.set("k", value)
        until_sync(lambda value=value: cache.get("k", lambda: 0) == value)
        warm(cache, "k")
    other.invalidate("k")
    until_sync(lambda: cache.get("k", lambda: 8) == 8)
    assert cache.stats()["near"]["drops"] >= 4


@pytest.mark.parametrize("control", [False, True], ids=["real", "control"])
def test_invalidations_arrive_from_every_cluster_node(
    cluster: ClusterProcess, open_client: Callable[..., Client], control: bool
) -> None:
    """The control tracks only one node and keeps the other nodes' outdated values."""
    client = open_client(cluster.url)
    if control:
        track_through(client, cluster.nodes[0].url)
    cache, other = client.cache("products", near=LONG), open_client(cluster.url).cache("products")
    keys = [f"k{number}" for number in range(30)]
    for key in keys:
        read_until_stored(cache, key)
    for key in keys:
        other.set(key, 2)
    owners = {key: cluster.owner(slot_of(cache._context.entry(key))) for key in keys}
    invalidated = [key for key in keys if not control or owners[key] == 0]
    until_sync(lambda: all(cache.get(key, lambda: 0) == 2 for key in invalidated))
    assert [key for key in keys if cache.get(key, lambda: 0) == 1] == [
        key for key in keys if key not in invalidated
    ]
    assert set(owners.values()) == {0, 1, 2}


async def test_async_near_cache_stores_and_invalidates(
    server_url: str, namespace: str, open_client: Callable[..., Client]
) -> None:
    other = open_client(server_url).cache("products")
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        cache = client.cache("products", near=LONG)
        near = near_of(cache)
        values = []
        while "k" not in near.entries:
            values.append(await cache.get("k", lambda: 1))
        other.set("k", 2)
        await until(lambda: "k" not in near.entries)
        assert await cache.get("k", lambda: 1) == 2
        assert set(values) == {1}
        await cache.set("k", 3)
        assert await cache.get("k", lambda: 1) == 3
        drain_invalidations(cache, open_client())
        plant(cache, "k", "wrong")
        assert await cache.get("k", lambda: 1) == "wrong"
        assert await cache.get("k", lambda: 1, consistency="server") == 3
    assert not near.listening
    assert len(near.entries) == 0


def test_own_changes_are_seen_at_once(server_url: str, open_client: Callable[..., Client]) -> None:
    cache = open_client(server_url).cache("products", near=LONG)
    source = {"k": 0}
    warm(cache, "k")
    for number in range(1, 60):
        source["k"] = number
        match number % 5:
            case 0:
                cache.set("k", number)
            case 1:
                cache.invalidate("k")
            case 2:
                cache.refresh("k", lambda: source["k"])
            case 3:
                cache.write_through("k", number, lambda value: None)
            case 4:
                cache.write_around("k", lambda: None)
        assert cache.get("k", lambda: source["k"]) == number
        cache.get("k", lambda: source["k"])


def test_server_consistency_bypasses_the_near_cache(
    server_url: str, open_client: Callable[..., Client]
) -> None:
    """Requested in redisson#6065."""
    cache = open_client(server_url).cache("products", near=LONG)
    warm(cache, "k")
    plant(cache, "k", "missed")
    assert cache.get("k", lambda: 0) == "missed"
    assert cache.get("k", lambda: 0, consistency="server") == 1


READS = {
    "get": lambda cache: cache.get("k", lambda: 0),
    "entry": lambda cache: cache.entry("k", lambda: 0).value,
    "peek": lambda cache: cache.peek("k").value,
    "get_many": lambda cache: cache.get_many(["k"], lambda keys: {})["k"],
}
LOADERS = {
    "same cache": lambda cache, load: cache.get("page", load),
    "other cache": lambda cache, load: cache._client.cache("pages").get("page", load),
    "local cache": lambda cache, load: LocalCache(10).get_or_load("page", load),
}


@pytest.mark.parametrize("loader", LOADERS)
@pytest.mark.parametrize("read", READS)
def test_loader_reads_from_the_server(open_client, read, loader):
    cache = open_client().cache("products", near=LONG)
    warm(cache, "k")
    plant(cache, "k", "missed")
    assert READS[read](cache) == "missed"
    assert LOADERS[loader](cache, lambda: READS[read](cache)) == 1


def test_control_loader_that_uses_a_copy_stores_its_value(open_client, monkeypatch):
    monkeypatch.setattr("fencepost.cache.engine.reads.inside_loader", lambda: False)
    cache = open_client().cache("products", near=LONG)
    warm(cache, "k")
    plant(cache, "k", "missed")
    cache.get("page", lambda: cache.get("k", lambda: 0))
    assert cache.peek("page", consistency="server").value == "missed"


async def test_async_loader_reads_from_the_server(server_url, namespace, open_client):
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        cache = client.cache("products", near=LONG)
        await cache.get("k", lambda: 1)
        drain_invalidations(cache, open_client())
        plant(cache, "k", "missed")

        async def read():
            return await cache.get("k", lambda: 0)

        assert (await read(), await cache.get("page", read)) == ("missed", 1)


def test_disconnect_empties_the_cache_and_tracking_resumes(
    server: ServerProcess, open_client: Callable[..., Client]
) -> None:
    """In redisson#4653 and #5208, entries outlived the subscription."""
    with Proxy(server) as proxy:
        cache = open_client(proxy.url).cache("products", near=LONG)
        other = open_client(server.url).cache("products")
        near = near_of(cache)
        for round_ in range(1, 4):
            for number in range(20):
                warm(cache, str(number))
            proxy.cut()
            until_sync(lambda round_=round_: near.losses == round_)
            until_sync(lambda: near.listening)
            assert len(near.entries) == 0
            other.set("3", round_ * 100)
            warm(cache, "3")
            until_sync(lambda round_=round_: cache.get("3", lambda: 0) == round_ * 100)


def test_concurrent_invalidations_do_not_block_reads(
    server_url: str, open_client: Callable[..., Client]
) -> None:
    """In redis-py#3600, a read hung when its invalidation arrived on another connection."""
    cache = open_client(server_url).cache("products", near=LONG)
    other = open_client(server_url).cache("products")
    warm(cache, "0")
    stop = threading.Event()

    def write() -> None:
        number = 0
        while not stop.is_set():
            number += 1
            other.set(str(number % 5), number)

    def read(seed: int) -> int:
        rng = random.Random(seed)
        return sum(cache.get(str(rng.randrange(5)), lambda: 0) is not None for _ in range(400))

    writer = threading.Thread(target=write)
    writer.start()
    try:
        with ThreadPoolExecutor(4) as pool:
            assert list(pool.map(read, range(4))) == [400] * 4
    finally:
        stop.set()
        writer.join()


@pytest.mark.parametrize("control", [False, True], ids=["real", "control"])
def test_reply_that_arrives_after_its_invalidation_is_not_stored(
    server: ServerProcess, open_client: Callable[..., Client], control: bool
) -> None:
    """The proxy delays the reply. The control then keeps the outdated value."""
    with Proxy(server) as proxy:
        client = open_client(proxy.url)
        track_through(client, server.url)
        cache = client.cache("products", near=LONG)
        other = open_client(server.url).cache("products")
        near = near_of(cache)
        warm(cache, "k")
        if control:
            # Store replies without checking their reservation.
            near.store = lambda key, reservation, value, *_: near.entries.set(key, value)
        near.entries.delete("k")
        proxy.hold("reply", "GET")
        with ThreadPoolExecutor(1) as pool:
            reading = pool.submit(cache.get, "k", lambda: 0)
            proxy.wait(lambda: proxy.waiting > 0)
            other.set("k", 2)
            drain_invalidations(cache, other._client)
            proxy.release("reply")
            assert reading.result() == 1  # The read began before the write.
        entry = near.get("k")
        assert (entry.result.value if entry else None) == (1 if control else None)
        assert cache.get("k", lambda: 0, consistency="server") == 2


def test_unresponsive_tracking_connection_is_replaced(
    server: ServerProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fencepost.wire.push.tracking.HEARTBEAT", 0.2)
    near = NearCache(LONG, lambda key: key)
    with Proxy(server) as proxy:
        tracker = Tracker(lambda: parse_url(proxy.url), WireOptions(), ("p:",), near)
        tracker.start()
        try:
            until_sync(lambda: near.listening)
            losses = near.losses
            proxy.hold("reply", "PING")
            until_sync(lambda: near.losses > losses)
            proxy.release("reply")
            until_sync(lambda: near.listening)
        finally:
            tracker.close()
    assert not near.listening


# -- restricted servers


@pytest.fixture(scope="module")
def restricted() -> Iterator[ServerProcess]:
    """A server whose users may be changed, and whose data may be dropped."""
    with ServerProcess() as server:
        with Client.from_url(server.url) as client:
            client.command("ACL", "SETUSER", "old", "on", ">pw", "~*", "&*", "+@all", "-hello")
            rules = ("on", ">pw", "~*", "&*", "+@all", "-client|tracking")
            client.command("ACL", "SETUSER", "untracked", *rules)
        yield server


def as_user(server: ServerProcess, user: str) -> str:
    return server.url.replace("://", f"://{user}:pw@")


def trackers(client: Client) -> list[str]:
    """Return the ids of the connections that have tracking enabled."""
    lines = client.command("CLIENT", "LIST").decode().splitlines()
    rows = [dict(item.partition("=")[::2] for item in line.split()) for line in lines]
    return [row["id"] for row in rows if "t" in row["flags"]]


def test_without_resp3_changes_come_as_messages(
    restricted: ServerProcess, open_client: Callable[..., Client]
) -> None:
    cache = open_client(as_user(restricted, "old")).cache("products", near=LONG)
    other_client = open_client(restricted.url)
    other = other_client.cache("products")
    near = near_of(cache)
    assert warm(cache, "k") == 1
    other.set("k", 2)
    until_sync(lambda: cache.get("k", lambda: 0) == 2)
    warm(cache, "k")
    # Kill the redirecting connection. The subscribed connection is not notified.
    (tracking,) = trackers(other_client)
    other_client.command("CLIENT", "KILL", "ID", tracking)
    until_sync(lambda: near.losses == 1)
    until_sync(lambda: near.listening)
    other.set("k", 3)
    until_sync(lambda: cache.get("k", lambda: 0) == 3)


def test_near_cache_degrades_with_one_warning_without_tracking(restricted, open_client, caplog):
    cache = open_client(as_user(restricted, "untracked")).cache("products", near=LONG)
    other = open_client(restricted.url).cache("products")
    cache.get("k", lambda: 0)
    until_sync(lambda: caplog.records)
    for value in range(20):
        other.set("k", value)
        assert [cache.get("k", pytest.fail) for _ in range(2)] == [value, value]
    assert cache.stats()["near"] == {"entries": 0, "listening": False, "drops": 0, "losses": 0}
    assert [record.levelname for record in caplog.records] == ["WARNING"]


@pytest.mark.parametrize("entry", ["slow", "compressed", "other format"])
def test_slow_and_compressed_values_are_stored(open_client, monkeypatch, entry):
    client, value = open_client(), ["x" * 1_000]
    monkeypatch.setattr(client.port, "chance", lambda: 0.0)  # No early refresh.
    cache = client.cache("products", near=NearOptions(ttl=3600))
    if entry == "slow":
        raw = packed(value, fresh_until=int(client.port.server_ms()) + 600_000, cost_ms=300_000)
        client.command("SET", cache._context.entry("k"), raw)
    else:
        codec = Codec(zstd_above=10) if entry == "compressed" else Codec(format="json")
        client.cache("products", codec=codec, ttl=600).set("k", value)
    warm(cache, "k").append("changed by the first caller")
    hits = cache.stats()["hits"]
    assert [cache.get("k", pytest.fail) for _ in range(5)] == [value] * 5
    assert cache.stats()["hits"] == hits


def test_collected_cache_closes_its_tracking_connection(open_client):
    client = open_client()
    cache = Cache(client, "products", codec=Codec(), options=CacheOptions(near=LONG))
    warm(cache, "k")
    near = near_of(cache)
    del cache
    gc.collect()
    until_sync(lambda: not near.listening)
    assert near.losses == 1


def test_flushall_empties_the_near_cache(
    restricted: ServerProcess, open_client: Callable[..., Client]
) -> None:
    client = open_client(restricted.url)
    cache = client.cache("products", near=LONG)
    warm(cache, "k")
    client.command("FLUSHALL")
    until_sync(lambda: len(near_of(cache).entries) == 0)
    assert cache.get("k", lambda: 9) == 9


# -- entries and values


def test_negative_and_tagged_entries_are_not_stored(
    server_url: str, open_client: Callable[..., Client]
) -> None:
    cache = open_client(server_url).cache("products", near=LONG)
    warm(cache, "plain")
    for _ in range(3):
        cache.get("none", lambda: None)
        cache.get("tagged", lambda: 1, tags=["t"])
        cache.get("tagged by its loader", lambda: Loaded(1, tags=("t",)))
    assert set(near_of(cache).entries._table) == {"plain"}
    with pytest.raises(Refused):
        cache.get("", lambda: 1)


def test_values_are_copied_unless_they_may_be_shared(
    server_url: str, open_client: Callable[..., Client]
) -> None:
    client = open_client(server_url)
    for values in ("copied", "shared"):
        near = NearOptions(ttl=3600.0, values=values)  # type: ignore[arg-type]
        cache: Any = client.cache(values, near=near)
        cache.set("k", [1])
        warm(cache, "k")
        first, second = cache.get("k", lambda: [1]), cache.get("k", lambda: [1])
        assert first == second == [1]
        assert (first is second) == (values == "shared")


def test_ttl_counts_from_the_request() -> None:
    now = 100.0
    near = NearCache(NearOptions(ttl=5.0), lambda key: key, now=lambda: now)
    near.on_connect()
    reservation = near.reserve("k")
    sent = now
    now += 3
    assert reservation is not None
    assert near.store("k", reservation, "v", sent, ttl=60.0)
    now += 1.9
    assert near.get("k") == "v"
    now += 0.2
    assert near.get("k") is None
    late = near.reserve("k")
    assert late is not None
    now += 6
    assert not near.store("k", late, "v", now - 6, ttl=60.0)
    ended = near.reserve("k")
    assert ended is not None
    assert near.store("k", ended, "v", now, ttl=1.0)  # The entry expires first.
    now += 1.1
    assert near.get("k") is None


def test_concurrent_first_reads_start_one_tracker() -> None:
    for _ in range(50):
        started: list[int] = []
        near = NearCache(LONG, lambda key: key, lambda started=started: started.append(1))
        barrier = threading.Barrier(4)

        def reserve(near: NearCache = near, barrier: threading.Barrier = barrier) -> None:
            barrier.wait()
            near.reserve("k")

        with ThreadPoolExecutor(4) as pool:
            for item in [pool.submit(reserve) for _ in range(4)]:
                item.result()
        assert started == [1]


def test_forked_child_stores_nothing_until_it_tracks() -> None:
    started: list[int] = []
    near = NearCache(LONG, lambda key: key, lambda: started.append(1))
    near.reserve("k")
    near.on_connect()
    near._init_process_state()  # Simulates a fork.
    assert not near.listening
    assert near.reserve("k") is None
    assert len(started) == 2


@pytest.mark.parametrize(
    "options",
    [{"maxsize": 0}, {"maxsize": 1.5}, {"ttl": 0}, {"ttl": True}, {"ttl": 1e9}, {"policy": "arc"},
     {"values": "mine"}],
)  # fmt: skip
def test_invalid_near_options_are_rejected(
    options: Any, open_client: Callable[..., Client]
) -> None:
    with pytest.raises(Refused, match=next(iter(options))):
        NearOptions(**options)
    with pytest.raises(Refused, match="NearOptions"):
        open_client("redis://127.0.0.1:1").cache("products", near={"ttl": 5})


def test_every_kind_of_read_uses_the_near_cache(
    server_url: str, open_client: Callable[..., Client]
) -> None:
    for values in ("shared", "copied"):
        near = NearOptions(ttl=3600.0, values=values)  # type: ignore[arg-type]
        cache: Any = open_client(server_url).cache(values, near=near)
        other = open_client(server_url).cache(values)
        warm(cache, "k")
        entry = cache.entry("k", lambda: 0)
        assert cache.peek("k", consistency="server") == entry
        original = Result.from_stored(
            unpacked(cache._client.command("GET", cache._context.entry("k"))), "hit", 0.0
        )
        put = partial(plant, cache, "k", 7, original)

        put()
        assert cache.get("k", lambda: 0) == 7
        assert cache.entry("k", lambda: 0) == replace(entry, value=7)
        assert cache.peek("k") == replace(entry, value=7)
        assert cache.get_many(["a", "k", "b"], lambda keys: dict.fromkeys(keys, 2)) == {
            "a": 2,
            "k": 7,
            "b": 2,
        }
        assert cache.reader(lambda key: 0)("k") == 7
        for read in (
            lambda cache=cache: cache.get("k", lambda: 0, consistency="server"),
            lambda cache=cache: cache.entry("k", lambda: 0, consistency="server").value,
            lambda cache=cache: cache.peek("k", consistency="server").value,
            lambda cache=cache: cache.get_many(["k"], dict, consistency="server")["k"],
            lambda cache=cache: cache.reader(lambda key: 0, consistency="server")("k"),
            lambda cache=cache: cache.entry("k", lambda: 1, tags=["t"]).value,
        ):
            put()
            assert read() == 1
        other.set("k", 3)
        until_sync(lambda cache=cache: cache.peek("k").value == 3)


def test_read_whose_options_are_misspelled_is_refused(
    server_url: str, open_client: Callable[..., Client]
) -> None:
    """This also applies to near hits. ``reader()`` validates when it is created."""
    cache: Any = open_client(server_url).cache("products", near=LONG)
    warm(cache, "k")
    for read in (
        lambda **options: cache.get("k", lambda: 0, **options),
        lambda **options: cache.entry("k", lambda: 0, **options),
        lambda **options: cache.peek("k", **options),
        lambda **options: cache.get_many(["k"], dict, **options),
        lambda **options: cache.reader(lambda key: 0, **options),
    ):
        with pytest.raises(TypeError, match="tgas"):
            read(tgas=["t"])
        with pytest.raises(Refused, match="consistency"):
            read(consistency="sever")
        with pytest.raises(Refused, match="tags"):
            read(tags="shop")


def test_get_many_keeps_key_order_when_the_server_fails(
    server_url: str, open_client: Callable[..., Client]
) -> None:
    cache: Any = open_client(server_url).cache("products")
    for _ in range(2):
        cache.get("b", lambda: 1)

    async def fail() -> None:
        raise Unavailable("the server died in the middle")

    cache._check_shards = fail
    found = cache.get_many(["a", "b", "c"], lambda keys: dict.fromkeys(keys, 2))
    assert list(found.items()) == [("a", 2), ("b", 1), ("c", 2)]


def test_all_reads_of_a_reader_have_its_tags(
    server_url: str, open_client: Callable[..., Client]
) -> None:
    cache = open_client(server_url).cache("products")
    read = cache.reader(lambda key: 0, tags=(tag for tag in ["shop"]))
    for key in ("a", "b"):
        read(key)
        found = cache.peek(key)
        assert found is not None
        assert found.tags == ("shop",)


@pytest.mark.parametrize("method", ["get", "entry", "peek", "get_many", "reader"])
def test_every_kind_of_read_reserves_before_it_stores(
    server: ServerProcess, open_client: Callable[..., Client], method: str
) -> None:
    """A reply that is delayed past its invalidation is not stored. The next reply is."""
    with Proxy(server) as proxy:
        client = open_client(proxy.url)
        track_through(client, server.url)
        cache = client.cache("products", near=LONG)
        other = open_client(server.url).cache("products")
        near = near_of(cache)
        other.set("k", 1)
        reader = cache.reader(lambda key: 0)

        def read() -> Any:
            match method:
                case "get":
                    return cache.get("k", lambda: 0)
                case "entry":
                    return cache.entry("k", lambda: 0).value
                case "peek":
                    found = cache.peek("k")
                    return found and found.value
                case "get_many":
                    return cache.get_many(["k"], dict)["k"]
            return reader("k")

        warm(cache, "other")
        proxy.hold("reply", "GET")
        with ThreadPoolExecutor(1) as pool:
            reading = pool.submit(read)
            proxy.wait(lambda: proxy.waiting > 0)
            other.set("k", 2)
            drain_invalidations(cache, other._client)
            proxy.release("reply")
            assert reading.result() == 1
        assert "k" not in near.entries
        assert read() == 2
        assert "k" in near.entries
        other.set("k", 3)
        until_sync(lambda: read() == 3)


async def test_reader_reads_as_get_does(
    server_url: str, namespace: str, open_client: Callable[..., Client]
) -> None:
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        loaded: list[str] = []

        async def load(key: str) -> str:
            loaded.append(key)
            return key.upper()

        for name, options in (("far", None), ("near", LONG)):
            cache: Any = client.cache(name, near=options)
            read = cache.reader(load)
            assert [await read(key) for key in ("a", "b", "a")] == ["A", "B", "A"]
            assert loaded == ["a", "b"]
            loaded.clear()
        near = near_of(cache)
        while "a" not in near.entries:
            await read("a")
        drain_invalidations(cache, open_client())
        plant(cache, "a", "here")
        assert await read("a") == "here"
        with pytest.raises(Refused):
            await read(1.5)


def test_reader_never_returns_an_expired_near_entry(open_client):
    cache = open_client().cache("products", near=LONG)
    near, now = near_of(cache), [clock()]
    near._now = lambda: now[0]
    near._init_process_state()
    read = cache.reader(lambda key: 0)
    warm(cache, "k")
    plant(cache, "k", "near")
    assert [read("k") for _ in range(10)] == ["near"] * 10
    now[0] += LONG.ttl + 1
    assert read("k") == 1


@pytest.mark.parametrize(
    "change",
    [
        lambda near: near.drop("k"),
        lambda near: near.on_invalidate([near._redis_key("k")]),
        lambda near: near.on_invalidate(None),
        lambda near: near.on_disconnect(),
        lambda near: near.on_connect(),
        lambda near: near._init_process_state(),
        lambda near: near.store("k", near.reserve("k"), "new", clock(), 100),
    ],
    ids=["own", "remote", "flushall", "disconnect", "connect", "fork", "reread"],
)
def test_each_kind_of_change_removes_the_near_entry(change):
    near = NearCache(LONG, lambda key: f"entry:{key}")
    near.on_connect()
    assert near.store("k", near.reserve("k"), "old", clock(), 100)
    change(near)
    assert near.get("k") != "old"


def test_abandoned_reservations_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fencepost.cache.near._MAX_RESERVATIONS", 4)
    near = NearCache(replace(LONG, maxsize=4), lambda key: f"entry:{key}")
    near.on_connect()
    for number in range(100):
        reservation = near.reserve(f"k{number}")
        assert len(near._reservations) <= 4
        assert len(near._cache_keys) <= 2 * (4 + 4)
    assert near.store("k99", reservation, "x", clock(), 100)


# -- staleness under writes and disconnects


def stale_reads(
    server: ServerProcess, open_client: Callable[..., Client], writes: int, ttl: float
) -> tuple[int, int, dict[str, Any]]:
    """Write, read and disconnect at random. Return total reads, outdated reads and statistics.

    A read at time t is outdated if its value was overwritten before t - ttl.
    """
    keys = [f"k{number}" for number in range(20)]
    source = dict.fromkeys(keys, 0)
    done: dict[str, list[tuple[float, int]]] = {key: [] for key in keys}
    outdated = reads = 0
    stop = threading.Event()
    with Proxy(server) as proxy:
        client = open_client(server.url)
        track_through(client, proxy.url)
        cache = client.cache("products", near=NearOptions(ttl=ttl, values="shared"))
        other = open_client(server.url).cache("products")
        reader = cache.reader(lambda key: source[key])
        near = near_of(cache)

        def get(key: str) -> Any:
            return cache.get(key, lambda: source[key])

        def write() -> None:
            rng = random.Random(1)
            for number in range(1, 10 * writes):
                # On a busy machine, all writes so far may have missed the tracking connection.
                if number > writes and near.drops and near.losses:
                    break
                key = rng.choice(keys)
                source[key] = number
                other.set(key, number)
                done[key].append((clock(), number))
                if rng.random() < 20 / writes:
                    proxy.cut()
            stop.set()

        def read(seed: int) -> tuple[int, int]:
            rng, seen, stale = random.Random(seed), 0, 0
            while not stop.is_set():
                key = rng.choice(keys)
                began = clock()
                value: Any = get(key) if rng.random() < 0.5 else reader(key)
                seen += 1
                for ended, number in reversed(done[key]):
                    if ended < began - ttl:
                        stale += value < number
                        break
            return seen, stale

        with ThreadPoolExecutor(3) as pool:
            writing = pool.submit(write)
            for seen, stale in [item.result() for item in [pool.submit(read, n) for n in (1, 2)]]:
                reads += seen
                outdated += stale
            writing.result()
        until_sync(lambda: near.listening)
        until_sync(lambda: all(cache.get(key, lambda: -1) == source[key] for key in keys))
        return reads, outdated, near.stats()


def test_no_read_is_staler_than_its_bound(
    server: ServerProcess, open_client: Callable[..., Client]
) -> None:
    reads, outdated, counts = stale_reads(server, open_client, 3_000, ttl=0.3)
    assert reads > 0
    assert outdated == 0
    assert counts["drops"] > 0
    assert counts["losses"] > 0


@pytest.mark.robustness
def test_no_read_is_staler_than_its_bound_over_100_000_writes(
    server: ServerProcess, open_client: Callable[..., Client]
) -> None:
    reads, outdated, counts = stale_reads(server, open_client, 100_000, ttl=0.3)
    assert reads > 10_000
    assert outdated == 0
    assert counts["losses"] > 5


@pytest.mark.parametrize(("size", "kept"), [(1, 10), (2_400, 4), (20_000, 0)])
def test_near_cache_is_bounded_in_bytes_and_entries(size, kept):
    near = NearCache(NearOptions(maxsize=10, max_bytes=10_000, ttl=3600), str)
    near.on_connect()
    entry = NearEntry(Result.from_stored(unpacked(packed("x" * size)), "hit", 0.0), None)
    for key in map(str, range(30)):
        near.store(key, near.reserve(key), entry, clock(), 3600)
    assert near.stats()["entries"] == kept
