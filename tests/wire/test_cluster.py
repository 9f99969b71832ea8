"""A cluster: each call at the node of its keys, and slots that move under it (R46)."""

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
from fencepost._core.port import OtherServer
from fencepost._core.script import SERVER, Call
from fencepost.cache import NearOptions
from fencepost.cache.engine.breaker import FAILURES
from fencepost.observe import Disconnected, Hook
from fencepost.wire import handshake as hello
from fencepost.wire.address import parse_url
from fencepost.wire.cluster.aio import Cluster
from fencepost.wire.cluster.slots import Slots, slot_of, tag_within
from fencepost.wire.cluster.sync import SyncCluster
from fencepost.wire.endpoint import parse_endpoint
from fencepost.wire.options import WireOptions
from fencepost.wire.sync.server import SyncServer
from support.keys import keys_like
from support.parts import LONG, Parts
from support.require import require
from support.servers.cluster import ClusterProcess
from support.servers.valkey import ServerProcess, find_binary
from support.until import until

from .test_scripts import script

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from support.adapters.likes import Face

WHO = script("""-- who: who the caller greeted, and who answers.
-- KEYS   key…
-- ARGV   server
-- ->     both
local run_id = string.match(redis.call('INFO', 'server'), 'run_id:(%w+)')
return {ARGV[1], run_id}
""")
RENEW = script("""-- renew: take a key away, and put another value there.
-- KEYS   key
-- ->     OK
redis.call('DEL', KEYS[1])
return redis.call('SET', KEYS[1], 'new')
""")
HASTY = WireOptions(budget=1.0)
both = pytest.mark.parametrize("kind", ["async", "threads"])


def slots(namespace: str, number: int) -> list[str]:
    """Keys of one test in different slots."""
    return [f"{namespace}:{one}" for one in range(number)]


# -- the map


@pytest.mark.parametrize(
    ("url", "why"),
    [
        ("redis+cluster://", "host is missing"),
        ("redis+cluster://a,,b", "host is missing"),
        ("redis+cluster://a/1", "no databases but 0"),
        ("redis+cluster://a?db=1", "no databases but 0"),
        ("redis+cluster://a,redis://b", "stand once"),
        ("redis+cluster://ann:p@a:1,ann:p@b:1", "stand once"),
        ("redis+cluster://a?colour=red", "unknown options.*colour"),
        ("unix+cluster:///s", "is found at"),
    ],
)
def test_url_is_refused_with_the_part_that_is_wrong(url: str, why: str) -> None:
    with pytest.raises(Refused, match=why):
        AsyncClient.from_url(url)


def test_url_names_seeds_without_passwords() -> None:
    place: Any = parse_endpoint("valkey+cluster://ann:hidden@a,[::1]:7")
    assert [(one.host, one.port, one.password) for one in place.seeds] == [
        ("a", 6379, "hidden"),
        ("::1", 7, "hidden"),
    ]
    assert "hidden" not in f"{place} {place!r}"


@given(st.one_of(st.binary(max_size=20), st.text("{}ab", max_size=8)))
def test_a_slot_is_what_the_servers_say(cluster: ClusterProcess, key: str | bytes) -> None:
    assert slot_of(key) == cluster.ask(0, "CLUSTER", "KEYSLOT", key)


def test_a_tag_for_any_slots() -> None:
    for first, last in ((0, 0), (5461, 10922), (16383, 16383)):
        assert first <= slot_of(tag_within(first, last)) <= last


@both
async def test_a_server_without_a_cluster_is_refused(
    open_face: Callable[..., Face], server: ServerProcess
) -> None:
    with ServerProcess("valkey", port=0) as own:
        face = open_face(own.url.replace("redis://", "redis+cluster://"))
        with pytest.raises(Refused, match="no node of a cluster"):
            await face.command("GET", "k")
    with pytest.raises(Unavailable, match="no node of the cluster tells"):
        await open_face("redis+cluster://127.0.0.1:1").command("GET", "k")


@both
async def test_wrong_credentials_are_told_as_by_one_server(
    open_face: Callable[..., Face], cluster: ClusterProcess
) -> None:
    """Workers and candidates go on for ever after anything else."""
    url = cluster.url.replace("://", "://ann:wrong@").replace("@", "@127.0.0.1:1,")
    with pytest.raises(Denied, match="refused the credentials"):
        await open_face(url).command("GET", "k")


@both
async def test_one_server_url_of_a_node_says_what_to_give(
    open_face: Callable[..., Face], cluster: ClusterProcess, caplog: pytest.LogCaptureFixture
) -> None:
    hello._warn.cache_clear()
    face = open_face(cluster.nodes[(cluster.owner(slot_of("k")) + 1) % 3].url)
    with pytest.raises(ServerError, match=r"MOVED.*redis\+cluster://"):
        await face.command("GET", "k")
    assert "has a part of the keys alone" in caplog.text  # a SCAN would not be refused
    caplog.clear()
    await open_face(cluster.url).command("GET", "k")
    assert not caplog.text


# -- calls


@both
async def test_each_call_finds_its_node(
    open_face: Callable[..., Face], cluster: ClusterProcess, namespace: str
) -> None:
    face = open_face(cluster.url)
    keys = slots(namespace, 200)
    assert len({cluster.owner(slot_of(key)) for key in keys[:20]}) == 3
    assert await face.all([commands.raw("SET", key, key) for key in keys]) == [b"OK"] * 200
    assert await face.all([commands.get_text(key) for key in keys]) == keys
    assert await keys_like(face.command, f"{namespace}:*") == {key.encode() for key in keys}
    assert await face.command("OBJECT", "ENCODING", keys[0]) == b"embstr"
    assert await face.command("LPOS", f"{namespace}:none", "x") is None  # a node says where
    assert await face.command("BITOP", "NOT", f"{{{keys[0]}}}", keys[0]) == len(keys[0])
    assert await face.command("PING") == b"PONG"
    stamps = await face.all([WHO([key], [SERVER]) for key in keys[:20]])
    assert len({answered for _, answered in stamps}) == 3
    assert all(stamp.startswith(answered + b":") for stamp, answered in stamps)


@both
async def test_keys_of_several_slots_are_refused_whole(
    open_face: Callable[..., Face], cluster: ClusterProcess, namespace: str
) -> None:
    face = open_face(cluster.url)
    one, other = slots(namespace, 2)
    for words in (("MSET", one, 1, other, 1), ("DEL", one, other)):
        with pytest.raises(Refused, match="hash tag"):
            await face.command(*words)
    assert await face.command("GET", one) is None
    for verb in ("KEYS", "FLUSHALL", "DBSIZE"):
        with pytest.raises(Refused, match="SCAN goes over all"):
            await face.command(verb, "*")


@both
async def test_more_than_a_slice_in_one_batch(
    open_face: Callable[..., Face], cluster: ClusterProcess, namespace: str
) -> None:
    face = open_face(cluster.url, budget=LONG)
    keys = slots(namespace, 30)
    big = "x" * 100_000
    calls = [commands.raw("SETRANGE", keys[n % 30], 0, f"{n}:{big}") for n in range(90)]
    assert await face.all(calls) == [len(f"{n}:{big}") for n in range(90)]
    asked = [commands.read("GETRANGE", keys[n % 30], 0, 1) for n in range(3000)]
    assert await face.all(asked) == [f"{60 + n % 30}".encode() for n in range(3000)]


async def test_a_call_that_is_not_sent_leaves_no_other_without_its_reply(
    cluster: ClusterProcess, namespace: str
) -> None:
    keys = slots(namespace, 10)
    told: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: told.append(context))
    async with AsyncClient.from_url(cluster.url) as client:
        for key in keys:
            await client.command("SET", key, "text")
        wrong = [commands.raw("INCR", key) for key in keys]
        elsewhere = Call[Any]("get", ("GET", keys[0]), commands.same, only="a server that is gone")
        with pytest.raises(ServerError, match="not an integer"):  # the first, when all are answered
            await client.port.all([*wrong, elsewhere])
        with pytest.raises(OtherServer):
            await client.port.all([elsewhere, *wrong])
        await client.command("PING")
    gc.collect()
    assert not told


@both
async def test_a_closed_client_refuses_at_every_node(
    open_face: Callable[..., Face], cluster: ClusterProcess, namespace: str
) -> None:
    face, keys = open_face(cluster.url), slots(namespace, 10)
    await face.command("GET", keys[0])
    await face.close()
    for key in keys:
        with pytest.raises(ClientClosed):
            await face.command("GET", key)


async def test_one_client_on_several_loops_at_once(cluster: ClusterProcess, namespace: str) -> None:
    client = AsyncClient.from_url(cluster.url)
    keys = slots(namespace, 50)

    async def work() -> int:
        return len([await client.command("INCR", key) for key in keys])

    others = [asyncio.to_thread(asyncio.run, work()) for _ in range(3)]
    assert await asyncio.gather(work(), *others) == [50] * 4
    assert await client.command("GET", keys[0]) == b"4"
    await client.aclose()


def test_who_is_sent_on_goes_together(
    cluster: ClusterProcess, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All but a third of a first batch, whose map is not known; one by one they would take a round trip each."""
    alone: list[Any] = []
    careful = SyncServer.carry_on

    def counted(self: SyncServer, call: Any, *args: Any) -> Any:
        alone.append(call)
        return careful(self, call, *args)

    monkeypatch.setattr(SyncServer, "carry_on", counted)
    keys = slots(namespace, 300)
    place = Slots(tuple(parse_url(one.url) for one in cluster.nodes))
    way = SyncCluster(place, WireOptions(budget=LONG), Hook())
    assert way.all([commands.raw("SET", key, key) for key in keys]) == [b"OK"] * 300
    assert not alone
    assert len({way.nodes.of(key) for key in keys}) == 3
    way.close()


@both
async def test_a_node_that_has_left_is_let_go_of(
    cluster: ClusterProcess, namespace: str, kind: str
) -> None:
    """Once nothing is under way to it; a call that is sent there again opens a connection of its own."""
    keys = slots(namespace, 30)
    place = Slots(tuple(parse_url(one.url) for one in cluster.nodes))
    options = WireOptions(budget=LONG)
    ended: list[Any] = []

    def listen(event: Any) -> None:
        """Does what a call would do, whenever a connection ends."""
        if isinstance(event, Disconnected):
            ended.append(way.nodes.next_for(commands.get("any"), place, None))

    hook = Hook(listen)
    way = Cluster(place, options, hook) if kind == "async" else SyncCluster(place, options, hook)

    async def answer(key: str) -> Any:
        reply = way.run(commands.get(key))
        return await reply if asyncio.iscoroutine(reply) else reply

    async def answers() -> set[Any]:
        return {await answer(key) for key in keys}

    assert await answers() == {None}
    nodes, ranges = way.nodes, place.ranges
    place.look_soon = lambda: None  # type: ignore[method-assign]  # the map is what this test says
    assert await answers() == {None}
    assert len(nodes.known) == 3
    gone = ranges[0].primary
    left: Any = nodes.known[gone]
    assert left.linked

    def without() -> None:
        """By a new map the first node has no slots; whoever meets an error looks at it."""
        place.ranges = ranges[1:]
        nodes.next_for(commands.get("any"), place, None)

    busy = left._main if kind == "async" else left
    field = "turns" if kind == "async" else "_places"
    setattr(busy, field, getattr(busy, field) + 1)
    without()
    assert gone in nodes.known  # somebody is on the way there
    setattr(busy, field, getattr(busy, field) - 1)
    place.ranges = ranges
    nodes.next_for(commands.get("any"), place, None)
    assert await answers() == {None}
    without()
    assert set(nodes.known) == {one.primary for one in ranges[1:]}
    assert not left.linked
    assert ended
    assert await answers() == {None}  # it was no lie: the others send on to it
    assert gone in nodes.known
    if isinstance(way, Cluster):
        await way.aclose()
    else:
        way.close()


# -- nodes that are silent


@pytest.fixture
def way(hurt: ClusterProcess) -> Iterator[SyncCluster]:
    """Of threads, to nodes that may be stopped."""
    way = SyncCluster(Slots(tuple(parse_url(one.url) for one in hurt.nodes)), HASTY, Hook())
    way.run(commands.get("any"))  # now it knows the map, and speaks to one of them
    yield way
    way.close()


@pytest.fixture(scope="module")
def hurt() -> Iterator[ClusterProcess]:
    """It gives up no node, however long that is silent."""
    require("valkey", find_binary("valkey") is not None)
    with ClusterProcess(timeout=600_000) as cluster:
        yield cluster


@contextlib.contextmanager
def silent(cluster: ClusterProcess, *servers: SyncServer) -> Iterator[None]:
    """These nodes keep their sockets and answer nothing."""
    ports = {one._locate().port for one in servers}
    nodes = [one for one in cluster.nodes if one.port in ports]
    assert len(nodes) == len(servers)
    for node in nodes:
        node.pause()
    try:
        yield
    finally:
        for node in nodes:
            node.resume()


def gets(way: SyncCluster) -> dict[SyncServer, Any]:
    """A read for each node, in the order in which they are sent to."""
    calls = {way.nodes.of(tag): commands.get(tag) for tag in way.place.primaries().values()}
    return {node: calls[node] for node in sorted(calls, key=id)}


def test_a_node_that_is_not_reached_leaves_time_for_the_others(
    hurt: ClusterProcess, way: SyncCluster
) -> None:
    calls = gets(way)
    first, second = (node for node in calls if not node.linked)
    with silent(hurt, first):
        # A starved machine may need more than one try; a node that is not served never has an answer.
        for _ in range(10):
            outcomes = dict(zip(calls, way.outcomes([*calls.values()]), strict=True))
            assert isinstance(outcomes.pop(first), Unavailable)
            if set(outcomes.values()) == {None}:
                return
    pytest.fail(f"{second} was not served: {outcomes}")


def test_silent_nodes_are_waited_for_together(hurt: ClusterProcess, way: SyncCluster) -> None:
    calls = gets(way)
    took = []
    for _ in range(10):
        way.all([*calls.values()])  # now it is connected to each
        with silent(hurt, *[*calls][:2]):
            began = monotonic()
            outcomes = way.outcomes([*calls.values()])
            took.append(monotonic() - began)
            assert [type(one) for one in outcomes[:2]] == [OutcomeUnknown] * 2
        if took[-1] < 2 * HASTY.budget:  # the least that one after the other would take
            return
    pytest.fail(f"each batch took more than its budget: {took}")


@both
async def test_a_silent_node_keeps_no_cache_from_the_others(
    hurt: ClusterProcess, open_face: Callable[..., Face], namespace: str
) -> None:
    """Else the loss of one of many nodes would send all readers to the source."""
    face = open_face(hurt.url, namespace=namespace, budget=HASTY.budget)
    cache = face.client.cache("c", ttl=LONG)

    async def ask(method: Callable[..., Any], *words: Any) -> Any:
        return await (method(*words) if face.kind == "async" else asyncio.to_thread(method, *words))

    names = [str(number) for number in range(30)]
    lost = {name for name in names if not hurt.owner(slot_of(cache._region.entry(name)))}
    for name in names:
        await ask(cache.set, name, "cached")
    hurt.nodes[0].pause()
    try:
        asking = (ask(cache.get, name, lambda: "loaded") for name in [*lost][:FAILURES])
        assert await asyncio.gather(*asking) == ["loaded"] * FAILURES
        assert cache.stats()["bypassed"]
        expected = {name: "loaded" if name in lost else "cached" for name in names}
        for name in set(names) - lost:
            assert await ask(cache.get, name, lambda: "loaded") == "cached"
        assert await ask(cache.get_many, names, _all_loaded) == expected
    finally:
        hurt.nodes[0].resume()


def _all_loaded(names: list[str]) -> dict[str, str]:
    return dict.fromkeys(names, "loaded")


def test_a_silent_node_ends_no_lease_of_another(hurt: ClusterProcess) -> None:
    here, gone = (
        next(name for name in map(str, range(100)) if owner(hurt, name) == n) for n in (0, 1)
    )
    with Client.from_url(hurt.url, budget=HASTY.budget) as client:
        lost, kept = (client.lock(name, ttl=5.0).acquire() for name in (gone, here))
        until = kept.until
        hurt.nodes[1].pause()
        try:
            assert lost.wait_lost()
            assert kept.until > until  # it was prolonged meanwhile
        finally:
            hurt.nodes[1].resume()


def owner(cluster: ClusterProcess, lock: str) -> int:
    return cluster.owner(slot_of(lock_keys("fp", lock).lock))


# -- R46: slots that move


@both
async def test_r46_a_slot_moves_key_by_key(
    open_face: Callable[..., Face], cluster: ClusterProcess, namespace: str
) -> None:
    face = open_face(cluster.url, budget=LONG)
    tag = f"{{{namespace}}}"
    slot = slot_of(tag)
    source = cluster.owner(slot)
    there = (source + 1) % 3
    alone = open_face(cluster.nodes[source].url)  # the control: it follows nobody
    for one in "abc":
        await face.command("SET", f"{tag}:{one}", one)
        assert await alone.command("GET", f"{tag}:{one}") == one.encode()
    cluster.begin_move(slot, there)
    gone, stays = f"{tag}:a", f"{tag}:b"
    cluster.move_keys(source, there, gone)
    assert await face.command("GET", gone) == gone[-1:].encode()  # asked for, over there
    assert await face.command("SET", f"{tag}:new", "n") == b"OK"
    assert await face.command("GET", stays) == stays[-1:].encode()
    with pytest.raises(ServerError, match="ASK"):
        await alone.command("GET", gone)
    # A script that has one key here and one there waits for the rest to come.
    both_keys = asyncio.create_task(face.run(WHO([gone, stays], [SERVER])))
    await until(lambda: b"errorstat_TRYAGAIN" in _errors(cluster, source, there))
    assert not both_keys.done()
    cluster.end_move(slot, source, there)
    _, answered = await both_keys
    assert answered == _run_id(cluster, there)  # by who has it now
    assert await face.all([commands.get(f"{tag}:{one}") for one in "abc"]) == [b"a", b"b", b"c"]
    with pytest.raises(ServerError, match="MOVED"):
        await alone.command("GET", stays)


@both
async def test_r46_a_script_is_not_stopped_midway(
    open_face: Callable[..., Face], cluster: ClusterProcess, namespace: str
) -> None:
    """It empties a key and uses it again, while that key's slot is on its way."""
    face = open_face(cluster.url, budget=LONG)
    ours, usual = f"{{{namespace}}}:ours", f"{{{namespace}}}:usual"
    slot = slot_of(ours)
    source = cluster.owner(slot)
    there = (source + 1) % 3
    alone = open_face(cluster.nodes[source].url)
    for key in (ours, usual):
        await face.command("SET", key, "old")
    cluster.begin_move(slot, there)
    with pytest.raises(ServerError, match="non local key"):
        await alone.run(RENEW([usual]))
    with pytest.raises(ServerError, match="ASK"):  # half of it was done: the key is gone
        await alone.command("GET", usual)
    refused = _count(cluster, source, "TRYAGAIN")
    renewing = asyncio.create_task(face.run(RENEW([ours])))
    await until(lambda: _count(cluster, source, "TRYAGAIN") > refused)
    assert await face.command("GET", ours) == b"old"
    cluster.end_move(slot, source, there)
    assert await renewing == b"OK"
    assert await face.command("GET", ours) == b"new"


def _count(cluster: ClusterProcess, node: int, error: str) -> int:
    """How often a node gave an error."""
    found = re.search(rf"errorstat_{error}:count=(\d+)".encode(), _errors(cluster, node))
    return int(found[1]) if found else 0


def _errors(cluster: ClusterProcess, *nodes: int) -> bytes:
    return b"".join(cluster.raw(node, "INFO", "errorstats") for node in nodes)


def _run_id(cluster: ClusterProcess, node: int) -> bytes:
    said = cluster.raw(node, "INFO", "server")
    return next(line[7:] for line in said.split(b"\r\n") if line.startswith(b"run_id:"))


@both
async def test_r46_slots_move_under_traffic(
    open_face: Callable[..., Face], cluster: ClusterProcess, namespace: str
) -> None:
    """No call fails, none is applied twice, and each answer is the newest."""
    face = open_face(cluster.url, budget=LONG)
    keys = slots(namespace, 12)
    counts = dict.fromkeys(keys, 0)
    stop = False

    async def count(key: str) -> None:
        while not stop:
            counts[key] += 1
            assert await face.command("INCR", key) == counts[key]

    counting = [asyncio.create_task(count(key)) for key in keys]
    for move in (cluster.move, cluster.move_whole):
        for key in keys[:3]:
            seen = counts[key]
            await until(lambda key=key, seen=seen: counts[key] >= seen + 20)
            slot = slot_of(key)
            await asyncio.to_thread(move, slot, (cluster.owner(slot) + 1) % 3)
    stop = True
    await asyncio.gather(*counting)
    assert await face.all([commands.read("GET", key) for key in keys]) == [
        b"%d" % counts[key] for key in keys
    ]
    assert b"errorstat_MOVED" in _errors(cluster, 0, 1, 2)


# -- a node is lost


def use(client: Client) -> None:
    """The parts of threads; the others have the same code below."""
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


async def test_every_part_on_a_cluster_and_after_a_failover(tmp_path: Path) -> None:
    require("valkey", find_binary("valkey") is not None)
    with ClusterProcess(replicas=True, timeout=500) as cluster:
        client = AsyncClient.from_url(cluster.url, budget=LONG)
        parts = Parts(client, tmp_path, replicas=1, replicated_wait=LONG)
        with Client.from_url(cluster.url, budget=LONG) as threads:
            try:
                near = client.cache("near", near=NearOptions(ttl=3600))
                await parts.all()
                await parts.likes(durability="replicated")
                keys = slots("k", 30)
                await asyncio.to_thread(use, threads)
                for key in keys:
                    threads.command("SET", key, key)
                await near.set("a", 1)
                assert await near.get("a", lambda: 0) == 1
                await until(lambda: near.stats()["near"]["listening"])
                cluster.nodes[1].kill()
                await until(lambda: not near.stats()["near"]["listening"])
                await parts.all()
                await until(lambda: near.stats()["near"]["listening"])  # at the new primary
                for key in keys:
                    try:
                        assert threads.command("GET", key) == key.encode()
                    except OutcomeUnknown:  # its socket had been used just before
                        assert threads.command("GET", key) == key.encode()
            finally:
                await parts.close()


async def test_r46_likes_while_their_slots_move(
    cluster: ClusterProcess, namespace: str, tmp_path: Path
) -> None:
    """Each answered like is in SQL in the end, once, whichever node had it on the way."""
    client = AsyncClient.from_url(cluster.url, namespace=namespace, budget=LONG)
    parts = Parts(client, tmp_path, shards=3)
    slots_of = [slot_of(shard.keys.opening) for shard in parts.hearts._shards]
    stop = False

    async def like() -> None:
        while not stop:
            await parts.likes()

    liking = asyncio.create_task(like())
    try:
        for slot in slots_of * 2:
            seen = parts.items
            await until(lambda seen=seen: parts.items > seen or liking.done())
            await asyncio.to_thread(cluster.move, slot, (cluster.owner(slot) + 1) % 3)
        stop = True
        await liking
    finally:
        liking.cancel()
        await parts.close()
