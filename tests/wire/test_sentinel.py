"""Primary discovery and failover through Sentinel."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest
import redis

from fencepost import AsyncClient, Client, Denied, OutcomeUnknown, Quorum, Refused, Unavailable
from fencepost._core import commands
from fencepost.wire.address import Address, parse_url
from fencepost.wire.config import parse_endpoint
from fencepost.wire.sentinel import Sentinels
from support.require import require
from support.servers.sentinels import SERVICE, SentinelDeployment
from support.servers.valkey import ServerProcess, find_binary
from support.until import until

from .clients import every_api
from .features import LONG, Features

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


@pytest.fixture
def watched(request: pytest.FixtureRequest) -> Iterator[SentinelDeployment]:
    binary = getattr(request, "param", "valkey")
    require(binary, find_binary(binary) is not None)
    with SentinelDeployment(binary, stable=True) as watched:
        yield watched


@pytest.mark.parametrize(
    ("url", "service", "watchers", "primary"),
    [
        ("redis+sentinel://a/main", "main", ("redis://a:26379",), Address()),
        (
            "Valkey+Sentinel://ann:p%40s@a:1,[::1],c:3/m%2Fn/2",
            "m/n",
            ("redis://a:1", "redis://[::1]:26379", "redis://c:3"),
            Address(db=2, username="ann", password="p@s"),
        ),
        (
            "redis+sentinel://:p@a/main?db=3&sentinel_username=bob&sentinel_password=s%2Fs",
            "main",
            ("redis://bob:s%2Fs@a:26379",),
            Address(db=3, password="p"),
        ),
    ],
)
def test_valid_url(url: str, service: str, watchers: tuple[str, ...], primary: Address) -> None:
    endpoint = parse_endpoint(url)
    assert endpoint == Sentinels(service, tuple(map(sentinel_address, watchers)), primary)
    assert "p@s" not in f"{endpoint} {endpoint!r}"
    assert "s/s" not in f"{endpoint} {endpoint!r}"
    assert "s%2Fs" not in f"{endpoint} {endpoint!r}"


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("redis+sentinel://a", "service name"),
        ("redis+sentinel://a,,b/main", "host is missing"),
        ("redis+sentinel:///main", "host is missing"),
        ("redis+sentinel://a:x/main", "port"),
        ("redis+sentinel://a,b:x/main", "port"),
        ("redis+sentinel://a/main/zero", "database number"),
        ("redis+sentinel://a/main?colour=red", "unknown options.*colour"),
        ("redis+sentinel://a/main?ssl_ca_certs=/x", "need a rediss"),
        ("unix+sentinel:///s/main", "begins with"),
        ("redis+guard://a/main", "begins with one of"),
    ],
)
def test_invalid_url_names_the_problem(url: str, message: str) -> None:
    with pytest.raises(Refused, match=message):
        AsyncClient.from_url(url)


def test_tls_is_for_the_servers_and_the_sentinels() -> None:
    endpoint: Any = parse_endpoint("rediss+sentinel://a,b/main?ssl_cert_reqs=none")
    assert endpoint.primary.tls is not None
    assert [address.tls for address in endpoint.watchers] == [endpoint.primary.tls] * 2


def test_a_quorum_takes_no_sentinels() -> None:
    with pytest.raises(Refused):
        Quorum.from_urls([f"redis+sentinel://{host}/main" for host in "abc"])


def test_quorum_init_works_through_sentinel(watched: SentinelDeployment) -> None:
    """As on a new server: ``fencepost quorum init URL``."""
    with Quorum([watched.url], timeout=LONG) as item:
        assert [status.votes for status in item.init()] == [True]
    with (
        Client.from_url(watched.url, timeout=LONG) as client,
        client.lock("x", after_restart="wait", wait=0) as lease,
    ):
        assert not lease.lost


def test_sentinel_support_is_imported_lazily() -> None:
    code = (
        "import fencepost, sys; from fencepost import Client, AsyncClient; "
        "assert not {'redis', 'fencepost.wire.sentinel'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize("watched", ["valkey", "redis"], indirect=True)
@pytest.mark.parametrize("kind", ["threads"])  # The last test covers the async client.
async def test_a_dead_primary_is_replaced_and_found(connect, watched: SentinelDeployment) -> None:
    api = connect(watched.url, timeout=LONG)
    answered = 0

    async def count() -> None:
        nonlocal answered
        for _ in range(40):
            try:
                await api.command("INCR", "n")
            except OutcomeUnknown:  # It was in flight when the server was killed
                continue
            answered += 1

    assert await api.command("SET", "n", 0) == b"OK"
    first = watched.sentinels.pop(0)
    first.kill()  # One of three may be gone.
    counting = [asyncio.create_task(count()) for _ in range(4)]
    await until(lambda: answered >= 20)
    watched.kill_primary()
    await asyncio.gather(*counting)
    assert answered >= 4 * 39  # Each lost one at most.
    assert b"tcp_port:%d" % watched.pair.replica.port in await api.command("INFO", "server")


def sentinel_address(url):
    return replace(parse_url(url), sentinel=True, protocol=2)


def test_unresponsive_sentinels_share_the_timeout(monkeypatch):
    endpoint = parse_endpoint("redis+sentinel://a,b/main")
    waits = []

    def connect(_address, _call_timeout, timeout):
        waits.append(timeout)
        raise Unavailable("timed out")

    monkeypatch.setattr("fencepost.wire.sentinel.open_connection", connect)
    for timeout, total in ((0.25, 0.25), (60.0, 1.0)):
        waits.clear()
        with pytest.raises(Unavailable):
            endpoint.discover(timeout)
        assert sum(waits) == total


@every_api
async def test_sentinels_that_do_not_answer_are_named(connect, closed_port) -> None:
    api = connect(f"redis+sentinel://127.0.0.1:{closed_port}/main")
    with pytest.raises(Unavailable, match=f"'main'.*:{closed_port}"):
        await api.command("PING")


@every_api
async def test_sentinel_misconfiguration_raises_denied(connect, closed_port) -> None:
    """Workers and election candidates would retry forever after any other error."""
    watch = f"sentinel monitor main 127.0.0.1 {closed_port} 1\nrequirepass secret\n"
    with ServerProcess("valkey", "--sentinel", port=0, config=watch) as sentinel:
        url = f"redis+sentinel://127.0.0.1:{closed_port},127.0.0.1:{sentinel.port}"
        for suffix in ("/main", "/main?sentinel_password=wrong", "/other?sentinel_password=secret"):
            with pytest.raises(Denied, match="no primary"):
                await connect(f"{url}{suffix}").command("PING")


@every_api
async def test_replaced_primary_is_dropped_before_its_demotion(
    connect, watched: SentinelDeployment
) -> None:
    """It would accept writes for ten more seconds, then lose them."""
    api = connect(watched.url, timeout=LONG)
    await api.command("SET", "k", "v")
    old, new = watched.pair.primary, f"tcp_port:{watched.pair.replica.port}".encode()
    watched.sentinels[0].pause()  # A frozen sentinel must not delay the switch.
    with redis.Redis(port=watched.sentinels[1].port or 0) as sentinel:
        await until(lambda: any(item["sub"] == "1" for item in sentinel.client_list()))
        sentinel.execute_command("SENTINEL", "FAILOVER", SERVICE)
    while new not in await api.run(commands.read("INFO", "server")):
        pass
    with redis.Redis(port=old.port or 0) as client:
        assert client.info("replication")["role"] == "master"


async def test_features_survive_sentinel_failover(
    watched: SentinelDeployment, tmp_path: Path
) -> None:
    client = AsyncClient.from_url(watched.url, timeout=LONG)
    features = Features(client, tmp_path, replicas=1, replicated_wait=LONG)
    async with AsyncClient.from_url(watched.url.replace(SERVICE, "other")) as other:
        with pytest.raises(Unavailable, match="no primary of 'other'"):
            await other.command("PING")
    try:
        await features.core()
        await features.likes(durability="replicated")
        watched.kill_primary()
        await client.command("PING")  # Until the failover, a cache would load without caching.
        await features.core()
    finally:
        await features.close()
