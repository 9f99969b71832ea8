"""Script calls across SCRIPT FLUSH, restarts and changes of server identity."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

from fencepost import OutcomeUnknown, ServerError, Unavailable
from fencepost._core import commands
from fencepost._core.script import SERVER, OtherServer, Script, read_contract
from fencepost.errors import ScriptMissing
from support.scripted import ScriptedServer
from support.servers.proxy import Proxy
from support.until import until

from .clients import every_api

if TYPE_CHECKING:
    from support.servers.valkey import ServerProcess

pytestmark = every_api


def script(text: str) -> Script[Any]:
    return Script(read_contract(text), text, lambda reply: reply)


ADD = script("""-- add: count.
-- KEYS   counter
-- ARGV   by
-- ->     the count
return redis.call('INCRBY', KEYS[1], ARGV[1])
""")

WHO = script("""-- who: Return the identity from the handshake and the actual run id.
-- ARGV   server
-- ->     both
return {ARGV[1], redis.call('INFO', 'server'):match('run_id:(%x+)')}
""")

FLAGGED = script("""-- flagged: works when memory is full.
-- flags: allow-oom
-- ->     1
return 1
""")

BROKEN = script("""-- broken: an error of its own.
-- ->     nothing
return redis.error_reply('OWN it is broken')
""")


def sources(proxy):
    """Return the scripts that were sent whole, except the handshake's test."""
    texts = [args[1] for args in proxy.requests if args[0] == b"EVAL"]
    return [text for text in texts if b"-- " in text]


async def test_script_source_is_sent_once_then_its_digest(
    connect, own_server: ServerProcess
) -> None:
    with Proxy(own_server) as proxy:
        api = connect(proxy.url)
        assert [await api.run(ADD(["n"], [2])) for _ in range(3)] == [2, 4, 6]
        assert (proxy.count("EVALSHA"), len(sources(proxy))) == (3, 1)


async def test_scripts_are_flushed_under_load_and_every_call_succeeds(
    connect, own_server: ServerProcess
) -> None:
    with Proxy(own_server) as proxy:
        api, direct = connect(proxy.url, timeout=20), connect(own_server.url)

        async def load() -> None:
            for _ in range(25):
                await api.run(ADD(["n"], [1]))

        async def flush() -> None:
            for _ in range(10):
                await direct.command("SCRIPT", "FLUSH")

        await asyncio.gather(flush(), *(load() for _ in range(8)))
        await direct.command("SCRIPT", "FLUSH")
        await asyncio.gather(flush(), *(load() for _ in range(8)))
        assert await direct.command("GET", "n") == b"400"
        whole = len(sources(proxy))
        assert 2 <= whole <= 400
        # Negative control: the digest alone is refused.
        await direct.command("SCRIPT", "FLUSH")
        with pytest.raises(ScriptMissing):
            await api.command("EVALSHA", ADD.plain_sha, 1, "n", 1)


async def test_missing_script_in_a_batch_repeats_only_what_failed(
    connect, own_server: ServerProcess
) -> None:
    api = connect(own_server.url)
    calls = [commands.raw("INCR", "m"), ADD(["n"], [1]), commands.raw("INCR", "m"), ADD(["n"], [1])]
    assert sorted(await api.all(calls)) == [1, 1, 2, 2]
    await api.command("SCRIPT", "FLUSH")
    assert sorted(await api.all(calls)) == [3, 3, 4, 4]


async def test_call_carries_identity_of_its_server(connect, own_server: ServerProcess) -> None:
    api = connect(own_server.url, timeout=20)
    call = WHO([], [SERVER])
    stamped, answered = await api.run(call)
    assert stamped.startswith(answered + b":")
    old = stamped.decode()
    frozen = WHO([], [old])  # The negative control: an identity that was read too early.
    own_server.restart()
    await api.run(commands.get("k"))  # A retryable read reconnects.
    stamped, answered = await api.run(call)
    assert stamped.startswith(answered + b":")
    assert stamped.decode() != old
    stamped, answered = await api.run(frozen)
    assert not stamped.startswith(answered + b":")


async def test_call_resent_after_restart_carries_new_identity(
    connect, own_server: ServerProcess
) -> None:
    repeatable = script(WHO.plain.replace("-- ->", "-- resend: harmless, it only reads\n-- ->"))
    with Proxy(own_server) as proxy:
        api = connect(proxy.url, timeout=20)
        old = (await api.run(repeatable([], [SERVER])))[0]
        proxy.hold("request", "EVALSHA")
        calls = [asyncio.create_task(api.run(repeatable([], [SERVER]))) for _ in range(5)]
        await proxy.seen(lambda: proxy.waiting >= 1)
        own_server.restart()
        await asyncio.to_thread(proxy.cut)
        proxy.release("request")
        for call in calls:
            stamped, answered = await call
            assert stamped.startswith(answered + b":")
            assert stamped != old


async def test_call_for_one_server_only_is_never_sent_to_another(
    connect, own_server: ServerProcess
) -> None:
    with Proxy(own_server) as proxy:
        api = connect(proxy.url, timeout=20)
        identity = (await api.run(WHO([], [SERVER])))[0].decode()
        assert await api.run(ADD(["n"], [1], identity)) == 1
        assert await api.run(commands.mget(["h"], only=identity)) == [None]
        own_server.restart()
        await api.run(commands.get("k"))
        before = len(proxy.requests)
        for call in (ADD(["n"], [1], identity), commands.mget(["h"], only=identity)):
            with pytest.raises(OtherServer):
                await api.run(call)
            with pytest.raises(OtherServer):
                await api.all([call, call])
        assert len(proxy.requests) == before


async def test_flags_are_sent_to_servers_that_support_them(
    connect, own_server: ServerProcess
) -> None:
    with Proxy(own_server) as proxy:
        api = connect(proxy.url)
        assert await api.run(FLAGGED([])) == 1
        [text] = sources(proxy)
        assert text.startswith(b"#!lua flags=allow-oom\n")


async def test_script_error_reaches_caller(connect, server_url: str) -> None:
    api = connect(server_url)
    with pytest.raises(ServerError, match="it is broken") as caught:
        await api.run(BROKEN([]))
    assert caught.value.code == "OWN"


async def test_batch_sends_missing_script_once_and_keeps_its_order(connect, own_server):
    with Proxy(own_server) as proxy:
        api = connect(proxy.url, timeout=30)
        await api.command("PING")
        assert await api.all([ADD(["n"], [1])] * 1000) == list(range(1, 1001))
        assert len(sources(proxy)) == 1


async def test_concurrent_calls_share_one_script_load(connect, own_server, monkeypatch):
    monkeypatch.setattr("fencepost.wire.base._MAX_SCRIPT_MISSES", 1000)  # However slow the load is.
    with Proxy(own_server) as proxy:
        api = connect(proxy.url, timeout=30)
        proxy.hold("reply", "EVALSHA")
        calls = asyncio.gather(*(api.run(ADD(["n"], [1])) for _ in range(4)))
        await until(lambda: proxy.count("EVALSHA") == 4)
        proxy.release("reply")
        assert sorted(await calls) == [1, 2, 3, 4]
        assert len(sources(proxy)) <= 2  # Two threads can claim the load at the same instant.


async def test_noscript_at_deadline_is_a_documented_error(connect):
    with ScriptedServer(EVALSHA="-NOSCRIPT", EVAL="-NOSCRIPT") as server:
        api = connect(server.url, timeout=0.3)
        with pytest.raises((Unavailable, OutcomeUnknown)):
            await api.all([ADD(["n"], [1])] * 3)
