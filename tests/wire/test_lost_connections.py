"""Outcomes of calls when a connection is lost."""

from __future__ import annotations

import asyncio
import threading
from typing import TYPE_CHECKING, Any

import pytest
import redis
import redis.asyncio
import redis.asyncio.retry
import redis.retry
from redis.backoff import NoBackoff

from fencepost import OutcomeUnknown, Unavailable
from fencepost._core import commands
from fencepost._core.backoff import Backoff
from fencepost._core.script import Call
from fencepost.observe import Connected, Disconnected, Event
from fencepost.wire import retry
from support.servers.proxy import Proxy

from .clients import every_api

if TYPE_CHECKING:
    from support.servers.valkey import ServerProcess

pytestmark = every_api


def idempotent(*args: Any) -> Call[Any]:
    """Return a command that is marked as safe to resend."""
    return Call(str(args[0]).lower(), args, lambda reply: reply, resend=True)


async def test_lost_reply_is_unknown_and_applied_once(
    connect, proxy: Proxy, server_url: str, namespace: str
) -> None:
    api, direct = connect(proxy.url), connect(server_url)
    await api.command("PING")
    proxy.fault("reply", "INCR", "cut")
    with pytest.raises(OutcomeUnknown, match="once or not at all"):
        await api.command("INCR", namespace)
    assert await direct.command("GET", namespace) == b"1"
    assert proxy.count("INCR") == 1
    assert await api.command("INCR", namespace) == 2  # On a new connection.


async def test_lost_reply_makes_redis_py_apply_it_twice(
    kind: str, proxy: Proxy, namespace: str
) -> None:
    """Negative control: retries, on by default since redis-py 6, repeat an applied command."""
    proxy.fault("reply", "INCR", "cut")
    path = proxy.url.removeprefix("unix://")
    policy = (redis.asyncio if kind == "async" else redis).retry.Retry(NoBackoff(), 1)
    options = {"retry": policy, "retry_on_error": [redis.ConnectionError]}
    if kind == "async":
        async with redis.asyncio.Redis(unix_socket_path=path, **options) as client:
            assert await client.execute_command("INCR", namespace) == 2
    else:

        def blocking() -> Any:
            with redis.Redis(unix_socket_path=path, **options) as client:
                return client.execute_command("INCR", namespace)

        assert await asyncio.to_thread(blocking) == 2
    assert proxy.count("INCR") == 2


async def test_request_cut_before_the_server_is_unknown_too_and_not_applied(
    connect, proxy: Proxy, server_url: str, namespace: str
) -> None:
    api, direct = connect(proxy.url), connect(server_url)
    await api.command("PING")
    proxy.fault("request", "INCR", "cut")
    with pytest.raises(OutcomeUnknown):
        await api.command("INCR", namespace)
    assert await direct.command("GET", namespace) is None


@pytest.mark.parametrize("direction", ["request", "reply"])
async def test_truncated_message_is_unknown_and_next_call_succeeds(
    connect, proxy: Proxy, namespace: str, direction: Any
) -> None:
    api = connect(proxy.url)
    await api.command("SET", namespace, "x" * 1000)
    proxy.fault(direction, "GET", "half")
    with pytest.raises(OutcomeUnknown):
        await api.command("GET", namespace)
    assert await api.command("GET", namespace) == b"x" * 1000


async def test_only_idempotent_calls_are_resent(connect, proxy: Proxy, namespace: str) -> None:
    api = connect(proxy.url)
    await api.command("SET", namespace, "v")
    for direction in ("request", "reply"):
        proxy.fault(direction, "GET", "cut")
        assert await api.run(commands.get(namespace)) == b"v"
    assert proxy.count("GET") == 4
    proxy.fault("reply", "GET", "cut")
    with pytest.raises(OutcomeUnknown):
        await api.run(commands.raw("GET", namespace))
    assert proxy.count("GET") == 5


async def test_lost_reply_then_no_server_is_still_unknown(
    connect, own_server: ServerProcess
) -> None:
    """A repeat that could not be sent must not claim that the first was not applied."""
    with Proxy(own_server) as proxy:
        api = connect(proxy.url)
        await api.command("PING")
        proxy.hold("reply", "SET")
        writing = asyncio.create_task(api.run(idempotent("SET", "k", "v")))
        await proxy.seen(lambda: proxy.waiting == 1)
        own_server.kill()
        proxy.cut()
        with pytest.raises(OutcomeUnknown):
            await writing
        # Negative control: a call that was never sent raises Unavailable.
        with pytest.raises(Unavailable):
            await api.run(idempotent("SET", "k", "v"))


async def test_one_lost_reply_in_a_batch_fails_the_batch_after_every_reply(
    connect, proxy: Proxy, server_url: str, namespace: str
) -> None:
    api, direct = connect(proxy.url), connect(server_url)
    await api.command("PING")
    proxy.fault("reply", "INCR", "cut")
    calls = [idempotent("HSET", namespace + "h", str(n), n) for n in range(5)]
    calls.insert(2, commands.raw("INCR", namespace))
    with pytest.raises(OutcomeUnknown):
        await api.all(calls)
    assert await direct.command("GET", namespace) == b"1"
    assert await direct.command("HLEN", namespace + "h") == 5  # The idempotent calls were resent.
    assert proxy.count("INCR") == 1


async def test_stopped_server_fails_calls_within_the_timeout_and_recovers(
    connect, own_server: ServerProcess
) -> None:
    seen: list[Event] = []
    api = connect(own_server.url, observe=seen.append)
    await api.command("SET", "k", "v")
    own_server.pause()
    with pytest.raises(OutcomeUnknown, match=r"2 s"):
        await api.command("GET", "k")
    with pytest.raises((Unavailable, OutcomeUnknown)):
        await api.command("GET", "k")
    own_server.resume()
    assert await api.command("GET", "k") == b"v"
    lost = [event for event in seen if isinstance(event, Disconnected)]
    assert [event.reason for event in lost] == ["no answer within 2 s"]
    assert [event.reconnect for event in seen if isinstance(event, Connected)] == [False, True]


async def test_reconnects_to_killed_server_use_backoff(
    connect,
    own_server: ServerProcess,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def attempts(proxy: Proxy) -> int:
        return proxy.connections

    with Proxy(own_server) as proxy:
        api = connect(proxy.url)
        await api.command("PING")
        own_server.kill()
        before = attempts(proxy)
        with pytest.raises((Unavailable, OutcomeUnknown)):
            await api.command("GET", "k")
        with pytest.raises(Unavailable):
            await api.command("GET", "k")
        with_backoff = attempts(proxy) - before
        own_server.start()
        assert await api.command("GET", "k") is None

        # Negative control: without pauses it would hammer.
        own_server.kill()
        monkeypatch.setattr(retry, "RECONNECT", Backoff(0, 0))
        before = attempts(proxy)
        with pytest.raises((Unavailable, OutcomeUnknown)):
            await api.command("GET", "k")
        with pytest.raises(Unavailable):
            await api.command("GET", "k")
        assert 1 < with_backoff < 60  # This includes the probes.
        assert attempts(proxy) - before > 2 * with_backoff


async def test_restart_between_calls_is_not_noticed_by_callers(
    connect, own_server: ServerProcess
) -> None:
    gone = threading.Event()

    def listen(event: Event) -> None:
        if isinstance(event, Disconnected):
            gone.set()

    api = connect(own_server.url, observe=listen)
    await api.command("PING")
    own_server.restart()
    assert await api.command("INCR", "n") == 1
    assert gone.is_set()


async def test_health_check_detects_silently_dropped_connection(
    connect, proxy: Proxy, namespace: str
) -> None:
    """A NAT that drops an idle connection sends no reset."""
    gone = threading.Event()

    def listen(event: Event) -> None:
        if isinstance(event, Disconnected):
            gone.set()

    api = connect(proxy.url, health=0.02, observe=listen)
    await api.command("SET", namespace, "v")
    proxy.fault("request", "INFO", "drop")
    if api.kind == "async":
        await asyncio.to_thread(gone.wait, 30)
    else:
        [connection] = api.client._server._pool._idle
        connection.checked_at -= 1.0
    # A raw command would raise OutcomeUnknown if it were sent on the dead connection.
    assert await api.command("GET", namespace) == b"v"
    assert gone.is_set()


async def test_protocol_error_closes_connection(
    connect,
) -> None:
    from support.scripted import ScriptedServer

    for nonsense in (b"?what\r\n", b"$-9\r\n", b"*1\r\n@\r\n", b"+one\r\n+two\r\n"):
        with ScriptedServer(GET=nonsense, PING="+PONG") as scripted:
            api = connect(scripted.url)
            try:
                answer = await api.command("GET", "k")
            except OutcomeUnknown:
                pass
            else:  # The first reply was complete. The extra one closes the connection.
                assert answer == b"one"
            assert await api.command("PING") == b"PONG"
            assert scripted.connections == 2, nonsense
