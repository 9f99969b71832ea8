"""URL parsing, and connections over TCP, Unix sockets and TLS."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import sys
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import pytest
import trustme

from fencepost import Client, Denied, Refused, Unavailable
from fencepost.wire.address import Address, parse_url
from support.servers.proxy import Proxy

from .clients import every_api

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from support.servers.valkey import ServerProcess


@pytest.mark.parametrize(
    ("url", "address"),
    [
        ("redis://localhost", Address("localhost", 6379)),
        ("REDIS://localhost", Address("localhost", 6379)),
        ("valkey://h:1/2", Address("h", 1, db=2)),
        ("redis://h?db=3", Address("h", 6379, db=3)),
        ("redis://[::1]:7", Address("::1", 7)),
        ("redis://", Address("localhost", 6379)),
        ("redis://:p%40ss@h", Address("h", 6379, password="p@ss")),
        ("redis://ann:p@h:1/4", Address("h", 1, db=4, username="ann", password="p")),
        ("redis://ann@h", Address("h", 6379, username="ann")),
        ("unix:///run/s", Address(path="/run/s")),
        ("unix:///run/my%20s?db=5", Address(path="/run/my s", db=5)),
        ("unix://ann:p@/run/s", Address(path="/run/s", username="ann", password="p")),
        ("unix:///run/a@b", Address(path="/run/a@b")),
        ("redis://h:0", Address("h", 0)),
    ],
)
def test_valid_url(url: str, address: Address) -> None:
    assert parse_url(url) == address


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("", "begins with one of"),
        ("localhost:6379", "begins with one of"),
        ("http://h", "begins with one of"),
        ("redis:/h", "begins with one of"),
        ("redis://h:port", "port"),
        ("redis://h:99999", "port"),
        ("redis://h/name", "database number"),
        ("redis://h/-1", "database number"),
        ("redis://h/1/2", "database number"),
        ("redis://h?db=-1", "database number"),
        ("redis://h?db=x", "database number"),
        ("redis://h?colour=red", "unknown options.*colour"),
        ("redis://h?ssl_ca_certs=/x", "need a rediss"),
        ("rediss://h?ssl_ca_certs=/nowhere", "cannot be used"),
        ("rediss://h?ssl_cert_reqs=maybe", "cannot be used"),
        ("unix://", "needs the path"),
        ("unix://run/s", "three slashes"),
        ("unix:///run/a#b", "write # as %23"),
        ("redis://:a#b%41@h", "write that as %25"),
        ("redis-cluster://h", "begins with one of.*redis.cluster://"),
        ("redis://a,b", "several hosts need redis.sentinel"),
        ("redis://ann:p@a:1,b:2/0", "several hosts need redis.sentinel"),
    ],
)
def test_invalid_url_names_the_problem(url: str, message: str) -> None:
    with pytest.raises(Refused, match=message):
        parse_url(url)
    with pytest.raises(Refused, match=message):
        Client.from_url(url)


def test_tls_verifies_by_default() -> None:
    strict = parse_url("rediss://h").tls
    assert strict is not None
    assert strict.verify_mode == ssl.CERT_REQUIRED
    assert strict.check_hostname
    any_host = parse_url("valkeys://h?ssl_check_hostname=false").tls
    assert any_host is not None
    assert any_host.verify_mode == ssl.CERT_REQUIRED
    assert not any_host.check_hostname
    unverified = parse_url("rediss://h?ssl_cert_reqs=none").tls
    assert unverified is not None
    assert unverified.verify_mode == ssl.CERT_NONE


def test_password_is_never_shown() -> None:
    address = parse_url("redis://ann:hidden@h")
    assert "hidden" not in f"{address} {address!r}"
    with pytest.raises(Refused) as caught:
        parse_url("redis://ann:hidden@h:port")
    assert "hidden" not in str(caught.value)
    with pytest.raises(Refused, match="begins with one of") as caught:
        parse_url("ann:hidden@h:6379")
    assert "hidden" not in str(caught.value)


@pytest.mark.parametrize("sign", ["/", "?", "#"])
@pytest.mark.parametrize("login", ["ann:hidden{}more", "ann:12{}34", ":12{}34"])
@pytest.mark.parametrize(
    "form", ["redis://{}@h", "redis+cluster://{}@h", "redis+sentinel://{}@h/s"]
)
def test_unescaped_password_is_rejected_and_hidden(form: str, login: str, sign: str) -> None:
    """Otherwise ``ann`` would be the host, and 12 its port."""
    with pytest.raises(Refused, match="%23") as caught:
        Client.from_url(form.format(login.format(sign)))
    assert not any(part in str(caught.value) for part in ("hidden", "12", "34"))
    Client.from_url(form.format(login.format(quote(sign, safe=""))))


@every_api
async def test_tcp_and_unix_lead_to_the_same_server(connect, own_server: ServerProcess) -> None:
    for url in (
        own_server.url,
        own_server.url.replace("127.0.0.1", "localhost"),
        own_server.unix_url,
    ):
        assert await connect(url).command("INCR", "n") > 0
    assert await connect(own_server.unix_url).command("GET", "n") == b"3"


async def assert_unavailable(connect, *urls):
    """Connect to the URLs concurrently, and check that each error names its server."""

    async def check(url):
        with pytest.raises(Unavailable, match=url):
            await connect(url, timeout=1).command("PING")

    await asyncio.gather(*map(check, urls))


@every_api
async def test_unreachable_server_is_named_in_error(connect, closed_port, tmp_path):
    await assert_unavailable(connect, f"redis://127.0.0.1:{closed_port}", f"unix://{tmp_path}/s")


@every_api
async def test_failed_name_lookup_is_unavailable(connect, monkeypatch):
    def fail(*args, **_):
        raise UnicodeError("label too long") if "long" in args else socket.gaierror("unknown name")

    monkeypatch.setattr(type(asyncio.get_running_loop()), "getaddrinfo", fail)
    monkeypatch.setattr(socket, "getaddrinfo", fail)
    await assert_unavailable(connect, "redis://unknown", "redis://long")


@pytest.fixture
def unresponsive_host(own_server: ServerProcess) -> Iterator[str]:
    """Another loopback address where connections to the server's port hang."""
    with socket.socket() as hole, contextlib.ExitStack() as stack:
        hole.bind(("127.0.0.2", own_server.port))
        hole.listen(0)
        for _ in range(3):  # Fill the accept queue.
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(hole.getsockname())
        yield "127.0.0.2"


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere a full queue refuses")
@every_api
async def test_next_address_of_host_is_tried_when_first_hangs(
    connect,
    own_server: ServerProcess,
    unresponsive_host: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This happens when a host has an IPv6 address without a route."""

    def find(host: str, port: int, **_: Any) -> Any:
        # The addresses share the timeout, so the first one gets 0.2 s of it.
        hosts = (unresponsive_host, *["127.0.0.1"] * 99) if host == "several.example" else (host,)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (item, port)) for item in hosts]

    async def find_async(_: Any, host: str, port: int, **__: Any) -> Any:
        return find(host, port)

    monkeypatch.setattr(type(asyncio.get_running_loop()), "getaddrinfo", find_async)
    monkeypatch.setattr(socket, "getaddrinfo", find)
    api = connect(f"redis://several.example:{own_server.port}", timeout=20)
    assert await api.command("PING") == b"PONG"


@pytest.fixture(scope="module")
def authority() -> trustme.CA:
    return trustme.CA()


@pytest.fixture
def tls_proxy(server: ServerProcess, authority: trustme.CA) -> Iterator[Proxy]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("localhost").configure_cert(context)
    with Proxy(server, tls=context) as proxy:
        yield proxy


@pytest.fixture
def ca_file(authority: trustme.CA, tmp_path: Path) -> Path:
    path = tmp_path / "ca.pem"
    authority.cert_pem.write_to_path(path)
    return path


@every_api
async def test_tls_carries_small_and_big_values(
    connect, tls_proxy: Proxy, ca_file: Path, namespace: str
) -> None:
    api = connect(f"{tls_proxy.url}?ssl_ca_certs={ca_file}", timeout=20)
    for size in (1, 1000, 1 << 20):
        await api.command("SET", namespace, b"x" * size)
        assert await api.command("GET", namespace) == b"x" * size
    tls_proxy.fault("reply", "GET", "cut")
    from fencepost._core import commands

    assert len(await api.run(commands.get(namespace)) or b"") == 1 << 20


@every_api
async def test_tls_rejects_untrusted_certificate(connect, tls_proxy: Proxy, tmp_path: Path) -> None:
    other = tmp_path / "other.pem"
    trustme.CA().cert_pem.write_to_path(other)
    for url in (tls_proxy.url, f"{tls_proxy.url}?ssl_ca_certs={other}"):
        with pytest.raises(Denied, match=r"(?i)certificate"):
            await connect(url, timeout=60).command("PING")
    # Negative control: it connects when verification is off.
    assert await connect(f"{tls_proxy.url}?ssl_cert_reqs=none").command("PING") == b"PONG"


@every_api
async def test_tls_refuses_another_host_name(connect, tls_proxy: Proxy, ca_file: Path) -> None:
    url = f"{tls_proxy.url.replace('localhost', '127.0.0.1')}?ssl_ca_certs={ca_file}"
    with pytest.raises(Denied, match=r"(?i)certificate"):
        await connect(url, timeout=60).command("PING")
    api = connect(f"{url}&ssl_check_hostname=false")
    assert await api.command("PING") == b"PONG"


@every_api
async def test_tls_to_a_server_without_it_is_unavailable(
    connect, own_server: ServerProcess
) -> None:
    url = own_server.url.replace("redis://", "rediss://")
    with pytest.raises(Unavailable):
        await connect(url).command("PING")
