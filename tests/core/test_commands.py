"""The parsers of plain commands give the same values in RESP2 and RESP3."""

import pytest

from fencepost import Client
from fencepost._core import commands
from fencepost._core.port import run_sync


@pytest.fixture(params=[2, 3], ids=["resp2", "resp3"])
def run(request, server_url, namespace):
    with Client.from_url(f"{server_url}&protocol={request.param}") as client:
        client.command("HSET", f"{namespace}:hash", "field", "value")
        assert isinstance(client.command("HGETALL", f"{namespace}:hash"), dict) == (
            request.param == 3
        )
        yield lambda call: run_sync(client.port.run(call))


def test_scores_keep_their_order_and_zero_is_a_score(run, namespace):
    key = f"{namespace}:set"
    assert run(commands.least_score(key)) is None
    assert run(commands.with_scores("ZRANGE", key, 0, -1)) == {}
    run(commands.raw("ZADD", key, 0, "zero", 1.5, "é", "inf", "last"))
    assert run(commands.least_score(key)) == 0
    scores = run(commands.with_scores("ZREVRANGE", key, 0, -1))
    assert [*scores.items()] == [("last", float("inf")), ("é", 1.5), ("zero", 0)]


def test_maps(run, namespace):
    assert run(commands.hgetall(f"{namespace}:hash")) == {"field": "value"}
    assert commands.parse_map(run(commands.read("HGETALL", f"{namespace}:missing"))) == {}


def test_time_is_in_milliseconds(run):
    assert commands.parse_time_ms([b"2", b"3500"]) == 2003.5
    before = commands.parse_time_ms(run(commands.read("TIME")))
    assert before <= run(commands.time_ms()) <= commands.parse_time_ms(run(commands.read("TIME")))
