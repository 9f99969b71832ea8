"""Threads that share an exchange: each gets its own reply, and nobody waits for who is gone."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import socket
import sys
import termios
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

import hiredis
import pytest

from fencepost import Client, ClientClosed, OutcomeUnknown, ServerError, Unavailable
from fencepost._core import commands
from fencepost._core.script import Script, read_contract
from fencepost.wire.sync import combining as shared
from fencepost.wire.sync.combining import ALONE, BATCH, Batch, Carrier
from support.adapters.likes import every_face
from support.servers.valkey import ServerProcess

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from support.servers.proxy import Proxy

SOON = 60.0


def until(holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + SOON
    while not holds():
        assert time.monotonic() < deadline, "it never came true"
        # time itself: a thread comes to where it waits when the machine lets it
        time.sleep(0.001)


class Exchange:
    """Answers each call with itself."""

    def __init__(self) -> None:
        self.batches: list[list[Any]] = []
        self.error: BaseException | None = None

    def __call__(self, calls: Sequence[Any], deadline: float) -> list[Any]:
        self.batches.append(list(calls))
        if self.error is not None:
            error, self.error = self.error, None
            raise error
        return list(calls)


@pytest.fixture
def exchange() -> Exchange:
    return Exchange()


@pytest.fixture
def carrier(exchange: Exchange) -> Carrier:
    """One where as many ask for themselves as may."""
    carrier = Carrier(exchange)
    assert [carrier.begin(one) for one in range(ALONE)] == [None] * ALONE
    return carrier


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(400) as pool:
        yield pool


def ask(carrier: Carrier, call: Any) -> Any:
    batch = carrier.begin(call)
    assert batch is not None
    try:
        return batch.wait(call)
    finally:
        carrier.end(batch, SOON)


def waiting(carrier: Carrier) -> int:
    return sum(len(batch.calls) - 1 for batch in carrier._waiting)


def end_all(carrier: Carrier) -> None:
    for _ in range(ALONE):
        carrier.end(None, SOON)


def is_idle(carrier: Carrier) -> bool:
    return not carrier._asking and not carrier._waiting


def let_through(batch: Batch) -> int:
    """How many threads the gate would let through now."""
    size = fcntl.ioctl(batch.gate.exit, termios.FIONREAD, bytes(4))
    return int.from_bytes(size, sys.byteorder)


def test_who_wants_the_same_has_one_reply(
    carrier: Carrier, exchange: Exchange, pool: ThreadPoolExecutor
) -> None:
    """Asked for after each of them came; an error is each thread's own."""
    refusal = ServerError("WRONGTYPE it is a list")
    asked = [pool.submit(ask, carrier, one) for one in ["hot", "cold", refusal] * 20]
    until(lambda: waiting(carrier) == 60)
    assert not exchange.batches
    end_all(carrier)
    found = [one.result(SOON) for one in asked]
    assert [sorted(map(str, batch)) for batch in exchange.batches] == [
        ["WRONGTYPE it is a list", "cold", "hot"]
    ]
    assert found[0::3] == ["hot"] * 20
    assert found[1::3] == ["cold"] * 20
    assert {str(one) for one in found[2::3]} == {str(refusal)}
    assert len(set(map(id, found[2::3]))) == 20
    until(lambda: is_idle(carrier))


def test_the_last_one_of_a_batch_fetches_the_next(
    carrier: Carrier, exchange: Exchange, pool: ThreadPoolExecutor
) -> None:
    asked = [pool.submit(ask, carrier, number) for number in range(300)]
    until(lambda: waiting(carrier) == 300)
    end_all(carrier)
    assert [one.result(SOON) for one in asked] == list(range(300))
    assert sorted(map(len, exchange.batches)) == [300 % BATCH] + [BATCH] * (300 // BATCH)
    until(lambda: is_idle(carrier))


@pytest.mark.parametrize(("patience", "first"), [(SOON, BATCH), (-1.0, 0)])
def test_who_came_last_is_served_first_unless_others_waited_long(
    carrier: Carrier,
    exchange: Exchange,
    monkeypatch: pytest.MonkeyPatch,
    patience: float,
    first: int,
) -> None:
    monkeypatch.setattr(shared, "_PATIENCE", patience)
    for number in range(BATCH + 1):
        assert carrier.begin(number) is not None
    end_all(carrier)
    [served] = exchange.batches
    assert served[0] == first


def test_who_fetches_and_is_interrupted_leaves_nobody_waiting(
    carrier: Carrier, exchange: Exchange, pool: ThreadPoolExecutor
) -> None:
    asked = [pool.submit(ask, carrier, number) for number in range(3)]
    until(lambda: waiting(carrier) == 3)
    exchange.error = KeyboardInterrupt()
    with pytest.raises(KeyboardInterrupt):
        end_all(carrier)
    assert [type(one.result(SOON)) for one in asked] == [OutcomeUnknown] * 3
    until(lambda: is_idle(carrier))


@pytest.mark.parametrize("when", ["before", "after"])
def test_who_leaves_without_its_reply_keeps_nobody_waiting(
    carrier: Carrier, pool: ThreadPoolExecutor, when: str
) -> None:
    """Before the replies are there, or after: then it lets one through too many, also in later batches."""
    leaving = carrier.begin("gone")
    assert leaving is not None
    if when == "before":
        carrier.end(leaving, SOON)
    asked = [pool.submit(ask, carrier, number) for number in range(3)]
    until(lambda: waiting(carrier) == 3 + (when == "after"))
    end_all(carrier)
    if when == "after":
        carrier.end(leaving, SOON)
    assert [one.result(SOON) for one in asked] == [0, 1, 2]
    until(lambda: is_idle(carrier))
    assert let_through(leaving) == (when == "after")
    for _ in range(ALONE):
        assert carrier.begin("alone") is None
    later = [pool.submit(ask, carrier, number) for number in range(3)]
    until(lambda: waiting(carrier) == 3)
    assert carrier._waiting[0].gate is leaving.gate
    end_all(carrier)
    assert [one.result(SOON) for one in later] == [0, 1, 2]


def test_nothing_is_fetched_for_a_batch_that_all_have_left(
    carrier: Carrier, exchange: Exchange
) -> None:
    carrier.end(carrier.begin("gone"), SOON)
    end_all(carrier)
    assert not exchange.batches
    assert is_idle(carrier)


def test_one_is_let_through_at_a_time_and_all_where_that_takes_long(
    carrier: Carrier, monkeypatch: pytest.MonkeyPatch
) -> None:
    batch = next(batch for batch in [carrier.begin(number) for number in range(5)] if batch)
    monkeypatch.setattr(shared, "_LATE", SOON)
    end_all(carrier)
    assert let_through(batch) == 1
    assert batch.wait(0) == 0
    carrier.end(batch, SOON)
    assert let_through(batch) == 1
    monkeypatch.setattr(shared, "_LATE", -1)
    assert batch.wait(1) == 1
    carrier.end(batch, SOON)
    assert let_through(batch) == 3
    for number in (2, 3, 4):
        assert batch.wait(number) == number
        carrier.end(batch, SOON)
    assert let_through(batch) == 0
    assert is_idle(carrier)


def test_who_fetches_at_the_end_of_its_stack_keeps_nobody_waiting() -> None:
    def fetch(carrier: Carrier, batch: Batch, below: int) -> None:
        if below:
            return fetch(carrier, batch, below - 1)
        assert carrier.begin("mine") is None
        carrier._waiting.append(batch)  # it came meanwhile
        return carrier.end(None, SOON)

    outcomes = set()
    for depth in range(sys.getrecursionlimit()):
        carrier, batch = Carrier(Exchange()), Batch(shared._Gate())
        batch.calls.append("other")
        with contextlib.suppress(RecursionError):
            fetch(carrier, batch, depth)
        if carrier._asking:
            assert let_through(batch) == 1
            outcomes.add(type(batch.wait("other")))
        assert not carrier._waiting
    assert outcomes == {str, OutcomeUnknown}


def test_who_can_open_no_gate_asks_for_itself(
    carrier: Carrier, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full() -> None:
        raise OSError(errno.EMFILE, "too many open files")

    monkeypatch.setattr(shared, "pipe", full)
    assert carrier.begin("more") is None
    carrier.end(None, SOON)
    end_all(carrier)
    assert is_idle(carrier)


def test_threads_that_are_none_never_wait_for_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    """One of them that stops at a pipe would stop all."""
    patched = type("socket", (socket.socket,), {"__module__": "gevent._socket3"})
    monkeypatch.setattr(socket, "socket", patched)
    carrier = Carrier(Exchange())
    assert {carrier.begin(number) for number in range(1000)} == {None}


# -- on a server


@pytest.fixture
def client(server_url: str, namespace: str) -> Iterator[Client]:
    with Client.from_url(server_url, namespace=namespace, max_connections=2) as client:
        yield client


def test_each_of_many_threads_gets_its_own_reply_though_connections_are_cut(
    client: Client, namespace: str
) -> None:
    """Far more threads than connections, which somebody kills all the time."""
    for number in range(40):
        client.command("SET", f"{namespace}:{number}", f"{number}")
    cutting = threading.Event()
    cutting.set()

    def read(number: int) -> None:
        got = client._server.run_shared(commands.get(f"{namespace}:{number}"))
        assert got == f"{number}".encode()

    def reads(number: int) -> int:
        right = 0
        while cutting.is_set() or right == 0:
            try:
                read(number)
            except (Unavailable, OutcomeUnknown):
                continue  # cut at each try
            right += 1
        return right

    with ThreadPoolExecutor(40) as pool:
        reading = [pool.submit(reads, number) for number in range(40)]
        for _ in range(25):
            client.command("CLIENT", "KILL", "TYPE", "normal")
        cutting.clear()
        assert all(one.result(SOON) for one in reading)
    assert is_idle(client._server._carrier)


def test_a_frozen_server_costs_each_thread_its_budget_and_is_found_again(namespace: str) -> None:
    with (
        ServerProcess("valkey") as server,
        Client.from_url(server.url, namespace=namespace) as client,
        ThreadPoolExecutor(30) as pool,
    ):
        client.command("SET", "k", "v")
        get = commands.get("k")
        assert list(pool.map(lambda _: client._server.run_shared(get), range(60))) == [b"v"] * 60
        server.pause()
        try:
            asked = [pool.submit(client._server.run_shared, get) for _ in range(30)]
            for one in asked:
                assert isinstance(one.exception(SOON), OutcomeUnknown | Unavailable)
        finally:
            server.resume()
        assert list(pool.map(lambda _: client._server.run_shared(get), range(60))) == [b"v"] * 60
        assert is_idle(client._server._carrier)


def test_who_closes_the_client_lets_everybody_go(proxy: Proxy) -> None:
    with (
        Client.from_url(proxy.url, budget=SOON) as client,
        ThreadPoolExecutor(ALONE + 30) as pool,
    ):
        client.command("PING")
        proxy.hold("reply", "GET")
        get = commands.get("k")
        asked = [pool.submit(client._server.run_shared, get) for _ in range(ALONE + 30)]
        until(lambda: waiting(client._server._carrier) == 30)
        client.close()
        for one in asked:
            assert isinstance(one.exception(SOON), OutcomeUnknown | ClientClosed)


def test_the_main_thread_asks_for_itself(
    client: Client, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A signal that raises there could take the turn of all others with it."""
    client.command("SET", namespace, "v")
    began = []
    begin = client._server._carrier.begin
    monkeypatch.setattr(
        client._server._carrier, "begin", lambda call: began.append(call) or begin(call)
    )
    get = commands.get(namespace)
    assert client._server.run_shared(get) == b"v"
    assert not began
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(client._server.run_shared, get).result(SOON) == b"v"
    assert began == [get]


def test_a_large_entry_is_read_on_a_connection_of_its_own(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache = client.cache("big")
    cache.get("small", lambda: "s")
    cache.get("large", lambda: "l" * 100_000)
    shared_keys: list[str] = []
    run_shared = client._server.run_shared
    monkeypatch.setattr(
        client._server,
        "run_shared",
        lambda call: shared_keys.append(call.args[1]) or run_shared(call),
    )
    for _ in range(3):
        assert cache.get("small", lambda: "?") == "s"
        assert cache.get("large", lambda: "?") == "l" * 100_000
    small, large = (cache._region.entry(key) for key in ("small", "large"))
    assert shared_keys.count(small) == 3
    # known to be large from its first read on
    assert shared_keys.count(large) <= 1


@every_face
async def test_a_command_that_is_kept_is_packed_once_and_a_script_each_time(
    open_face: Callable[..., Any], server_url: str, namespace: str
) -> None:
    """A script's words depend on the server that it goes to; a command's do not."""
    face = open_face(server_url)
    await face.command("SET", namespace, "v")
    get = commands.get(namespace)
    for _ in range(3):
        assert await face.run(get) == b"v"
        assert get.packed == hiredis.pack_command(("GET", namespace))
    script = Script(
        read_contract("-- say: itself\n-- KEYS k\n-- ARGV what\nreturn ARGV[1]\n"),
        "-- say: itself\n-- KEYS k\n-- ARGV what\nreturn ARGV[1]\n",
        lambda reply: reply,
    )
    call = script((namespace,), ("x",))
    for _ in range(2):
        assert await face.run(call) == b"x"
        assert call.packed == b""
