"""A primary that sentinels watch: found at each connect, left when it is none any more."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from typing import TYPE_CHECKING, Any

import pytest
import redis

from fencepost import AsyncClient, Client, Denied, OutcomeUnknown, Quorum, Refused, Unavailable
from fencepost._core import commands
from fencepost.wire.address import Address
from fencepost.wire.endpoint import parse_endpoint
from fencepost.wire.sentinel import Sentinels
from support.adapters.likes import every_face
from support.parts import LONG, Parts
from support.require import require
from support.servers.sentinels import SERVICE, Watched
from support.servers.valkey import ServerProcess, find_binary
from support.until import until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from support.adapters.likes import Face


@pytest.fixture
def watched(request: pytest.FixtureRequest) -> Iterator[Watched]:
    binary = getattr(request, "param", "valkey")
    require(binary, find_binary(binary) is not None)
    with Watched(binary) as watched:
        yield watched


@pytest.mark.parametrize(
    ("url", "service", "watchers", "primary"),
    [
        ("redis+sentinel://a/main", "main", ("redis://a:26379",), Address("a", 26379)),
        (
            "Valkey+Sentinel://ann:p%40s@a:1,[::1],c:3/m%2Fn/2",
            "m/n",
            ("redis://a:1", "redis://[::1]:26379", "redis://c:3"),
            Address("a", 1, db=2, username="ann", password="p@s"),
        ),
        (
            "redis+sentinel://:p@a/main?db=3&sentinel_username=bob&sentinel_password=s%2Fs",
            "main",
            ("redis://bob:s%2Fs@a:26379",),
            Address("a", 26379, db=3, password="p"),
        ),
    ],
)
def test_url_is_understood(
    url: str, service: str, watchers: tuple[str, ...], primary: Address
) -> None:
    place = parse_endpoint(url)
    assert place == Sentinels(service, watchers, primary)
    assert "p@s" not in f"{place} {place!r}"
    assert "s/s" not in f"{place} {place!r}"
    assert "s%2Fs" not in f"{place} {place!r}"


@pytest.mark.parametrize(
    ("url", "why"),
    [
        ("redis+sentinel://a", "names a service"),
        ("redis+sentinel://a,,b/main", "host is missing"),
        ("redis+sentinel:///main", "host is missing"),
        ("redis+sentinel://a:x/main", "not understood"),
        ("redis+sentinel://a,b:x/main", "not understood"),
        ("redis+sentinel://a/main/zero", "database number"),
        ("redis+sentinel://a/main?colour=red", "unknown options.*colour"),
        ("redis+sentinel://a/main?ssl_ca_certs=/x", "need a rediss"),
        ("unix+sentinel:///s/main", "is found at"),
        ("redis+guard://a/main", "begins with one of"),
    ],
)
def test_url_is_refused_with_the_part_that_is_wrong(url: str, why: str) -> None:
    with pytest.raises(Refused, match=why):
        AsyncClient.from_url(url)


def test_tls_is_for_the_servers_and_the_sentinels() -> None:
    place: Any = parse_endpoint("rediss+sentinel://a,b/main?ssl_cert_reqs=none")
    assert place.primary.tls is not None
    assert place.watchers == tuple(f"rediss://{host}:26379?ssl_cert_reqs=none" for host in "ab")


def test_a_quorum_takes_no_sentinels() -> None:
    with pytest.raises(Refused, match="URL of its own"):
        Quorum.from_urls([f"redis+sentinel://{host}/main" for host in "abc"])


def test_an_operator_lets_locks_begin_behind_sentinels(watched: Watched) -> None:
    """As on a new server: ``fencepost quorum init URL``."""
    with Quorum([watched.url]) as one:
        assert [standing.votes for standing in one.init()] == [True]
    with (
        Client.from_url(watched.url, budget=LONG) as client,
        client.lock("x", after_restart="wait", wait=0) as lease,
    ):
        assert not lease.lost


def test_no_part_of_it_is_imported_before_it_is_needed() -> None:
    code = (
        "import fencepost, sys; from fencepost import Client, AsyncClient; "
        "assert not {'redis', 'fencepost.wire.sentinel'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize("watched", ["valkey", "redis"], indirect=True)
@pytest.mark.parametrize("kind", ["threads"])  # the parts below are on a loop
async def test_a_dead_primary_is_replaced_and_found(
    open_face: Callable[..., Face], watched: Watched
) -> None:
    face = open_face(watched.url, budget=LONG)
    answered = 0

    async def count() -> None:
        nonlocal answered
        for _ in range(40):
            try:
                await face.command("INCR", "n")
            except OutcomeUnknown:  # it was on its way when the server was killed
                continue
            answered += 1

    assert await face.command("SET", "n", 0) == b"OK"
    first = watched.sentinels.pop(0)
    first.kill()  # one of three may be gone
    counting = [asyncio.create_task(count()) for _ in range(4)]
    await until(lambda: answered >= 20)
    watched.primary.kill()
    await asyncio.gather(*counting)
    assert answered >= 4 * 39  # each lost one at most
    assert b"tcp_port:%d" % watched.pair.replica.port in await face.command("INFO", "server")


def test_silent_sentinels_share_the_time_that_is_given(monkeypatch: pytest.MonkeyPatch) -> None:
    place: Any = parse_endpoint("redis+sentinel://127.0.0.1:1,127.0.0.1:2/main")
    waits: list[float] = []

    make = redis.Redis.from_url

    def noted(url: str, **options: Any) -> Any:
        waits.append(options["socket_timeout"])
        return make(url, **options)

    monkeypatch.setattr(redis.Redis, "from_url", noted)
    for within, total in ((0.25, 0.25), (60.0, 1.0)):
        waits.clear()
        with pytest.raises(Unavailable):
            place.ask(within)
        assert sum(waits) == total


@every_face
async def test_sentinels_that_do_not_answer_are_named(open_face: Callable[..., Face]) -> None:
    face = open_face("redis+sentinel://127.0.0.1:1,127.0.0.1:2/main")
    with pytest.raises(Unavailable, match=r"no primary of 'main'.*:1: .*refused.*:2: "):
        await face.command("PING")


@every_face
async def test_sentinels_that_will_never_tell_are_no_outage(open_face: Callable[..., Face]) -> None:
    """Workers and candidates go on for ever after anything that may pass."""
    watch = "sentinel monitor main 127.0.0.1 1 1\nrequirepass secret\n"
    with ServerProcess("valkey", "--sentinel", port=0, config=watch) as sentinel:
        url = f"redis+sentinel://127.0.0.1:1,127.0.0.1:{sentinel.port}"
        for wrong in ("/main", "/main?sentinel_password=wrong", "/other?sentinel_password=secret"):
            with pytest.raises(Denied, match="tell of no primary"):
                await open_face(f"{url}{wrong}").command("PING")


@every_face
async def test_a_primary_that_was_replaced_is_left_before_it_is_told(
    open_face: Callable[..., Face], watched: Watched
) -> None:
    """It takes writes for ten seconds more, and loses them when it becomes a replica."""
    face = open_face(watched.url, budget=LONG)
    await face.command("SET", "k", "v")
    old, new = watched.pair.primary, f"tcp_port:{watched.pair.replica.port}".encode()
    with redis.Redis(port=watched.sentinels[0].port or 0) as sentinel:
        await until(lambda: any(one["sub"] == "1" for one in sentinel.client_list()))
        sentinel.execute_command("SENTINEL", "FAILOVER", SERVICE)
    while new not in await face.run(commands.read("INFO", "server")):
        pass
    with redis.Redis(port=old.port or 0) as client:
        assert client.info("replication")["role"] == "master"


async def test_every_part_goes_on_at_the_new_primary(watched: Watched, tmp_path: Path) -> None:
    client = AsyncClient.from_url(watched.url, budget=LONG)
    parts = Parts(client, tmp_path, replicas=1, replicated_wait=LONG)
    async with AsyncClient.from_url(watched.url.replace(SERVICE, "other")) as other:
        with pytest.raises(Unavailable, match="no primary of 'other'"):
            await other.command("PING")
    try:
        await parts.all()
        await parts.likes(durability="replicated")
        watched.primary.kill()
        await parts.all()
    finally:
        await parts.close()
