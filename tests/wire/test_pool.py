"""What is the threads' own: sockets that are taken, given back, waited for and interrupted."""

from __future__ import annotations

import select
import signal
import socket
import subprocess
import sys
import threading
from time import monotonic
from typing import TYPE_CHECKING, Any

import hiredis
import pytest

from fencepost import Client, OutcomeUnknown, Overloaded, Unavailable
from fencepost._core import commands
from fencepost.observe import Hook
from fencepost.wire.address import Address, parse_url
from fencepost.wire.options import WireOptions
from fencepost.wire.sync import server as pool
from fencepost.wire.sync.connection import Connection, open_connection
from fencepost.wire.sync.server import SyncServer
from support.scripted import ScriptedServer
from support.until import until_sync

if TYPE_CHECKING:
    from support.servers.proxy import Proxy


class Worker(threading.Thread):
    """A thread whose outcome is kept."""

    def __init__(self, fn: Any, *args: Any) -> None:
        super().__init__(daemon=True)
        self._work = (fn, args)
        self.outcome: Any = None
        self.start()

    def run(self) -> None:
        fn, args = self._work
        try:
            self.outcome = fn(*args)
        except BaseException as error:
            self.outcome = error


def test_last_socket_used_is_the_first_one_taken(proxy: Proxy) -> None:
    with Client.from_url(proxy.url) as client:
        proxy.hold("reply", "ECHO")
        workers = [Worker(client.command, "ECHO", n) for n in range(3)]
        proxy.wait(lambda: proxy.waiting == 3)
        proxy.release("reply")
        for worker in workers:
            worker.join()
        assert proxy.connections == 3
        assert len({client.command("CLIENT", "ID") for _ in range(20)}) == 1


def test_threads_over_the_bound_wait_in_order(proxy: Proxy) -> None:
    with Client.from_url(proxy.url, max_connections=1, budget=60) as client:
        client.command("PING")
        proxy.hold("reply", "ECHO")
        workers = []
        for number in range(6):
            workers.append(Worker(client.command, "ECHO", number))
            if number == 0:
                proxy.wait(lambda: proxy.waiting == 1)
            else:
                until_sync(lambda: len(client._server._queue) == number)  # noqa: B023
        proxy.release("reply")
        for number, worker in enumerate(workers):
            worker.join()
            assert worker.outcome == b"%d" % number
        order = [int(words[1]) for words in proxy.requests if words[0] == b"ECHO"]
        assert order == list(range(6))
        assert proxy.connections == 1


def test_thread_that_waited_its_whole_budget_is_overloaded(proxy: Proxy) -> None:
    with Client.from_url(proxy.url, max_connections=1) as client:
        client.command("PING")
        proxy.hold("reply", "ECHO")
        first = Worker(client.command, "ECHO", 1)
        proxy.wait(lambda: proxy.waiting == 1)
        second = Worker(client.command, "ECHO", 2)
        third = Worker(client.command, "ECHO", 3)
        for worker in (first, second, third):
            worker.join()
        assert isinstance(first.outcome, OutcomeUnknown)
        # Who waits goes on when the first one's socket is given up, if there is time left: for a
        # connection and a reply, for a connection only, or for neither.
        assert {type(w.outcome) for w in (second, third)} <= {
            Overloaded,
            Unavailable,
            OutcomeUnknown,
        }
        proxy.release("reply")
        assert client.command("ECHO", "again") == b"again"
        assert client._server._places == 1
        assert not client._server._queue


def test_sockets_that_die_make_room_for_new_ones(proxy: Proxy) -> None:
    with Client.from_url(proxy.url, max_connections=2) as client:
        for _ in range(5):
            client.command("PING")
            proxy.fault("reply", "ECHO", "cut")
            with pytest.raises(OutcomeUnknown):
                client.command("ECHO", "x")
        assert client._server._places <= 2


def test_sockets_that_died_in_silence_are_not_asked_one_after_the_other(proxy: Proxy) -> None:
    """An idle NAT cut ends all of them: a call has no time to find that out of each."""
    with Client.from_url(proxy.url) as client:
        proxy.hold("reply", "ECHO")
        workers = [Worker(client.command, "ECHO", n) for n in range(8)]
        proxy.wait(lambda: proxy.waiting == 8)
        proxy.release("reply")
        for worker in workers:
            worker.join()
        for connection in client._server._idle:
            connection.used -= 60.0
            proxy.fault("request", "PING", "drop")
        assert client.command("ECHO", "x") == b"x"
        assert proxy.count("PING") == 1


@pytest.mark.parametrize("ask", [Connection.ask, lambda one, *more: one.ask_all(*more)])
def test_who_reads_slowly_is_not_sent_to_beyond_the_budget(ask: Any) -> None:
    """The kernel's limit is that of one step: a peer that takes a little at a time never meets it."""
    ours, theirs = socket.socketpair()
    size, done = 8 << 20, threading.Event()

    def read_slowly() -> int:
        got = 0
        with theirs:
            while some := len(theirs.recv(1 << 16)):
                got += some
                done.wait(0.005)  # time itself: what a slow connection takes
        return got

    reader = Worker(read_slowly)
    connection = Connection(ours, "slow", 0.05)
    packed: Any = bytes(size)
    if ask is Connection.ask:
        with pytest.raises(Unavailable):
            ask(connection, packed, monotonic() + 0.05)
    else:
        assert ask(connection, (packed,), monotonic() + 0.05) == []
    assert connection.lost
    done.set()
    reader.join()
    assert 0 < reader.outcome < size


@pytest.mark.parametrize("more", ["+two\r\n", "+tw"])
def test_socket_with_more_than_was_asked_for_is_left(more: str) -> None:
    """What is left of it would be read by the next caller."""
    with ScriptedServer(GET=f"+one\r\n{more}".encode()) as scripted:
        connection = open_connection(parse_url(scripted.url), 20, 20)
        get = hiredis.pack_command(("GET", "k"))
        assert connection.ask_all([get], monotonic() + 20) == [b"one"]
        assert connection.lost == "the server sent more than was asked for"


def test_threads_that_fail_together_fail_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else eight threads would push the next try eight steps away."""
    together = threading.Barrier(8)

    def refuse(*_: Any) -> Connection:
        together.wait()
        raise Unavailable("nobody there")

    monkeypatch.setattr(pool, "open_connection", refuse)
    with Client.from_url("redis://h") as client:
        server = client._server
        workers = [Worker(server._open, monotonic() + 60) for _ in range(8)]
        for worker in workers:
            worker.join()
            assert isinstance(worker.outcome, Unavailable)
        assert server._failures == 1


def test_who_has_to_be_asked_for_the_address_has_a_part_of_the_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """On a clock of its own, on which all are silent for as long as they may."""
    now, took = 100.0, []

    def silent(within: float) -> None:
        nonlocal now
        now += within
        took.append(within)

    class Asked:
        def __call__(self) -> Address:
            raise AssertionError("it was given no limit")

        def ask(self, within: float) -> Address:
            silent(within)
            return Address("h")

    def connect(_address: Address, _budget: float, within: float) -> Connection:
        silent(within)
        raise Unavailable("nobody there")

    monkeypatch.setattr(pool, "monotonic", lambda: now)
    monkeypatch.setattr(pool, "open_connection", connect)
    server = SyncServer(Asked(), WireOptions(budget=2.0), Hook())
    server._places += 1
    with pytest.raises(Unavailable):
        server._open(now + 2.0)
    assert took == [1.0, 1.0]


def interrupt_a_read(client: Client, proxy: Proxy) -> None:
    """Ctrl-C while the reply to ECHO old is on its way."""
    main = threading.get_ident()
    proxy.hold("reply", "ECHO")

    def press() -> None:
        proxy.wait(lambda: proxy.waiting == 1)
        signal.pthread_kill(main, signal.SIGINT)

    presser = Worker(press)
    # As in a terminal: a run in the background begins with this signal ignored.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            client.command("ECHO", "old")
    finally:
        signal.signal(signal.SIGINT, before)
    presser.join()
    proxy.release("reply")


def test_ctrl_c_before_a_reply_ends_the_socket(proxy: Proxy) -> None:
    with Client.from_url(proxy.url, budget=60) as client:
        client.command("PING")
        interrupt_a_read(client, proxy)
        assert client.command("ECHO", "new") == b"new"
        assert proxy.connections == 2
        assert client._server._places == 1


def test_socket_kept_after_ctrl_c_gives_the_next_caller_the_old_reply(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The negative control: returned to the pool, it mixes replies."""
    with Client.from_url(proxy.url, budget=60) as client:
        client.command("PING")
        with monkeypatch.context() as patch:
            patch.setattr(Connection, "close", lambda *_: None)
            patch.setattr(Connection, "alive", lambda *_: True)
            interrupt_a_read(client, proxy)
            [connection] = client._server._idle
            select.select([connection._sock], [], [])  # the old reply is there, and alone:
            proxy.hold("reply", "ECHO")
            deadline = connection.used + 60
            assert connection.ask(b"*2\r\n$4\r\nECHO\r\n$3\r\nnew\r\n", deadline) == b"old"


def test_batches_are_sent_in_slices_and_answered_in_order(server_url: str, namespace: str) -> None:
    with Client.from_url(server_url) as client:
        calls = [commands.raw("INCR", namespace) for _ in range(5000)]
        assert client._server.all(calls) == list(range(1, 5001))
        big = [commands.raw("SET", namespace, b"x" * 300_000) for _ in range(20)]
        assert client._server.all(big) == [b"OK"] * 20
        assert client._server.all([]) == []
        assert len(client._server._all) == 1


def test_batch_over_a_cut_repeats_only_what_is_harmless(proxy: Proxy, namespace: str) -> None:
    with Client.from_url(proxy.url) as client:
        client.command("SET", namespace, "v")
        proxy.fault("reply", "GET", "cut")
        calls = [commands.get(namespace) for _ in range(20)]
        assert client._server.all(calls) == [b"v"] * 20


def test_place_is_given_back_when_an_argument_is_wrong(server_url: str) -> None:
    with Client.from_url(server_url, max_connections=1) as client:
        server: SyncServer = client._server
        for _ in range(3):
            with pytest.raises(TypeError):
                server.all([commands.raw("SET", "k", None)])  # type: ignore[arg-type]
        assert client.command("PING") == b"PONG"


@pytest.mark.parametrize("pack", ["fencepost.wire.sync.server.pack", "hiredis.pack_command"])
def test_a_signal_that_raises_while_a_command_is_packed_is_no_crash(pack: str) -> None:
    """Ctrl-C, or a worker that is told to end; the second one is the control."""
    module, _, name = pack.rpartition(".")
    code = f"""
import signal
from {module} import {name} as pack
interrupted = 0
def interrupt(*_):
    global interrupted
    interrupted += 1
    raise KeyboardInterrupt
signal.signal(signal.SIGALRM, interrupt)
while interrupted < 300:
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.00005)
        while True:
            pack((*range(100),))
    except KeyboardInterrupt:
        pass
"""
    ended = subprocess.run([sys.executable, "-c", code], stderr=subprocess.DEVNULL)
    assert ended.returncode == (-signal.SIGSEGV if module == "hiredis" else 0)
