"""Callers that have a fallback do not each wait for a server that refuses connections."""

import asyncio

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from fencepost import AsyncClient, Client, OutcomeUnknown, Unavailable
from fencepost._core.outage import with_fallback
from fencepost.cache import CacheBypassed
from fencepost.integrations.sqlalchemy import invalidate_on_commit
from fencepost.likes import LikeOptions, LikeStatus, SqlLikes
from fencepost.port import command, run_sync
from fencepost.wire import retry
from fencepost.wire.cluster.slots import slot_of
from support.servers.cluster import ClusterProcess
from support.until import until
from support.worlds.likes import TABLES, add_item, open_database

HOUR = 3600  # A call that waited for this long would end its test by a timeout.


async def call(method, *args):
    if type(method.__self__).__name__.startswith("Async"):
        return await method(*args)
    return await asyncio.to_thread(method, *args)


@pytest.fixture(params=[Client, AsyncClient])
async def client(request, own_server):
    """A client whose server refuses connections."""
    own_server.kill()
    client = request.param.from_url(own_server.url, timeout=HOUR)
    yield client
    await call(client.aclose if request.param is AsyncClient else client.close)


async def test_call_fails_at_once_until_the_probe_reaches_the_server(client, own_server):
    with with_fallback():
        for message in ("no server answers", "is down"):
            with pytest.raises(Unavailable, match=message) as caught:
                await call(client.command, "PING")
            assert retry.from_server(caught.value)
        own_server.start()
        await until(lambda: not client._health.failing)
        assert await call(client.command, "PING") == b"PONG"


async def test_control_other_calls_wait_for_the_server(client, own_server):
    waiting = asyncio.ensure_future(call(client.command, "PING"))
    await until(lambda: client._transport().backoff.failures > 4)
    assert not waiting.done()
    await asyncio.to_thread(own_server.start)
    assert await waiting == b"PONG"


async def test_cache_loads_at_once_when_the_connection_is_refused(client):
    cache = client.cache("prices")
    assert await call(cache.get, "a", lambda: 1) == 1
    assert await call(cache.get_many, ["b"], lambda keys: {"b": 2}) == {"b": 2}


async def test_like_reads_fall_back_at_once(client, tmp_path):
    engine = open_database(tmp_path / "likes.db")
    add_item(engine, 1)
    options = LikeOptions(on_down="load")
    likes = client.likes("posts", store=SqlLikes(engine, **TABLES), options=options)
    assert await call(likes.status, 1, "ann") == LikeStatus(False, 0)
    engine.dispose()


@pytest.mark.parametrize("client", [Client], indirect=True)
async def test_commit_returns_after_the_grace_and_its_invalidation_follows(
    client, own_server, caplog
):
    client._health.grace = 0.1
    engine = sa.create_engine("sqlite://")
    with Session(engine) as session:
        session.execute(sa.text("SELECT 1"))
        invalidate_on_commit(session, client.cache("prices"), "a")
        session.commit()
    engine.dispose()
    assert "retrying" in caplog.text
    own_server.start()
    await until(lambda: client.command("DBSIZE"))  # An invalidation leaves a record.


@pytest.mark.parametrize("kind", [Client, AsyncClient])
async def test_one_timeout_bypasses_every_cache_of_the_client(kind, own_server):
    client = kind.from_url(own_server.url, timeout=0.3)
    caches = [client.cache(name) for name in "abc"]
    own_server.pause()
    for cache in caches * 2:
        assert await call(cache.get, "k", lambda: 1) == 1
    assert [cache.stats()["server_failures"] for cache in caches] == [1, 0, 0]
    assert all(cache.stats()["bypassed"] for cache in caches)
    own_server.resume()
    await until(lambda: not any(cache.stats()["bypassed"] for cache in caches))
    await call(client.aclose if kind is AsyncClient else client.close)


@pytest.mark.parametrize("kind", [Client, AsyncClient])
async def test_missing_permission_of_one_cache_bypasses_no_other(kind, own_server):
    client = kind.from_url(own_server.url)
    allowed, denied = client.cache("allowed"), client.cache("denied")
    await call(allowed.set, "k", "cached")
    await call(client.command, "ACL", "SETUSER", "default", "resetkeys", "~*allowed*")
    for _ in range(5):
        assert await call(denied.get, "k", lambda: "loaded") == "loaded"
        assert await call(allowed.get, "k", lambda: "loaded") == "cached"
    assert not client._health.failing
    await call(client.aclose if kind is AsyncClient else client.close)


@pytest.mark.parametrize("client", [Client], indirect=True)
async def test_cache_and_its_functions_report_an_outage_once(client):
    cache, events = client.cache("prices"), []
    client.observe(events.append)

    @cache.cached("price")
    def price() -> int:
        return 1

    assert (price(), cache.get("a", lambda: 1)) == (1, 1)
    assert [event.open for event in events if isinstance(event, CacheBypassed)] == [True]


async def test_probe_ends_with_its_client(client):
    with with_fallback(), pytest.raises(Unavailable):
        await call(client.command, "PING")
    assert client._health._thread.running
    await call(client.aclose if isinstance(client, AsyncClient) else client.close)
    await until(lambda: not client._health._thread.running)


@pytest.mark.parametrize("kind", [Client, AsyncClient])
@pytest.mark.parametrize("fault", ["kill", "pause"])
async def test_failed_cluster_node_affects_only_its_own_keys(kind, fault):
    with ClusterProcess(2, timeout=HOUR * 1000) as cluster:  # The other node keeps serving.
        client = kind.from_url(cluster.url, timeout=1)
        cache, keys = client.cache("prices", ttl=HOUR), [*map(str, range(20))]
        await call(cache.set_many, dict.fromkeys(keys, "cached"))
        slots = {key: slot_of(cache._context.entry(key)) for key in keys}
        healthy = [key for key in keys if cluster.owner(slots[key]) == 0]
        lost = next(key for key in keys if key not in healthy)
        getattr(cluster.nodes[1], fault)()
        await call(cache.invalidate, healthy.pop(), lost)
        await until(lambda: len(cache._owed.by_server) == 1)
        failures = cache.stats()["server_failures"]
        values = await call(cache.get_many, keys, lambda some: dict.fromkeys(some, "loaded"))
        assert [key for key in keys if values[key] == "cached"] == healthy
        assert cache.stats()["server_failures"] == failures
        if fault == "pause":
            cluster.nodes[1].resume()
            await until(lambda: not client._health.failing)
            assert await call(cache.peek, lost) is None
        await call(client.aclose if kind is AsyncClient else client.close)


@pytest.mark.parametrize("kind", [Client, AsyncClient])
async def test_cluster_command_without_an_obvious_key_keeps_its_fallback(kind):
    with ClusterProcess(1, timeout=HOUR * 1000) as cluster:
        client = kind.from_url(cluster.url, timeout=HOUR)
        await call(client.command, "GET", "k")
        cluster.nodes[0].kill()
        for words in [("SCAN", 0), ("SMISMEMBER", "k", "member")]:
            request = command(*words, resend=True)
            request.fallback = True
            work = client.port.run(request)
            with pytest.raises((Unavailable, OutcomeUnknown)):
                await (asyncio.to_thread(run_sync, work) if kind is Client else work)
        await call(client.aclose if kind is AsyncClient else client.close)


async def test_invalidation_waits_out_a_short_restart_while_reads_fall_back(client, own_server):
    client._health.grace = HOUR
    cache = client.cache("prices", retry_invalidations=True)
    assert await call(cache.get, "a", lambda: 1) == 1
    invalidation = asyncio.ensure_future(call(cache.invalidate, "a"))
    await until(lambda: client._transport().backoff.failures > 3)
    assert await call(cache.get, "b", lambda: 2) == 2
    assert not invalidation.done()
    await asyncio.to_thread(own_server.start)
    await invalidation
    assert not cache._owed.by_server
    assert await call(client.command, "DBSIZE")


async def test_long_outage_delays_no_invalidation_and_close_waits(client, own_server, caplog):
    cache = client.cache("prices", retry_invalidations=True)
    client._health.grace = 0  # This outage has no grace left.
    await call(cache.get, "a", lambda: 1)
    client._health.grace = HOUR
    await call(cache.invalidate, "a")
    close = client.aclose if isinstance(client, AsyncClient) else client.close
    closing = asyncio.ensure_future(call(close))
    await until(lambda: not client._health._thread.running)
    await asyncio.to_thread(own_server.start)
    await closing
    assert "was lost" not in caplog.text
    with Client.from_url(own_server.url) as other:
        assert other.command("DBSIZE")
