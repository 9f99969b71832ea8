"""The connection pool of the sync client."""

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
from fencepost.wire import sharing
from fencepost.wire.address import Address, Discovery, parse_url
from fencepost.wire.options import WireOptions
from fencepost.wire.sync import pool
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
    with Client.from_url(proxy.url, max_connections=1, timeout=60) as client:
        client.command("PING")
        proxy.hold("reply", "ECHO")
        workers = []
        for number in range(6):
            workers.append(Worker(client.command, "ECHO", number))
            if number == 0:
                proxy.wait(lambda: proxy.waiting == 1)
            else:
                until_sync(lambda: len(client._server._pool._waiters) == number)  # noqa: B023
        proxy.release("reply")
        for number, worker in enumerate(workers):
            worker.join()
            assert worker.outcome == b"%d" % number
        order = [int(args[1]) for args in proxy.requests if args[0] == b"ECHO"]
        assert order == list(range(6))
        assert proxy.connections == 1


def test_pool_wait_timeout_raises_overloaded(proxy: Proxy) -> None:
    with Client.from_url(proxy.url, max_connections=1, timeout=0.02) as client:
        connections = client._server._pool
        busy = connections.acquire(monotonic() + 30)
        with pytest.raises(Overloaded, match=r"all 1 connections were busy for 0\.02 s") as error:
            client.command("ECHO", 1)
        assert error.value.retry_after == 0.02
        assert b"ECHO" not in [args[0] for args in proxy.requests]
        connections.release(busy)
        assert connections.try_acquire() is busy  # The failed call has left the queue.
        connections.release(busy)


def test_pool_recovers_when_a_call_and_its_waiters_time_out(proxy: Proxy) -> None:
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
        # The outcome depends on how much time a waiter has left when the first call times out.
        assert {type(w.outcome) for w in (second, third)} <= {
            Overloaded,
            Unavailable,
            OutcomeUnknown,
        }
        proxy.release("reply")
        assert client.command("ECHO", "again") == b"again"
        assert client._server._pool._size == 1
        assert not client._server._pool._waiters


def test_sockets_that_die_make_room_for_new_ones(proxy: Proxy) -> None:
    with Client.from_url(proxy.url, max_connections=2) as client:
        for _ in range(5):
            client.command("PING")
            proxy.fault("reply", "ECHO", "cut")
            with pytest.raises(OutcomeUnknown):
                client.command("ECHO", "x")
        assert client._server._pool._size <= 2


def test_failed_health_check_discards_all_idle_connections(proxy: Proxy) -> None:
    """A NAT drops all idle connections, and one call has no time to probe each."""
    with Client.from_url(proxy.url) as client:
        proxy.hold("reply", "ECHO")
        workers = [Worker(client.command, "ECHO", n) for n in range(8)]
        proxy.wait(lambda: proxy.waiting == 8)
        proxy.release("reply")
        for worker in workers:
            worker.join()
        for connection in client._server._pool._idle:
            connection.checked_at -= 60.0
        proxy.fault("request", "INFO", "drop")
        assert client.command("ECHO", "x") == b"x"
        assert proxy.connections == 9
        assert client._server._pool._size == 1


@pytest.mark.parametrize("send", [Connection.request, lambda item, *more: item.request_all(*more)])
def test_send_to_slow_reader_respects_deadline(send: Any) -> None:
    """A timeout per send() call would never expire for a peer that keeps reading a little."""
    ours, theirs = socket.socketpair()
    size, done = 8 << 20, threading.Event()

    def read_slowly() -> int:
        received = 0
        with theirs:
            while count := len(theirs.recv(1 << 16)):
                received += count
                done.wait(0.005)
        return received

    reader = Worker(read_slowly)
    connection = Connection(ours, "slow", 0.05)
    packed: Any = bytes(size)
    if send is Connection.request:
        with pytest.raises(Unavailable):
            send(connection, packed, monotonic() + 0.05)
    else:
        assert send(connection, (packed,), monotonic() + 0.05) == []
    assert connection.lost
    done.set()
    reader.join()
    assert 0 < reader.outcome < size


@pytest.mark.parametrize("more", ["+two\r\n", "+tw"])
def test_unexpected_reply_closes_connection(more: str) -> None:
    """Otherwise the next caller would read it."""
    with ScriptedServer(GET=f"+one\r\n{more}".encode()) as scripted:
        connection = open_connection(parse_url(scripted.url), 20, 20)
        get = hiredis.pack_command(("GET", "k"))
        assert connection.request_all([get], monotonic() + 20) == [b"one"]
        assert "unexpected" in connection.lost


def test_concurrent_connect_failures_count_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise eight threads would double the backoff eight times."""
    barrier = threading.Barrier(8)

    def refuse(*_: Any) -> Connection:
        barrier.wait()
        raise Unavailable("connection refused")

    monkeypatch.setattr(pool, "open_connection", refuse)
    with Client.from_url("redis://h") as client:
        server = client._server._pool
        workers = [Worker(server._open, monotonic() + 60) for _ in range(8)]
        for worker in workers:
            worker.join()
            assert isinstance(worker.outcome, Unavailable)
        assert server.backoff.failures == 1


def test_discovery_gets_half_of_the_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Uses a fake clock on which every step takes all the time it is allowed."""
    now, took = 100.0, []

    def silent(within: float) -> None:
        nonlocal now
        now += within
        took.append(within)

    class SlowEndpoint(Discovery):
        def __call__(self) -> Address:
            raise AssertionError("it was given no limit")

        def discover(self, within: float) -> Address:
            silent(within)
            return Address("h")

    def connect(_address: Address, _call_timeout: float, within: float) -> Connection:
        silent(within)
        raise Unavailable("connection refused")

    monkeypatch.setattr(pool, "monotonic", lambda: now)
    monkeypatch.setattr(pool, "open_connection", connect)
    server = pool.Pool(SlowEndpoint(), WireOptions(timeout=2.0), Hook())
    server._size += 1
    with pytest.raises(Unavailable):
        server._open(now + 2.0)
    assert took == [1.0, 1.0]


def interrupt_a_read(client: Client, proxy: Proxy) -> None:
    """Ctrl-C while the reply to ECHO old is in flight."""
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
    with Client.from_url(proxy.url, timeout=60) as client:
        client.command("PING")
        interrupt_a_read(client, proxy)
        assert client.command("ECHO", "new") == b"new"
        assert proxy.connections == 2
        assert client._server._pool._size == 1


def test_socket_kept_after_ctrl_c_gives_the_next_caller_the_old_reply(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Negative control: returned to the pool, it mixes replies."""
    with Client.from_url(proxy.url, timeout=60) as client:
        client.command("PING")
        with monkeypatch.context() as patch:
            patch.setattr(Connection, "close", lambda *_: None)
            patch.setattr(Connection, "alive", lambda *_: True)
            interrupt_a_read(client, proxy)
            [connection] = client._server._pool._idle
            select.select([connection._sock], [], [])  # Wait for the old reply.
            proxy.hold("reply", "ECHO")
            deadline = connection.used + 60
            assert connection.request(b"*2\r\n$4\r\nECHO\r\n$3\r\nnew\r\n", deadline) == b"old"


def test_batches_are_sent_in_slices_and_answered_in_order(server_url: str, namespace: str) -> None:
    with Client.from_url(server_url) as client:
        calls = [commands.raw("INCR", namespace) for _ in range(5000)]
        assert client._server.all(calls) == list(range(1, 5001))
        big = [commands.raw("SET", namespace, b"x" * 300_000) for _ in range(20)]
        assert client._server.all(big) == [b"OK"] * 20
        assert client._server.all([]) == []
        assert len(client._server._pool._all) == 1


def test_disconnected_batch_resends_only_safe_calls(proxy: Proxy, namespace: str) -> None:
    with Client.from_url(proxy.url) as client:
        client.command("SET", namespace, "v")
        proxy.fault("reply", "GET", "cut")
        calls = [commands.get(namespace) for _ in range(20)]
        assert client._server.all(calls) == [b"v"] * 20


def test_connection_is_released_after_encoding_error(server_url: str) -> None:
    with Client.from_url(server_url, max_connections=1) as client:
        server: SyncServer = client._server
        for _ in range(3):
            with pytest.raises(TypeError):
                server.all([commands.raw("SET", "k", None)])  # type: ignore[arg-type]
        assert client.command("PING") == b"PONG"


@pytest.mark.parametrize("pack", ["fencepost.wire.resp.pack", "hiredis.pack_command"])
def test_signal_during_encoding_does_not_crash(pack: str) -> None:
    """Calling hiredis directly is the negative control."""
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


@pytest.mark.parametrize(("idle", "left"), [(0, 3), (3600, 1)])
def test_connections_of_a_past_peak_are_closed(proxy, monkeypatch, idle, left):
    monkeypatch.setattr(pool, "SURPLUS_AFTER", 600)
    with Client.from_url(proxy.url) as client:
        connections = client._server._pool
        connections.on_growth = None  # Only the next call may close them.
        for connection in [connections.acquire(monotonic() + 60) for _ in range(3)]:
            connections.release(connection)
            connection.used -= idle
        connections._shrink_at -= idle
        client.command("PING")
        assert connections._size == left
        proxy.wait(lambda: proxy.open == left)
        assert proxy.connections == 3


def test_idle_client_closes_the_connections_of_a_past_peak(proxy, monkeypatch):
    monkeypatch.setattr(pool, "SURPLUS_AFTER", 0.05)
    with Client.from_url(proxy.url) as client:
        connections = client._server._pool
        for connection in [connections.acquire(monotonic() + 60) for _ in range(3)]:
            connection.used = monotonic()
            connections.release(connection)
        proxy.wait(lambda: proxy.open == 1)
        until_sync(lambda: not client._health._thread.running)
        assert proxy.connections == 3


@pytest.mark.parametrize(("wait", "opened"), [(60, 1), (0.01, 2)])
def test_background_thread_waits_briefly_before_it_connects(proxy, monkeypatch, wait, opened):
    def ping():
        sharing.can_wait.set(True)
        return client.command("PING")

    monkeypatch.setattr(pool, "BACKGROUND_WAIT", wait)
    with Client.from_url(proxy.url, timeout=120) as client:
        busy = client._server._pool.acquire(monotonic() + 60)
        worker = Worker(ping)
        worker.join(0.1 if opened == 1 else 60)
        client._server._pool.release(busy)
        worker.join()
        assert worker.outcome == b"PONG"
        assert proxy.connections == opened
