"""Huge, wrongly typed and oversized input gets a short error that names the cause."""

import ssl
from collections import OrderedDict
from decimal import Decimal

import pytest

from fencepost import Refused
from fencepost.cache import Codec
from fencepost.likes import SqlLikes
from fencepost.local.trace import read_trace
from fencepost.wire.failures import unreachable
from support.worlds.likes import TABLES, open_database

BAD_IDS = {"integer": 10**5000, "bytes": b"x" * 10**6, "list": [[10**5000] * 1000] * 1000}


@pytest.mark.parametrize("name", BAD_IDS)
def test_bad_id_gets_a_short_refusal(client, tmp_path, name):
    engine = open_database(tmp_path / "likes.db")
    likes = client.likes("posts", store=SqlLikes(engine, **TABLES))
    cache = client.cache("prices")
    for call in (
        lambda item: likes.like(item, "ann"),
        lambda user: likes.status(1, user),
        likes.preload,
        cache.invalidate,
        cache.invalidate_tags,
        client.lock,
        client.jobs,
        client.jobs("mail").task,
    ):
        with pytest.raises(Refused) as caught:
            call(BAD_IDS[name])
        assert len(str(caught.value)) < 250
    engine.dispose()


def test_oversized_value_of_shared_lists_is_refused_before_it_is_encoded():
    value = [[[0] * 3000] * 3000] * 3000
    codec = Codec()
    codec._encode = pytest.fail
    with pytest.raises(Refused, match="max_bytes"):
        codec.encode(value)
    _, pickled = Codec(format="pickle", secret="s" * 16).encode(value)
    assert len(pickled) < 100_000


@pytest.mark.parametrize("mapping", [dict, OrderedDict])
def test_huge_key_of_shared_dicts_is_refused_before_it_is_encoded(mapping):
    value = dict.fromkeys("abcdefghij", [mapping({"k" * 100_000: 0})] * 3000)
    codec = Codec()
    codec._encode = lambda _: pytest.fail("the value was encoded")
    with pytest.raises(Refused, match="max_bytes"):
        codec.encode(value)
    _, pickled = Codec(format="pickle", secret="s" * 16).encode(value)
    assert len(pickled) < 200_000


@pytest.mark.parametrize("copies", [100, 3000])
def test_shared_huge_decimal_is_refused_before_it_is_encoded(copies):
    codec = Codec()
    codec._encode = lambda _: pytest.fail("the value was encoded")
    with pytest.raises(Refused, match="max_bytes"):
        codec.encode([[Decimal("1" * 100_000)] * copies] * copies)


def test_trace_ignores_lines_of_white_space(tmp_path):
    path = tmp_path / "trace.txt"
    path.write_text("a\n  \nb\n\t\r\na\n")
    assert list(read_trace(path)) == [0, 1, 0]


def test_certificate_error_names_the_url_options():
    message = str(unreachable("rediss://cache", ssl.SSLCertVerificationError("mismatch")))
    assert "ssl_ca_certs=" in message
    assert "ssl_check_hostname=false" in message
