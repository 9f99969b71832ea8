"""Timeouts under signals, connections closed while idle, and demotions that only reads meet."""

import asyncio
import signal
import ssl
import threading
import time

import pytest
import trustme

from fencepost import AsyncClient, Client, OutcomeUnknown, Unavailable
from fencepost._core import commands
from fencepost.wire.aio.connection import AsyncConnection
from support.servers.proxy import Proxy

from .clients import every_api


@pytest.mark.parametrize("size", [1, 8 << 20], ids=["read", "write"])
def test_timeout_holds_under_periodic_signals(own_server, size):
    done, gave_up, main = threading.Event(), threading.Event(), threading.get_ident()

    def send_signals():
        for _ in range(3000):
            signal.pthread_kill(main, signal.SIGUSR1)
            if done.wait(0.01):
                return
        gave_up.set()

    previous = signal.signal(signal.SIGUSR1, lambda *_: None)
    sender = threading.Thread(target=send_signals)
    sender.start()
    try:
        with Client.from_url(own_server.unix_url, timeout=1) as client:
            client.command("PING")
            own_server.pause()
            with pytest.raises((OutcomeUnknown, Unavailable)):
                client.command("SET", "k", bytes(size))
    finally:
        done.set()
        sender.join()
        signal.signal(signal.SIGUSR1, previous)
    assert not gave_up.is_set()


def write_after_idle_close(server, key, client_type, tls=False):
    """Increment ``key``, let the peer close the idle connection, and increment it again."""
    context = None
    if tls:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        trustme.CA().issue_cert("localhost").configure_cert(context)
    with Proxy(server, tcp=True, tls=context) as proxy, asyncio.Runner() as runner:
        client = client_type.from_url(proxy.url + "?ssl_cert_reqs=none" * tls, timeout=30)

        async def call(method, *args):
            result = method(*args)
            return await result if client_type is AsyncClient else result

        async def write_twice():
            await call(client.command, "PING")
            await call(client.command, "INCR", key)
            proxy.cut()  # The loop cannot see the EOF, because it does not run until the write.
            proxy.wait(lambda: proxy.open == 0)
            time.sleep(0.1)
            return await call(client.command, "INCR", key)

        try:
            return runner.run(write_twice())
        finally:
            runner.run(call(client.aclose if client_type is AsyncClient else client.close))


@pytest.mark.parametrize("tls", [False, True])
@pytest.mark.parametrize("client_type", [Client, AsyncClient])
def test_connection_closed_while_idle_is_replaced_before_write(server, namespace, client_type, tls):
    assert write_after_idle_close(server, namespace, client_type, tls) == 2


def test_write_is_lost_without_idle_check(server, namespace, monkeypatch):
    monkeypatch.setattr(AsyncConnection, "alive", lambda _: True)
    with pytest.raises(OutcomeUnknown):
        write_after_idle_close(server, namespace, AsyncClient)


@every_api
@pytest.mark.parametrize("permission", ["+info", "-info"])
async def test_busy_reader_leaves_demoted_server(connect, own_server, closed_port, permission):
    unchecked = connect(own_server.url, health=3600)
    await unchecked.command("ACL", "SETUSER", "default", permission)
    reader = connect(own_server.url, health=0.1, timeout=1)
    await reader.command("SET", "k", "old")
    await unchecked.command("REPLICAOF", "127.0.0.1", closed_port)

    async def read_until_error():
        async with asyncio.timeout(30):
            while True:
                await reader.run(commands.get("k"))

    with pytest.raises((Unavailable, OutcomeUnknown)):
        await read_until_error()
    assert await unchecked.command("GET", "k") == b"old"  # Negative control.


async def test_every_call_yields_to_event_loop(server_url):
    async with AsyncClient.from_url(server_url) as client:
        for _ in range(50):
            fired = asyncio.Event()
            asyncio.get_running_loop().call_later(0, fired.set)
            await client.command("PING")
            assert fired.is_set()
