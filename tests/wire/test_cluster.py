"""Cluster routing, slot migration and node failures."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import re
from time import monotonic
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fencepost import (
    AsyncClient,
    Client,
    ClientClosed,
    Denied,
    OutcomeUnknown,
    Refused,
    ServerError,
    Unavailable,
)
from fencepost._core import commands
from fencepost._core.keys import lock_keys
from fencepost._core.script import SERVER, Call, OtherServer
from fencepost.cache import NearOptions
from fencepost.observe import Disconnected, Hook
from fencepost.wire.address import parse_url
from fencepost.wire.cluster.aio import AsyncCluster
from fencepost.wire.cluster.slots import Slots, slot_of, tag_within
from fencepost.wire.cluster.sync import SyncCluster
from fencepost.wire.config import parse_endpoint
from fencepost.wire.options import WireOptions
from fencepost.wire.sync.server import SyncServer
from support.keys import keys_like
from support.require import require
from support.servers.cluster import ClusterProcess
from support.servers.valkey import ServerProcess, find_binary
from support.until import until

from .features import LONG, Features
from .test_scripts import script

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path


WHO = script("""-- who: Return the identity from the handshake and the actual run id.
-- KEYS   key…
-- ARGV   server
-- ->     both
local run_id = string.match(redis.call('INFO', 'server'), 'run_id:(%w+)')
return {ARGV[1], run_id}
""")
RENEW = script("""-- renew: Delete a key, then write it again.
-- KEYS   key
-- ->     OK
redis.call('DEL', KEYS[1])
return redis.call('SET', KEYS[1], 'new')
""")
SHORT_TIMEOUT = WireOptions(timeout=1.0)
both = pytest.mark.parametrize("kind", ["async", "threads"])


def slots(namespace: str, number: int) -> list[str]:
    """Keys of one test in different slots."""
    return [f"{namespace}:{item}" for item in range(number)]


# -- the map


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("redis+cluster://", "host is missing"),
        ("redis+cluster://a,,b", "host is missing"),
        ("redis+cluster://a/1", "database 0"),
        ("redis+cluster://a?db=1", "database 0"),
        ("redis+cluster://a,redis://b", "credentials once"),
        ("redis+cluster://ann:p@a:1,ann:p@b:1", "credentials once"),
        ("redis+cluster://a?colour=red", "unknown options.*colour"),
        ("unix+cluster:///s", "begins with"),
    ],
)
def test_invalid_url_names_the_problem(url: str, message: str) -> None:
    with pytest.raises(Refused, match=message):
        AsyncClient.from_url(url)


def test_url_names_seeds_without_passwords() -> None:
    endpoint: Any = parse_endpoint("valkey+cluster://ann:hidden@a,[::1]:7")
    assert [(item.host, item.port, item.password) for item in endpoint.seeds] == [
        ("a", 6379, "hidden"),
        ("::1", 7, "hidden"),
    ]
    assert "hidden" not in f"{endpoint} {endpoint!r}"


@given(st.one_of(st.binary(max_size=20), st.text("{}ab", max_size=8)))
def test_slot_matches_cluster_keyslot(cluster: ClusterProcess, key: str | bytes) -> None:
    assert slot_of(key) == cluster.execute(0, "CLUSTER", "KEYSLOT", key)


def test_tag_exists_for_any_slot_range() -> None:
    for first, last in ((0, 0), (5461, 10922), (16383, 16383)):
        assert first <= slot_of(tag_within(first, last)) <= last


@both
async def test_a_server_without_a_cluster_is_refused(
    connect, closed_port, server: ServerProcess
) -> None:
    with ServerProcess("valkey", port=0) as own_server:
        api = connect(own_server.url.replace("redis://", "redis+cluster://"))
        with pytest.raises(Refused, match=r"not a cluster node; remove \+cluster"):
            await api.command("GET", "k")
    with pytest.raises(Unavailable, match="slot map"):
        await connect(f"redis+cluster://127.0.0.1:{closed_port}").command("GET", "k")


@both
async def test_wrong_credentials_raise_denied(
    connect, closed_port, cluster: ClusterProcess
) -> None:
    """Workers and election candidates would retry forever after any other error."""
    url = cluster.url.replace("://", "://ann:wrong@").replace("@", f"@127.0.0.1:{closed_port},")
    with pytest.raises(Denied, match="refused the credentials"):
        await connect(url).command("GET", "k")


@both
async def test_plain_url_for_cluster_node_suggests_cluster_url(
    connect, cluster: ClusterProcess, caplog: pytest.LogCaptureFixture
) -> None:
    api = connect(cluster.nodes[(cluster.owner(slot_of("k")) + 1) % 3].url)
    with pytest.raises(ServerError, match=r"MOVED.*add \+cluster"):
        await api.command("GET", "k")
    assert "add +cluster" in caplog.text  # SCAN would silently miss keys.
    caplog.clear()
    await connect(cluster.url).command("GET", "k")
    assert not caplog.text


# -- calls


@both
async def test_each_call_finds_its_node(connect, cluster: ClusterProcess, namespace: str) -> None:
    api = connect(cluster.url)
    keys = slots(namespace, 200)
    assert len({cluster.owner(slot_of(key)) for key in keys[:20]}) == 3
    assert await api.all([commands.raw("SET", key, key) for key in keys]) == [b"OK"] * 200
    assert await api.all([commands.get_text(key) for key in keys]) == keys
    assert await keys_like(api.command, f"{namespace}:*") == {key.encode() for key in keys}
    assert await api.command("OBJECT", "ENCODING", keys[0]) == b"embstr"
    # Routed with COMMAND GETKEYS.
    assert await api.command("LPOS", f"{namespace}:none", "x") is None
    assert await api.command("BITOP", "NOT", f"{{{keys[0]}}}", keys[0]) == len(keys[0])
    assert await api.command("PING") == b"PONG"
    stamps = await api.all([WHO([key], [SERVER]) for key in keys[:20]])
    assert len({answered for _, answered in stamps}) == 3
    assert all(stamp.startswith(answered + b":") for stamp, answered in stamps)


@both
async def test_cross_slot_call_changes_nothing(
    connect, cluster: ClusterProcess, namespace: str
) -> None:
    api = connect(cluster.url)
    item, other = slots(namespace, 2)
    for args in (("MSET", item, 1, other, 1), ("DEL", item, other)):
        with pytest.raises(Refused, match="hash tag"):
            await api.command(*args)
    assert await api.command("GET", item) is None
    for verb in ("KEYS", "FLUSHALL", "DBSIZE"):
        with pytest.raises(Refused, match="use SCAN"):
            await api.command(verb, "*")


@both
async def test_more_than_a_slice_in_one_batch(
    connect, cluster: ClusterProcess, namespace: str
) -> None:
    api = connect(cluster.url, timeout=LONG)
    keys = slots(namespace, 30)
    big = "x" * 100_000
    calls = [commands.raw("SETRANGE", keys[n % 30], 0, f"{n}:{big}") for n in range(90)]
    assert await api.all(calls) == [len(f"{n}:{big}") for n in range(90)]
    reads = [commands.read("GETRANGE", keys[n % 30], 0, 1) for n in range(3000)]
    assert await api.all(reads) == [f"{60 + n % 30}".encode() for n in range(3000)]


async def test_unsendable_call_in_batch_leaks_no_futures(
    cluster: ClusterProcess, namespace: str
) -> None:
    keys = slots(namespace, 10)
    results: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: results.append(context))
    async with AsyncClient.from_url(cluster.url) as client:
        for key in keys:
            await client.command("SET", key, "text")
        failing = [commands.raw("INCR", key) for key in keys]
        elsewhere = Call[Any](
            "get", ("GET", keys[0]), commands.unchanged, only="a server that is gone"
        )
        with pytest.raises(ServerError, match="not an integer"):  # The first error wins.
            await client.port.all([*failing, elsewhere])
        with pytest.raises(OtherServer):
            await client.port.all([elsewhere, *failing])
        await client.command("PING")
    gc.collect()
    assert not results


@both
async def test_a_closed_client_refuses_at_every_node(
    connect, cluster: ClusterProcess, namespace: str
) -> None:
    api, keys = connect(cluster.url), slots(namespace, 10)
    await api.command("GET", keys[0])
    await api.close()
    for key in keys:
        with pytest.raises(ClientClosed):
            await api.command("GET", key)


async def test_one_client_on_several_loops_at_once(cluster: ClusterProcess, namespace: str) -> None:
    client = AsyncClient.from_url(cluster.url)
    keys = slots(namespace, 50)

    async def work() -> int:
        return len([await client.command("INCR", key) for key in keys])

    others = [asyncio.to_thread(asyncio.run, work()) for _ in range(3)]
    assert await asyncio.gather(work(), *others) == [50] * 4
    assert await client.command("GET", keys[0]) == b"4"
    await client.aclose()


def test_redirected_calls_are_resent_as_a_batch(
    cluster: ClusterProcess, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two thirds of the first batch are redirected, because the slot map is not loaded yet."""
    single: list[Any] = []
    original = SyncServer.retry

    def counted(self: SyncServer, call: Any, *args: Any) -> Any:
        single.append(call)
        return original(self, call, *args)

    monkeypatch.setattr(SyncServer, "retry", counted)
    keys = slots(namespace, 300)
    endpoint = Slots(tuple(parse_url(item.url) for item in cluster.nodes))
    transport = SyncCluster(endpoint, WireOptions(timeout=LONG), Hook())
    assert transport.all([commands.raw("SET", key, key) for key in keys]) == [b"OK"] * 300
    assert not single
    assert len({transport.nodes.for_key(key) for key in keys}) == 3
    transport.close()


@both
async def test_removed_node_is_disconnected_once_idle(
    cluster: ClusterProcess, namespace: str, kind: str
) -> None:
    """A later redirect to that node opens a new connection."""
    keys = slots(namespace, 30)
    endpoint = Slots(tuple(parse_url(item.url) for item in cluster.nodes))
    options = WireOptions(timeout=LONG)
    ended: list[Any] = []

    def listen(event: Any) -> None:
        """Re-enter the router from the listener, as a call would."""
        if isinstance(event, Disconnected):
            ended.append(transport.nodes.next_for(commands.get("any"), endpoint, None))

    hook = Hook(listen)
    transport = (
        AsyncCluster(endpoint, options, hook)
        if kind == "async"
        else SyncCluster(endpoint, options, hook)
    )

    async def answer(key: str) -> Any:
        reply = transport.run(commands.get(key))
        return await reply if asyncio.iscoroutine(reply) else reply

    async def answers() -> set[Any]:
        return {await answer(key) for key in keys}

    assert await answers() == {None}
    endpoint._refresher.close(LONG)  # From here on, only this test changes the slot map.
    endpoint.refresh()
    nodes, ranges = transport.nodes, endpoint.ranges
    nodes.next_for(commands.get("any"), endpoint, None)
    assert await answers() == {None}
    assert len(nodes.by_address) == 3
    gone = ranges[0].primary
    # A node has several ranges if an earlier test has migrated slots.
    remaining = tuple(span for span in ranges if span.primary != gone)
    left: Any = nodes.by_address[gone]
    assert left.connected

    def without() -> None:
        """Remove the first node from the slot map and make the router apply it."""
        endpoint.ranges = remaining
        nodes.next_for(commands.get("any"), endpoint, None)

    busy = left._pool
    field = "queued" if kind == "async" else "_size"
    setattr(busy, field, getattr(busy, field) + 1)
    without()
    assert gone in nodes.by_address  # It is still in use.
    setattr(busy, field, getattr(busy, field) - 1)
    endpoint.ranges = ranges
    nodes.next_for(commands.get("any"), endpoint, None)
    assert await answers() == {None}
    without()
    assert set(nodes.by_address) == {item.primary for item in remaining}
    assert not left.connected
    assert ended
    assert await answers() == {None}  # The other nodes redirect to it.
    assert gone in nodes.by_address
    if isinstance(transport, AsyncCluster):
        await transport.aclose()
    else:
        transport.close()


# -- unresponsive nodes


@pytest.fixture
def transport(pausable_cluster: ClusterProcess) -> Iterator[SyncCluster]:
    """A sync transport to a cluster whose nodes may be paused."""
    transport = SyncCluster(
        Slots(tuple(parse_url(item.url) for item in pausable_cluster.nodes)), SHORT_TIMEOUT, Hook()
    )
    transport.run(commands.get("any"))  # Loads the slot map and connects to one node.
    yield transport
    transport.close()


@pytest.fixture(scope="module")
def pausable_cluster() -> Iterator[ClusterProcess]:
    """A cluster that does not fail over while a node is paused."""
    require("valkey", find_binary("valkey") is not None)
    with ClusterProcess(timeout=600_000) as cluster:
        yield cluster


@contextlib.contextmanager
def paused(cluster: ClusterProcess, *servers: SyncServer) -> Iterator[None]:
    """These nodes keep their sockets and answer nothing."""
    ports = {item.endpoint().port for item in servers}
    nodes = [item for item in cluster.nodes if item.port in ports]
    assert len(nodes) == len(servers)
    for node in nodes:
        node.pause()
    try:
        yield
    finally:
        for node in nodes:
            node.resume()


def gets(transport: SyncCluster) -> dict[SyncServer, Any]:
    """A read for each node, in the order in which they are sent to."""
    calls = {
        transport.nodes.for_key(tag): commands.get(tag)
        for tag in transport.endpoint.primaries().values()
    }
    return {node: calls[node] for node in sorted(calls, key=id)}


def test_unreachable_node_leaves_time_for_other_nodes(
    pausable_cluster: ClusterProcess, transport: SyncCluster
) -> None:
    calls = gets(transport)
    first, second = (node for node in calls if not node.connected)
    with paused(pausable_cluster, first):
        # An overloaded machine may need several tries. With the bug, no try succeeds.
        for _ in range(10):
            outcomes = dict(zip(calls, transport.outcomes([*calls.values()]), strict=True))
            assert isinstance(outcomes.pop(first), Unavailable)
            if set(outcomes.values()) == {None}:
                return
    pytest.fail(f"{second} was not served: {outcomes}")


def test_unresponsive_nodes_share_one_deadline(
    pausable_cluster: ClusterProcess, transport: SyncCluster
) -> None:
    calls = gets(transport)
    took = []
    for _ in range(10):
        transport.all([*calls.values()])  # Now it is connected to each.
        with paused(pausable_cluster, *[*calls][:2]):
            began = monotonic()
            outcomes = transport.outcomes([*calls.values()])
            took.append(monotonic() - began)
            assert [type(item) for item in outcomes[:2]] == [OutcomeUnknown] * 2
        # Waiting for each in turn takes at least this long.
        if took[-1] < 2 * SHORT_TIMEOUT.timeout:
            return
    pytest.fail(f"each batch took more than its timeout: {took}")


@both
async def test_unresponsive_node_does_not_disable_cache_on_other_nodes(
    pausable_cluster: ClusterProcess, connect, namespace: str
) -> None:
    """Otherwise the loss of one of many nodes would send all readers to the source."""
    api = connect(pausable_cluster.url, namespace=namespace, timeout=SHORT_TIMEOUT.timeout)
    cache = api.client.cache("c", ttl=LONG)

    async def request(method: Callable[..., Any], *args: Any) -> Any:
        return await (method(*args) if api.kind == "async" else asyncio.to_thread(method, *args))

    names = [str(number) for number in range(30)]
    lost = {
        name for name in names if not pausable_cluster.owner(slot_of(cache._context.entry(name)))
    }
    for name in names:
        await request(cache.set, name, "cached")
    pausable_cluster.nodes[0].pause()
    try:
        requests = (request(cache.get, name, lambda: "loaded") for name in [*lost][:3])
        assert await asyncio.gather(*requests) == ["loaded"] * 3
        assert cache.stats()["bypassed"]
        expected = {name: "loaded" if name in lost else "cached" for name in names}
        for name in set(names) - lost:
            assert await request(cache.get, name, lambda: "loaded") == "cached"
        assert await request(cache.get_many, names, _all_loaded) == expected
    finally:
        pausable_cluster.nodes[0].resume()


def _all_loaded(names: list[str]) -> dict[str, str]:
    return dict.fromkeys(names, "loaded")


def test_unresponsive_node_does_not_block_renewals_on_other_nodes(
    pausable_cluster: ClusterProcess,
) -> None:
    healthy, gone = (
        next(name for name in map(str, range(100)) if owner(pausable_cluster, name) == n)
        for n in (0, 1)
    )
    with Client.from_url(pausable_cluster.url, timeout=SHORT_TIMEOUT.timeout) as client:
        lost, kept = (client.lock(name, ttl=5.0).acquire() for name in (gone, healthy))
        until = kept._until
        pausable_cluster.nodes[1].pause()
        try:
            assert lost.wait_lost()
            assert kept._until > until  # It was renewed.
        finally:
            pausable_cluster.nodes[1].resume()


def owner(cluster: ClusterProcess, lock: str) -> int:
    return cluster.owner(slot_of(lock_keys("fp", lock).lock))


# -- slot migration


@both
async def test_slot_migrates_key_by_key(connect, cluster: ClusterProcess, namespace: str) -> None:
    api = connect(cluster.url, timeout=LONG)
    tag = f"{{{namespace}}}"
    slot = slot_of(tag)
    source = cluster.owner(slot)
    target = (source + 1) % 3
    single = connect(cluster.nodes[source].url)  # Negative control: does not follow redirects.
    for item in "abc":
        await api.command("SET", f"{tag}:{item}", item)
        assert await single.command("GET", f"{tag}:{item}") == item.encode()
    cluster.begin_move(slot, target)
    gone, stays = f"{tag}:a", f"{tag}:b"
    cluster.move_keys(source, target, gone)
    assert await api.command("GET", gone) == gone[-1:].encode()  # Follows ASK.
    assert await api.command("SET", f"{tag}:new", "n") == b"OK"
    assert await api.command("GET", stays) == stays[-1:].encode()
    with pytest.raises(ServerError, match="ASK"):
        await single.command("GET", gone)

    # A script whose keys are split between nodes waits for the migration to finish.
    def refusals() -> int:
        return sum(_count(cluster, node, "TRYAGAIN") for node in (source, target))

    before = refusals()
    both_keys = asyncio.create_task(api.run(WHO([gone, stays], [SERVER])))
    await until(lambda: refusals() > before)
    assert not both_keys.done()
    cluster.end_move(slot, source, target)
    _, answered = await both_keys
    assert answered == _run_id(cluster, target)
    assert await api.all([commands.get(f"{tag}:{item}") for item in "abc"]) == [b"a", b"b", b"c"]
    with pytest.raises(ServerError, match="MOVED"):
        await single.command("GET", stays)


@both
async def test_migration_does_not_abort_script_midway(
    connect, cluster: ClusterProcess, namespace: str
) -> None:
    """The script deletes a key and writes it again while its slot is migrating."""
    api = connect(cluster.url, timeout=LONG)
    ours, usual = f"{{{namespace}}}:ours", f"{{{namespace}}}:usual"
    slot = slot_of(ours)
    source = cluster.owner(slot)
    target = (source + 1) % 3
    single = connect(cluster.nodes[source].url)
    for key in (ours, usual):
        await api.command("SET", key, "old")
    cluster.begin_move(slot, target)
    with pytest.raises(ServerError, match="non local key"):
        await single.run(RENEW([usual]))
    with pytest.raises(ServerError, match="ASK"):  # Half of it was done: the key is gone.
        await single.command("GET", usual)
    refused = _count(cluster, source, "TRYAGAIN")
    renewing = asyncio.create_task(api.run(RENEW([ours])))
    await until(lambda: _count(cluster, source, "TRYAGAIN") > refused)
    assert await api.command("GET", ours) == b"old"
    cluster.end_move(slot, source, target)
    assert await renewing == b"OK"
    assert await api.command("GET", ours) == b"new"


def _count(cluster: ClusterProcess, node: int, error: str) -> int:
    """How often a node gave an error."""
    found = re.search(rf"errorstat_{error}:count=(\d+)".encode(), _errors(cluster, node))
    return int(found[1]) if found else 0


def _errors(cluster: ClusterProcess, *nodes: int) -> bytes:
    return b"".join(cluster.raw(node, "INFO", "errorstats") for node in nodes)


def _run_id(cluster: ClusterProcess, node: int) -> bytes:
    reply = cluster.raw(node, "INFO", "server")
    return next(line[7:] for line in reply.split(b"\r\n") if line.startswith(b"run_id:"))


@both
async def test_slots_migrate_under_traffic(
    connect, cluster: ClusterProcess, namespace: str
) -> None:
    """No call fails, none is applied twice, and each answer is the newest."""
    api = connect(cluster.url, timeout=LONG)
    keys = slots(namespace, 12)
    counts = dict.fromkeys(keys, 0)
    stop = False

    async def count(key: str) -> None:
        while not stop:
            counts[key] += 1
            assert await api.command("INCR", key) == counts[key]

    counting = [asyncio.create_task(count(key)) for key in keys]
    for move in (cluster.move, cluster.move_whole):
        for key in keys[:3]:
            seen = counts[key]
            await until(lambda key=key, seen=seen: counts[key] >= seen + 20)
            slot = slot_of(key)
            await asyncio.to_thread(move, slot, (cluster.owner(slot) + 1) % 3)
    stop = True
    await asyncio.gather(*counting)
    assert await api.all([commands.read("GET", key) for key in keys]) == [
        b"%d" % counts[key] for key in keys
    ]
    assert b"errorstat_MOVED" in _errors(cluster, 0, 1, 2)


# -- a node is lost


def use(client: Client) -> None:
    """Exercise the features of the sync client."""
    products = client.cache("threads", type=int)
    names = [f"k{number}" for number in range(20)]
    assert products.get_many(names, lambda keys: dict.fromkeys(keys, 1)) == dict.fromkeys(names, 1)
    assert [products.get(name, lambda: 2) for name in names] == [1] * 20
    mail = client.jobs("threads")

    @mail.job()
    def double(number: int) -> int:
        return number * 2

    with client.lock_all(["a", "b"], ttl=LONG), mail.worker():
        assert double.send(4).result(wait=LONG) == 8


async def test_features_survive_cluster_failover(tmp_path: Path) -> None:
    require("valkey", find_binary("valkey") is not None)
    with ClusterProcess(replicas=True, timeout=500) as cluster:
        client = AsyncClient.from_url(cluster.url, timeout=LONG)
        features = Features(client, tmp_path, replicas=1, replicated_wait=LONG)
        with Client.from_url(cluster.url, timeout=LONG) as threads:
            try:
                near = client.cache("near", near=NearOptions(ttl=3600))
                await features.core()
                await features.likes(durability="replicated")
                keys = slots("k", 30)
                await asyncio.to_thread(use, threads)
                for key in keys:
                    threads.command("SET", key, key)
                await near.set("a", 1)
                assert await near.get("a", lambda: 0) == 1
                await until(lambda: near.stats()["near"]["listening"])
                cluster.nodes[1].kill()
                await until(lambda: not near.stats()["near"]["listening"])
                for key in keys:  # Until the failover, a cache would load without caching.
                    await client._transport().run(commands.get(key))
                await until(lambda: not client._health.failing)
                await features.core()
                await until(lambda: near.stats()["near"]["listening"])  # At the new primary.
                for key in keys:
                    try:
                        assert threads.command("GET", key) == key.encode()
                    except OutcomeUnknown:  # Its socket had been used just before.
                        assert threads.command("GET", key) == key.encode()
            finally:
                await features.close()


async def test_likes_survive_slot_migration(
    cluster: ClusterProcess, namespace: str, tmp_path: Path
) -> None:
    """Every acknowledged like reaches SQL exactly once."""
    client = AsyncClient.from_url(cluster.url, namespace=namespace, timeout=LONG)
    features = Features(client, tmp_path, shards=3)
    slots_of = [slot_of(shard.keys.epoch_record) for shard in features.like_cache._shards]
    stop = False

    async def like() -> None:
        while not stop:
            await features.likes()

    liking = asyncio.create_task(like())
    try:
        for slot in slots_of * 2:
            seen = features.items
            await until(lambda seen=seen: features.items > seen or liking.done())
            await asyncio.to_thread(cluster.move, slot, (cluster.owner(slot) + 1) % 3)
        stop = True
        await liking
    finally:
        liking.cancel()
        await features.close()
