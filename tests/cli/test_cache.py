"""The ``fencepost cache`` commands."""

import json
from dataclasses import dataclass

import pytest
from click.testing import CliRunner

from fencepost._core.keys import cache_keys, cache_prefix
from fencepost.cache import Codec
from fencepost.cli import main


@dataclass
class Product:
    name: str


class CustomCodec(Codec):
    def encode(self, value):
        return "c", value.encode()

    def decode(self, letter, packed):
        return packed.decode()


@pytest.fixture
def run(server_url, namespace):
    def run(*args, input=None):
        where = ["--url", server_url, "--namespace", namespace]
        return CliRunner().invoke(main, ["cache", *args, *where], input, catch_exceptions=False)

    return run


@pytest.fixture
def explain(run):
    return lambda key: json.loads(run("explain", "shop", key, "--json").stdout)


@pytest.fixture(params=[0, 8], ids=["unsharded", "sharded"])
def cache(request, client):
    return client.cache(
        "shop", type=Product, ttl=600, stale=600, shards=request.param, on_down="raise"
    )


def fill(cache, *keys, **options):
    for key in keys:
        cache.get(key, lambda *_: Product("tea"), **options)


@pytest.mark.parametrize("key", ["a:{1}", "k" * 20_000], ids=["short", "long"])
def test_explain_follows_soft_and_hard_invalidation(cache, run, explain, key):
    fill(cache, key, "other")
    report = explain(key)
    assert (report["state"], report["shards"], report["size"]) == (
        "fresh",
        cache.options.shards,
        10,
    )
    assert 0 < report["fresh_for"] < report["ends_in"]
    assert cache.peek(key).value == Product("tea")
    run("invalidate", "shop", key, "--soft")
    assert explain(key)["state"] == cache.explain(key).state == "stale"
    result = json.loads(run("invalidate", "shop", key, "absent", "--json").stdout)
    assert result["keys"] == {key: "invalidated", "absent": "missing"}
    assert explain(key)["state"] == cache.explain(key).state == "gone"
    assert cache.peek("other") is not None


def test_soft_invalidation_by_tag(cache, run, explain):
    fill(cache, "k", tags=["a", "b"])
    run("invalidate", "shop", "--tag", "a", "--soft")
    report, own = explain("k"), cache.explain("k")
    assert (report["state"], report["fresh_for"], own.state) == ("stale", None, "stale")
    assert report["tags"] == own.tags == {"a": False, "b": True}


def test_invalidate_by_tag(cache, run, explain):
    fill(cache, "k", tags=["a", "b"])
    run("invalidate", "shop", "--tag", "a")
    assert (explain("k")["state"], explain("k")["tags"]) == ("gone", {"a": False, "b": True})
    assert cache.peek("k") is None


def test_explain_keeps_an_entry_that_only_the_application_can_decode(client, explain):
    cache = client.cache("shop", codec=CustomCodec())
    cache.set("k", "tea")
    assert explain("k")["state"] == "fresh"
    assert cache.peek("k").value == "tea"
    client.cache("shop").peek("k")  # Negative control: a read with another codec deletes it.
    assert cache.peek("k") is None


@pytest.mark.parametrize("command", ["SET", "LPUSH"])
def test_explain_keeps_foreign_data(client, explain, command):
    redis_key = explain("k")["redis_key"]
    client.command(command, redis_key, "foreign")
    assert explain("k")["state"] == "unreadable"
    assert client.command("EXISTS", redis_key) == 1


@pytest.mark.parametrize("args", [("invalidate", "shop", "k"), ("clear", "shop", "--yes")])
def test_load_in_progress_is_shown_and_revoked(cache, run, explain, args):
    reports = []

    def load(*_):
        if reports:
            return Product("new")
        reports.append(explain("k"))
        run(*args)
        return Product("old")

    assert cache.get("k", load) == Product("new")
    assert reports[0]["lease_left"] > 0


def test_clear_needs_confirmation_and_respects_its_scope(client, cache, run):
    def remaining():
        return [key for key in ("a:1", "b:1") if cache.peek(key) is not None]

    fill(cache, "a:1", "b:1")
    client.cache("shop2").set("a:1", 1)
    assert run("clear", "shop", input="n\n").exit_code == 1
    assert run("clear", "shop", "--prefix=", "--yes").exit_code == 2
    assert remaining() == ["a:1", "b:1"]
    run("clear", "shop", "--prefix=a:", input="y\n")
    assert remaining() == ["b:1"]
    run("clear", "shop", "--yes")
    assert remaining() == []
    assert client.cache("shop2").peek("a:1").value == 1


def test_unsaved_value_is_kept(client, run, explain):
    cache = client.cache("shop", shards=4, on_down="raise")
    cache.behind(lambda batch: None, gate=None).set("k", "draft")
    assert json.loads(run("invalidate", "shop", "k", "--json").stdout)["keys"] == {"k": "unsaved"}
    run("clear", "shop", "--yes")
    assert explain("k")["unsaved"]
    assert cache.peek("k").value == "draft"


def test_invalidate_does_not_shorten_a_revision_floor(client, run, explain):
    client.cache("shop", remember=3600).invalidate("k", revision=7)
    run("invalidate", "shop", "k")
    assert explain("k")["revision_floor"] == 7
    assert (
        client.command("TTL", cache_keys(cache_prefix(client.namespace, "shop"), "k").meta) > 3000
    )


def test_invalidate_reads_the_remember_option(client, run):
    client.cache("shop", remember=3600).get("other", lambda: 1)
    run("invalidate", "shop", "k")
    meta = cache_keys(cache_prefix(client.namespace, "shop"), "k").meta
    assert client.command("TTL", meta) > 3000


def test_invalid_arguments_invalidate_nothing(cache, run):
    fill(cache, "k")
    for args in ((), ("k", ""), ("k", "--tag=")):
        assert run("invalidate", "shop", *args).exit_code != 0
    assert cache.explain("k").state == "fresh"


def test_text_output_names_the_namespace_and_escapes_control_characters(client, run):
    client.cache("shop").set("k", 1, tags=["\x1b[2J"])
    output = run("explain", "shop", "k").stdout
    assert client.namespace in output
    assert r"\x1b[2J" in output
