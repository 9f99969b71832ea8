"""Settings, including those of other Redis backends, and the policy for server failures."""

import asyncio
import ssl
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured

from fencepost import Unavailable
from fencepost.integrations.django import get_client
from fencepost.integrations.django.cache.options import _pop_url_options
from fencepost.wire import notices
from fencepost.wire.address import parse_url
from support.servers.valkey import ServerProcess


def test_settings_of_other_backends_are_understood(make_cache, server, namespace):
    url = server.unix_url
    options = {
        "CLIENT_CLASS": "django_redis.client.DefaultClient",
        "CONNECTION_POOL_KWARGS": {"max_connections": 5, "retry_on_timeout": True},
        "SOCKET_TIMEOUT": 20,
        "db": "3",
    }
    make_cache(LOCATION=[url, url], OPTIONS=options).set(namespace, "v")
    assert make_cache(LOCATION=f"{url}?db=3,{url}").get(namespace) == "v"
    assert make_cache(LOCATION=url).get(namespace) is None


@pytest.mark.parametrize(
    "options",
    [{"leese": 1}, {"lease": 0}, {"thread_local_keys": "yes"}, {"timeout": -1}, {"SENTINELS": []}],
)
def test_invalid_options_are_named(make_cache, options):
    with pytest.raises(ImproperlyConfigured, match=f"(?i){next(iter(options))}"):
        make_cache(OPTIONS=options)


def test_server_defaults_to_the_environment(configure, monkeypatch, server_url):
    configure(FENCEPOST={})
    monkeypatch.delenv("FENCEPOST_URL", raising=False)
    with pytest.raises(ImproperlyConfigured, match="LOCATION"):
        get_client()
    monkeypatch.setenv("FENCEPOST_URL", server_url)
    assert get_client().command("ECHO", "hello") == b"hello"


def test_threads_and_event_loops_share_the_clients(cache):
    cache.set("k", 1)
    cache.close()  # Django calls this after each request.
    with ThreadPoolExecutor(1) as thread:
        other = thread.submit(caches.create_connection, "default").result()
        assert other._native is get_client()
        assert [thread.submit(asyncio.run, other.aincr("k")).result() for _ in "ab"] == [2, 3]


async def test_outage_raises_unless_it_is_ignored(make_cache, tmp_path):
    location = f"unix://{tmp_path}/s"
    strict = make_cache(LOCATION=location, OPTIONS={"timeout": 0.05})
    with pytest.raises(Unavailable):
        strict.get("k")
    with pytest.raises(Unavailable):
        await strict.aset("k", 1)
    cache = make_cache(LOCATION=location, OPTIONS={"timeout": 0.05, "IGNORE_EXCEPTIONS": True})
    assert cache.get("k", 5) == await cache.aget("k", 5) == 5
    assert cache.set_many({"k": 1}) == ["k"]
    assert cache.get_or_set("k", lambda: 6) == await cache.aget_or_set("k", lambda: 6) == 6


def test_ignored_outage_during_a_load_does_not_repeat_it(make_cache):
    values = iter([1, 2])
    with ServerProcess("valkey") as server:
        cache = make_cache(LOCATION=server.unix_url, OPTIONS={"IGNORE_EXCEPTIONS": True})
        assert cache.get_or_set("k", lambda: server.kill() or next(values)) == 1


def test_errors_of_the_callable_are_never_ignored(make_cache):
    def load():
        raise Unavailable("another server")

    with pytest.raises(Unavailable, match="another server"):
        make_cache(OPTIONS={"IGNORE_EXCEPTIONS": True}).get_or_set("k", load)


@pytest.mark.parametrize(
    ("location", "options", "named"),
    [
        ("redis://a.invalid/1", {"DB": 0}, "DB"),
        ("redis://a.invalid/1", {"db": 2}, "DB"),
        ("redis://a.invalid", {"DB": 1}, "DB"),
        ("redis://a.invalid", {"db": 1, "CLIENT_CLASS": "any"}, "DB"),
        ("redis://a.invalid", {"REDIS_CLIENT_KWARGS": {"db": 1}}, "DB"),
        ("redis://a.invalid/1", {"CONNECTION_POOL_KWARGS": {"db": 2}}, "DB"),
        ("redis://a.invalid", {"DECODE_RESPONSES": True}, "DECODE_RESPONSES"),
        ("redis://a.invalid", {"SSL": True}, "SSL"),
        ("rediss://a.invalid", {"SSL_CERT_REQS": None}, "SSL_CERT_REQS"),
        ("redis://:secret@a.invalid", {"PASSWORD": "secret too"}, "PASSWORD"),
        ("redis://a.invalid/1", {"DB": "1"}, None),
        ("redis://a.invalid", {"DB": 0}, None),
        ("redis://a.invalid", {"db": 1}, None),
        ("redis://a.invalid?db=1", {"DB": 2}, None),
        ("redis://a.invalid", {"CONNECTION_POOL_KWARGS": {"db": 2, "decode_responses": 1}}, None),
        ("rediss://a.invalid", {"SSL": True, "ssl_cert_reqs": None}, None),
        ("redis://a.invalid", {"PASSWORD": "secret"}, None),
    ],
)
def test_option_that_the_previous_backend_ignored_is_named_once(
    make_cache, caplog, monkeypatch, location, options, named
):
    monkeypatch.setattr(notices, "_occurrences", {})
    for _ in range(2):
        make_cache(LOCATION=location, OPTIONS=options)
    warned = [each.split()[0] for each in caplog.messages if "cache's OPTIONS" in each]
    assert warned == ([named] if named else [])
    assert "secret" not in caplog.text


@pytest.mark.parametrize(
    "flags",
    [
        [],
        [ssl.VERIFY_X509_STRICT, "VERIFY_X509_PARTIAL_CHAIN"],
        ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN,
    ],
)
def test_verify_flags_are_accepted_in_the_form_of_redis_py(flags):
    options = {
        "ssl_include_verify_flags": [ssl.VERIFY_X509_STRICT],
        "ssl_exclude_verify_flags": flags,
    }
    context = parse_url(f"rediss://a.invalid?{_pop_url_options(options)}").tls
    assert (ssl.VERIFY_X509_STRICT in context.verify_flags) == (not flags)
