"""A near cache on a real server: what is heard, what is not, and what happens when nothing is."""

from __future__ import annotations

import math
import random
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import pytest

from fencepost import AsyncClient, Client
from fencepost._core.aio import clock
from fencepost.cache import Cache, Loaded, NearOptions
from fencepost.cache.near import Copy, Near
from fencepost.cache.reader import Ticks
from fencepost.errors import Refused, Unavailable
from fencepost.local.s3fifo import SATURATION
from fencepost.wire.address import parse_url
from fencepost.wire.cluster.slots import slot_of
from fencepost.wire.options import WireOptions
from fencepost.wire.push.tracking import Tracker
from support.servers.cluster import ClusterProcess
from support.servers.proxy import Proxy
from support.servers.valkey import ServerProcess
from support.until import until, until_sync

LONG = NearOptions(ttl=3600.0, values="shared")


def near_of(cache: Any) -> Near:
    near = cache._near
    assert near is not None
    return near


def hold(cache: Cache[Any], key: str) -> Any:
    """Read until it is held."""
    found = None

    def held() -> bool:
        nonlocal found
        found = cache.get(key, lambda: 1)
        return key in near_of(cache).held

    until_sync(held)
    return found


def test_what_is_held_needs_no_server_and_a_change_elsewhere_is_heard_of(
    server_url: str, open_client: Callable[..., Client]
) -> None:
    mine = open_client(server_url).cache("products", near=LONG)
    other = open_client(server_url).cache("products")
    assert hold(mine, "k") == 1
    before = mine.stats()["hits"]
    for _ in range(10):
        assert mine.get("k", lambda: 2) == 1
    assert mine.stats()["hits"] == before  # the server was not asked
    for value in (5, 6, 7):
        other.set("k", value)
        until_sync(lambda value=value: mine.get("k", lambda: 0) == value)
        hold(mine, "k")
    other.invalidate("k")
    until_sync(lambda: mine.get("k", lambda: 8) == 8)
    assert mine.stats()["near"]["drops"] >= 4


@pytest.mark.parametrize("usual", [False, True], ids=["ours", "usual"])
def test_changes_are_heard_of_on_every_node_of_a_cluster(
    cluster: ClusterProcess, open_client: Callable[..., Client], usual: bool
) -> None:
    """Who listens at one node hears of a third, and holds the rest for good."""
    client = open_client(cluster.url)
    if usual:
        client.lock_services()._locate = parse_url(cluster.nodes[0].url)
    mine, other = client.cache("products", near=LONG), open_client(cluster.url).cache("products")
    keys = [f"k{number}" for number in range(30)]
    for key in keys:
        hold(mine, key)
    for key in keys:
        other.set(key, 2)
    owners = {key: cluster.owner(slot_of(mine._region.entry(key))) for key in keys}
    heard = [key for key in keys if not usual or owners[key] == 0]
    until_sync(lambda: all(mine.get(key, lambda: 0) == 2 for key in heard))
    assert [key for key in keys if mine.get(key, lambda: 0) == 1] == [
        key for key in keys if key not in heard
    ]
    assert set(owners.values()) == {0, 1, 2}


async def test_the_async_face_holds_and_hears_too(
    server_url: str, namespace: str, open_client: Callable[..., Client]
) -> None:
    other = open_client(server_url).cache("products")
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        mine = client.cache("products", near=LONG)
        near = near_of(mine)
        values = []
        while "k" not in near.held:
            values.append(await mine.get("k", lambda: 1))
        other.set("k", 2)
        await until(lambda: "k" not in near.held)
        assert await mine.get("k", lambda: 1) == 2
        assert set(values) == {1}
        await mine.set("k", 3)
        assert await mine.get("k", lambda: 1) == 3
        near.held.set("k", Copy("wrong", b"", 0.0))
        assert await mine.get("k", lambda: 1) == "wrong"  # it is asked first …
        assert await mine.get("k", lambda: 1, consistency="server") == 3  # … unless it may not be
    assert not near.listening
    assert len(near.held) == 0


def test_own_changes_are_seen_at_once(server_url: str, open_client: Callable[..., Client]) -> None:
    cache = open_client(server_url).cache("products", near=LONG)
    source = {"k": 0}
    hold(cache, "k")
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


def test_redisson_6065_a_read_may_be_forced(
    server_url: str, open_client: Callable[..., Client]
) -> None:
    """redisson#6065: "some invalidations are missed, how do I force a read?"."""
    cache = open_client(server_url).cache("products", near=LONG)
    hold(cache, "k")
    near_of(cache).held.set("k", Copy("missed", b"", 0.0))
    assert cache.get("k", lambda: 0) == "missed"
    assert cache.get("k", lambda: 0, consistency="server") == 1


def test_redisson_4653_a_lost_link_empties_it_and_it_hears_again(
    server: ServerProcess, open_client: Callable[..., Client]
) -> None:
    """redisson#4653, #5208: what was subscribed was lost with the connection, and what was held stayed."""
    with Proxy(server) as proxy:
        mine = open_client(proxy.url).cache("products", near=LONG)
        other = open_client(server.url).cache("products")
        near = near_of(mine)
        for round_ in range(1, 4):
            for number in range(20):
                hold(mine, str(number))
            proxy.cut()
            until_sync(lambda round_=round_: near.losses == round_)
            until_sync(lambda: near.listening)
            assert len(near.held) == 0
            other.set("3", round_ * 100)
            hold(mine, "3")
            until_sync(lambda round_=round_: mine.get("3", lambda: 0) == round_ * 100)


def test_redis_py_3600_an_invalidation_on_another_connection_holds_nobody_up(
    server_url: str, open_client: Callable[..., Client]
) -> None:
    """redis-py#3600: a read hung when its invalidation came on another connection. Ours always does."""
    mine = open_client(server_url).cache("products", near=LONG)
    other = open_client(server_url).cache("products")
    hold(mine, "0")
    stop = threading.Event()

    def write() -> None:
        number = 0
        while not stop.is_set():
            number += 1
            other.set(str(number % 5), number)

    def read(seed: int) -> int:
        dice = random.Random(seed)
        return sum(mine.get(str(dice.randrange(5)), lambda: 0) is not None for _ in range(400))

    writer = threading.Thread(target=write)
    writer.start()
    try:
        with ThreadPoolExecutor(4) as pool:
            assert list(pool.map(read, range(4))) == [400] * 4
    finally:
        stop.set()
        writer.join()


class Usual:
    """The usual client: what was read is held."""

    def __init__(self, near: Near) -> None:
        self._near = near

    def keep(self, key: str, mark: object, value: Any, asked: float, fresh: float) -> bool:
        self._near.held.set(key, value)
        return True

    def __getattr__(self, name: str) -> Any:
        return getattr(self._near, name)


@pytest.mark.parametrize("usual", [False, True], ids=["ours", "usual"])
def test_an_answer_that_was_overtaken_on_its_way(
    server: ServerProcess, open_client: Callable[..., Client], usual: bool
) -> None:
    """The answer is kept back until its invalidation was heard; the usual client then holds it for good."""
    with Proxy(server) as proxy:
        client = open_client(proxy.url)
        client.lock_services()._locate = lambda: parse_url(
            server.url
        )  # its tracker comes round the proxy
        mine = client.cache("products", near=LONG)
        other = open_client(server.url).cache("products")
        near = near_of(mine)
        hold(mine, "k")
        if usual:
            mine._near = Usual(near)  # type: ignore[assignment]
        near.held.delete("k")
        drops = near.drops
        proxy.hold("reply", "GET")
        with ThreadPoolExecutor(1) as pool:
            reading = pool.submit(mine.get, "k", lambda: 0)
            proxy.wait(lambda: proxy.waiting > 0)
            other.set("k", 2)
            until_sync(lambda: near.drops > drops)
            proxy.release("reply")
            assert reading.result() == 1  # it began before
        held = near.get("k")
        assert (held.value if held else None) == (1 if usual else None)
        assert mine.get("k", lambda: 0, consistency="server") == 2


def test_a_silent_connection_is_given_up(server: ServerProcess) -> None:
    """Nothing ends it, and nothing comes: it is asked, and does not answer."""
    near = Near(LONG, lambda key: key)
    with Proxy(server) as proxy:
        tracker = Tracker(lambda: parse_url(proxy.url), WireOptions(), "p:", near, beat=0.2)
        tracker.start()
        try:
            until_sync(lambda: near.listening)
            proxy.hold("reply", "PING")
            until_sync(lambda: near.losses == 1)
            proxy.release("reply")
            until_sync(lambda: near.listening)
        finally:
            tracker.close()
    assert not near.listening


# -- servers that know RESP2 only --------------------------------------------------------------------


@pytest.fixture(scope="module")
def own() -> Iterator[ServerProcess]:
    """A server whose users may be changed, and whose data may be dropped."""
    with ServerProcess() as server:
        with Client.from_url(server.url) as client:
            client.command("ACL", "SETUSER", "old", "on", ">pw", "~*", "&*", "+@all", "-hello")
            words = ("on", ">pw", "~*", "&*", "+@all", "-client|tracking")
            client.command("ACL", "SETUSER", "deaf", *words)
        yield server


def as_user(server: ServerProcess, user: str) -> str:
    return server.url.replace("://", f"://{user}:pw@")


def trackers(client: Client) -> list[str]:
    """The ids of connections that track, or are told in their name."""
    lines = client.command("CLIENT", "LIST").decode().splitlines()
    rows = [dict(one.partition("=")[::2] for one in line.split()) for line in lines]
    return [row["id"] for row in rows if "t" in row["flags"]]


def test_without_resp3_changes_come_as_messages(
    own: ServerProcess, open_client: Callable[..., Client]
) -> None:
    mine = open_client(as_user(own, "old")).cache("products", near=LONG)
    other_client = open_client(own.url)
    other = other_client.cache("products")
    near = near_of(mine)
    assert hold(mine, "k") == 1
    other.set("k", 2)
    until_sync(lambda: mine.get("k", lambda: 0) == 2)
    hold(mine, "k")
    # The second connection, in whose name they are told, ends: nobody says so on the first.
    (tracking,) = trackers(other_client)
    other_client.command("CLIENT", "KILL", "ID", tracking)
    until_sync(lambda: near.losses == 1)
    until_sync(lambda: near.listening)
    other.set("k", 3)
    until_sync(lambda: mine.get("k", lambda: 0) == 3)


def test_a_server_that_will_not_track_is_told_once_and_asked_each_time(
    own: ServerProcess, open_client: Callable[..., Client], caplog: pytest.LogCaptureFixture
) -> None:
    mine = open_client(as_user(own, "deaf")).cache("products", near=LONG)
    near = near_of(mine)
    mine.get("k", lambda: 1)
    until_sync(lambda: "can't tell of changes" in caplog.text)
    for _ in range(3):
        mine.get("k", lambda: 1)
    assert not near.listening
    assert len(near.held) == 0


def test_flushed_data_is_heard_of(own: ServerProcess, open_client: Callable[..., Client]) -> None:
    client = open_client(own.url)
    mine = client.cache("products", near=LONG)
    hold(mine, "k")
    client.command("FLUSHALL")
    until_sync(lambda: len(near_of(mine).held) == 0)
    assert mine.get("k", lambda: 9) == 9


# -- what is held, and how ---------------------------------------------------------------------------


def test_only_what_needs_no_judging_is_held(
    server_url: str, open_client: Callable[..., Client]
) -> None:
    cache = open_client(server_url).cache("products", near=LONG)
    hold(cache, "plain")
    for _ in range(3):
        cache.get("none", lambda: None)
        cache.get("tagged", lambda: 1, tags=["t"])
        cache.get("tagged by its loader", lambda: Loaded(1, tags=("t",)))
    # Word of its own publication may come late, and drop it once more.
    until_sync(lambda: (hold(cache, "plain"), set(near_of(cache).held._table) == {"plain"})[1])
    with pytest.raises(Refused):
        cache.get("", lambda: 1)


def test_values_are_copied_unless_they_may_be_shared(
    server_url: str, open_client: Callable[..., Client]
) -> None:
    client = open_client(server_url)
    for values in ("copied", "shared"):
        near = NearOptions(ttl=3600.0, values=values)  # type: ignore[arg-type]
        cache: Any = client.cache(values, near=near)
        until_sync(lambda cache=cache: (cache.get("k", lambda: [1]), "k" in near_of(cache).held)[1])
        first, second = cache.get("k", lambda: [1]), cache.get("k", lambda: [1])
        assert first == second == [1]
        assert (first is second) == (values == "shared")


def test_nothing_is_given_that_was_not_current_within_its_ttl() -> None:
    """Counted from before the server was asked, whatever is heard."""
    now = 100.0
    near = Near(NearOptions(ttl=5.0), lambda key: key, now=lambda: now)
    near.found()
    mark = near.mark("k")
    asked = now
    now += 3  # a slow answer
    assert mark is not None
    assert near.keep("k", mark, "v", asked, fresh=60.0)
    now += 1.9
    assert near.get("k") == "v"
    now += 0.2
    assert near.get("k") is None
    late = near.mark("k")
    assert late is not None
    now += 6
    assert not near.keep("k", late, "v", now - 6, fresh=60.0)
    ended = near.mark("k")
    assert ended is not None
    assert near.keep("k", ended, "v", now, fresh=1.0)  # the entry's own end comes first
    now += 1.1
    assert near.get("k") is None


def test_many_who_ask_first_begin_one_tracker() -> None:
    for _ in range(50):
        started: list[int] = []
        near = Near(LONG, lambda key: key, lambda started=started: started.append(1))
        barrier = threading.Barrier(4)

        def ask(near: Near = near, barrier: threading.Barrier = barrier) -> None:
            barrier.wait()
            near.mark("k")

        with ThreadPoolExecutor(4) as pool:
            for one in [pool.submit(ask) for _ in range(4)]:
                one.result()
        assert started == [1]


def test_a_forked_child_holds_nothing_until_it_listens_itself() -> None:
    started: list[int] = []
    near = Near(LONG, lambda key: key, lambda: started.append(1))
    near.mark("k")
    near.found()
    near._begin()  # what a fork does
    assert not near.listening
    assert near.mark("k") is None
    assert len(started) == 2


@pytest.mark.parametrize(
    "options",
    [{"maxsize": 0}, {"maxsize": 1.5}, {"ttl": 0}, {"ttl": True}, {"ttl": 1e9}, {"policy": "arc"},
     {"values": "mine"}],
)  # fmt: skip
def test_what_cannot_work_is_refused(options: Any, open_client: Callable[..., Client]) -> None:
    with pytest.raises(Refused, match="near"):
        NearOptions(**options)
    with pytest.raises(Refused, match="NearOptions"):
        open_client("redis://127.0.0.1:1").cache("products", near={"ttl": 5})


def test_every_read_finds_what_is_held(server_url: str, open_client: Callable[..., Client]) -> None:
    """A value that the server does not have tells where an answer came from."""
    for values in ("shared", "copied"):
        near = NearOptions(ttl=3600.0, values=values)  # type: ignore[arg-type]
        cache: Any = open_client(server_url).cache(values, near=near)
        other = open_client(server_url).cache(values)
        hold(cache, "k")
        entry = cache.entry("k", lambda: 0)
        assert cache.peek("k", consistency="server") == entry
        held = near_of(cache).held
        copy = held.get("k")
        here = Copy(b"\x07" if values == "copied" else 7, copy.head, copy.as_of)

        def put(held: Any = held, here: Copy = here) -> None:
            held.set("k", here)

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


def test_a_read_whose_options_are_misspelled_is_refused(
    server_url: str, open_client: Callable[..., Client]
) -> None:
    """Also where what is held would have answered; a reader is refused when it is made."""
    cache: Any = open_client(server_url).cache("products", near=LONG)
    hold(cache, "k")
    for read in (
        lambda **how: cache.get("k", lambda: 0, **how),
        lambda **how: cache.entry("k", lambda: 0, **how),
        lambda **how: cache.peek("k", **how),
        lambda **how: cache.get_many(["k"], dict, **how),
        lambda **how: cache.reader(lambda key: 0, **how),
    ):
        with pytest.raises(TypeError, match="tgas"):
            read(tgas=["t"])
        with pytest.raises(Refused, match="near or server"):
            read(consistency="sever")
        with pytest.raises(Refused, match="list of texts"):
            read(tags="shop")


def test_what_is_loaded_without_the_server_stands_in_order_too(
    server_url: str, open_client: Callable[..., Client]
) -> None:
    cache: Any = open_client(server_url).cache("products")
    for _ in range(2):
        cache.get("b", lambda: 1)

    async def away() -> None:
        raise Unavailable("the server died in the middle")

    cache._agree = away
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


@pytest.mark.parametrize("way", ["get", "entry", "peek", "get_many", "reader"])
def test_every_read_leaves_a_mark_and_holds_what_the_server_said(
    server: ServerProcess, open_client: Callable[..., Client], way: str
) -> None:
    """The answer is kept back until its invalidation was heard: then it is not held, else it is."""
    with Proxy(server) as proxy:
        client = open_client(proxy.url)
        client.lock_services()._locate = lambda: parse_url(server.url)
        mine = client.cache("products", near=LONG)
        other = open_client(server.url).cache("products")
        near = near_of(mine)
        other.set("k", 1)
        reader = mine.reader(lambda key: 0)

        def settle() -> None:
            """What was changed before is heard of: words come in order."""
            hold(mine, "other")
            other.set("other", 1)
            until_sync(lambda: "other" not in near.held)

        def read() -> Any:
            match way:
                case "get":
                    return mine.get("k", lambda: 0)
                case "entry":
                    return mine.entry("k", lambda: 0).value
                case "peek":
                    found = mine.peek("k")
                    return found and found.value
                case "get_many":
                    return mine.get_many(["k"], dict)["k"]
            return reader("k")

        settle()
        drops = near.drops
        proxy.hold("reply", "GET")
        with ThreadPoolExecutor(1) as pool:
            reading = pool.submit(read)
            proxy.wait(lambda: proxy.waiting > 0)
            other.set("k", 2)
            until_sync(lambda: near.drops > drops)
            proxy.release("reply")
            assert reading.result() == 1
        assert "k" not in near.held
        settle()
        assert read() == 2
        assert "k" in near.held  # at its first read
        other.set("k", 3)
        until_sync(lambda: read() == 3)


async def test_a_reader_reads_as_get_does(
    server_url: str, namespace: str, open_client: Callable[..., Client]
) -> None:
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        asked: list[str] = []

        async def load(key: str) -> str:
            asked.append(key)
            return key.upper()

        for name, options in (("far", None), ("near", LONG)):
            cache: Any = client.cache(name, near=options)
            read = cache.reader(load)
            assert [await read(key) for key in ("a", "b", "a")] == ["A", "B", "A"]
            assert asked == ["a", "b"]
            asked.clear()
        near = near_of(cache)
        while "a" not in near.held:
            await read("a")
        near.held.set("a", Copy("here", b"", 0.0))
        assert await read("a") == "here"
        with pytest.raises(Refused):
            await read(1)


class Unset(Ticks):
    """Only the test sets it."""

    def start(self) -> None: ...


def test_a_reader_gives_nothing_after_its_end_while_its_clock_is_set(
    server_url: str, open_client: Callable[..., Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    """And where that ends: nobody sets it, for the process was stopped. `get` has the machine's clock."""
    ticks = Unset()
    monkeypatch.setattr("fencepost.cache.reader.TICKS", ticks)
    cache = open_client(server_url).cache("products", near=LONG)
    read = cache.reader(lambda key: 0)
    hold(cache, "k")
    near = near_of(cache)

    def given(ends: float, soon: float) -> Any:
        """What a reader gives, by when the entry ends and what its clock says, both from now."""
        near.held.set("k", Copy("held", b"", 0.0))
        near.held.table["k"].ends = clock() + ends
        ticks.soon = clock() + soon
        near.look_again()
        return read("k")

    assert given(ends=1000, soon=math.inf) == "held"  # by the machine's clock
    assert given(ends=-1, soon=math.inf) == 1
    assert given(ends=1000, soon=0) == "held"
    assert given(ends=-1, soon=0) == 1
    assert given(ends=-1, soon=-2000) == "held"
    assert cache.get("k", lambda: 0) == 1


def test_what_is_ready_is_given_until_a_tick(
    server_url: str, open_client: Callable[..., Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only what was hit often enough, and what ends after the next tick; each tick looks at it once more."""
    ticks = Unset()
    monkeypatch.setattr("fencepost.cache.reader.TICKS", ticks)
    cache = open_client(server_url).cache("products", near=LONG)
    near, read = near_of(cache), cache.reader(lambda key: 0)
    hold(cache, "k")
    near.held.clear()
    near.held.set("k", Copy("held", b"", 0.0), ttl=1000)
    ticks.soon = clock()
    for _ in range(SATURATION):
        assert not near.ready
        assert read("k") == "held"
    assert read("k") == "held"
    assert near.ready == {"k": "held"}
    near.held.table["k"].ends = clock() - 1
    assert read("k") == "held"
    ticks.tick()
    assert not near.ready
    assert not ticks.trusting
    assert read("k") == 1


@pytest.mark.parametrize(
    "change",
    [
        lambda near: near.drop("k"),
        lambda near: near.heard([near._entry("k")]),
        lambda near: near.heard(None),
        lambda near: near.lost(),
        lambda near: near.found(),
        lambda near: near._begin(),
        lambda near: near.keep("k", near.mark("k"), Copy("new", b"", 0.0), clock(), 100),
    ],
    ids=["own", "heard", "flushed", "lost", "found", "forked", "read anew"],
)
@pytest.mark.parametrize("overtaken", [False, True])
def test_a_change_takes_out_what_is_ready(change: Callable[[Near], Any], overtaken: bool) -> None:
    """Also one that comes after a reader has found it, and before it is made ready."""
    near, ticks = Near(LONG, lambda key: f"entry:{key}"), Unset()
    ticks.soon = 0.0
    near.found()
    assert near.keep("k", near.mark("k"), Copy("old", b"", 0.0), clock(), 100)
    if not overtaken:
        near.trust("k", ticks)
        assert near.ready == {"k": "old"}
    change(near)
    if overtaken:
        near.trust("k", ticks)
    assert near.ready.get("k") != "old"


def test_no_change_goes_unheard_of_what_is_ready_and_was_evicted() -> None:
    """Names of what is not held are forgotten at times; then what is ready without being held goes."""
    near, ticks = Near(replace(LONG, maxsize=4), lambda key: f"entry:{key}"), Unset()
    ticks.soon = 0.0
    near.found()
    assert near.keep("k", near.mark("k"), Copy("old", b"", 0.0), clock(), 100)
    near.trust("k", ticks)
    for number in range(40):
        mark = near.mark(f"other{number}")
        assert near.keep(f"other{number}", mark, Copy("x", b"", 0.0), clock(), 100)
        near.trust("k", ticks)
    assert "k" not in near.held
    near.heard(["entry:k"])
    assert "k" not in near.ready


def test_readers_who_never_come_back_leave_few_marks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fencepost.cache.near._MARKS", 4)
    near = Near(replace(LONG, maxsize=4), lambda key: f"entry:{key}")
    near.found()
    for number in range(100):
        mark = near.mark(f"k{number}")
        assert len(near._marks) <= 4
        assert len(near._names) <= 2 * (4 + 4)
    assert near.keep("k99", mark, Copy("x", b"", 0.0), clock(), 100)


def test_a_readers_clock_is_set_and_begins_anew_after_a_fork() -> None:
    ticks = Ticks()
    assert ticks.soon == math.inf
    for _ in range(2):
        ticks.start()
        first = ticks.soon
        assert first > clock()
        until_sync(lambda first=first: ticks.soon > first)
        ticks._begin()
        assert ticks.soon == math.inf


# -- staleness under writes and cuts -----------------------------------------------------------------


def stale_reads(
    server: ServerProcess, open_client: Callable[..., Client], writes: int, ttl: float
) -> tuple[int, int, dict[str, Any]]:
    """Writes, reads and cuts at random; gives reads, those staler than ``ttl``, and the near cache's counts.

    A read that begins at t must not give what a write replaced that had ended before t - ttl.
    """
    keys = [f"k{number}" for number in range(20)]
    source = dict.fromkeys(keys, 0)
    done: dict[str, list[tuple[float, int]]] = {key: [] for key in keys}
    wrong = reads = 0
    stop = threading.Event()
    with Proxy(server) as proxy:
        client = open_client(server.url)
        client.lock_services()._locate = lambda: parse_url(proxy.url)  # only its tracker is cut off
        mine = client.cache("products", near=NearOptions(ttl=ttl, values="shared"))
        other = open_client(server.url).cache("products")
        reader = mine.reader(lambda key: source[key])

        def ask(key: str) -> Any:
            return mine.get(key, lambda: source[key])

        def write() -> None:
            dice = random.Random(1)
            for number in range(1, writes + 1):
                key = dice.choice(keys)
                source[key] = number
                other.set(key, number)
                done[key].append((clock(), number))
                if dice.random() < 20 / writes:
                    proxy.cut()
            stop.set()

        def read(seed: int) -> tuple[int, int]:
            dice, seen, stale = random.Random(seed), 0, 0
            while not stop.is_set():
                key = dice.choice(keys)
                began = clock()
                value: Any = ask(key) if dice.random() < 0.5 else reader(key)
                seen += 1
                for ended, number in reversed(done[key]):
                    if ended < began - ttl:
                        stale += value < number
                        break
            return seen, stale

        with ThreadPoolExecutor(3) as pool:
            writing = pool.submit(write)
            for seen, stale in [one.result() for one in [pool.submit(read, n) for n in (1, 2)]]:
                reads += seen
                wrong += stale
            writing.result()
        near = near_of(mine)
        until_sync(lambda: near.listening)
        until_sync(lambda: all(mine.get(key, lambda: -1) == source[key] for key in keys))
        return reads, wrong, near.stats()


def test_no_read_is_staler_than_its_bound(
    server: ServerProcess, open_client: Callable[..., Client]
) -> None:
    reads, wrong, counts = stale_reads(server, open_client, 3_000, ttl=0.3)
    assert reads > 0
    assert wrong == 0
    assert counts["drops"] > 0
    assert counts["losses"] > 0


@pytest.mark.robustness
def test_no_read_is_staler_than_its_bound_over_100_000_writes(
    server: ServerProcess, open_client: Callable[..., Client]
) -> None:
    reads, wrong, counts = stale_reads(server, open_client, 100_000, ttl=0.3)
    assert reads > 10_000
    assert wrong == 0
    assert counts["losses"] > 5
