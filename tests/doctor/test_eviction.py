"""``fencepost doctor eviction``: findings about a sample of the server's keys."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
from click.testing import CliRunner

from fencepost import Client
from fencepost._core import keys
from fencepost._core.port import run_sync
from fencepost.cli.main import main
from fencepost.doctor.eviction import MemoryReport, SampledKey, assess, collect, group_of, hits_to
from fencepost.doctor.findings import Finding
from support.servers.valkey import ServerProcess

MEGA = 1 << 20


def report(policy: str, *sample: SampledKey, **overrides: Any) -> MemoryReport:
    fields: dict[str, Any] = {
        "settings": {}, "used": 10 * MEGA, "limit": 100 * MEGA, "policy": policy, "keys": 100,
        "expiring": 50, "evicted": 0, "uptime": 3600.0, "sample": sample, **overrides,
    }  # fmt: skip
    return MemoryReport(**fields)


def levels(found: list[Finding], phrase: str) -> list[str]:
    return [finding.level for finding in found if phrase in f"{finding.text} {finding.fix}"]


ENTRY = SampledKey("cache", 60.0, 100, idle=5.0)
JOURNAL = SampledKey("journal", None, 100, idle=5.0)
LEASE = SampledKey("lease", 10.0, 100, idle=5.0)


def test_keys_are_classified_by_feature() -> None:
    shard = keys.like_shard("my app", "acts", 3)
    cache = keys.cache_prefix("my app", "products")
    lock = keys.lock_keys("my app", "l:v")
    for key, group in (
        (shard.epoch_record, "journal"),
        (shard.due, "journal"),
        (shard.journal("7"), "journal"),
        (shard.head("7"), "cache"),
        (shard.bucket("7", 0), "cache"),
        (shard.log("7"), "cache"),
        (keys.cache_entry(cache, "k:j"), "cache"),
        (keys.cache_entry(cache, "k", 16), "cache"),
        (keys.cache_keys(cache, "k").lease, "cache"),
        (keys.cache_keys(cache, "k", 16).journal, "journal"),
        (keys.cache_shard(cache, 3).dead_letters, "journal"),
        (keys.cache_tag_version(cache, "shop"), "cache"),
        (keys.cache_epoch(cache), "cache"),
        (lock.lock, "lease"),
        (lock.fences, "fence"),
        (keys.lock_keys("my app", "s", "semaphore").lock, "lease"),
        (keys.job_keys("my app", "mail").ready, "jobs"),
        ("session:42", "other"),
        (keys.lock_keys("another", "l").lock, "other"),
    ):
        assert group_of(key, "my app") == group, key


@pytest.mark.parametrize("group", ["journal", "fence", "lease", "jobs"])
def test_allkeys_policy_endangers_state(group: str) -> None:
    found = assess(report("allkeys-lru", ENTRY, SampledKey(group, None, 100, idle=1.0)))
    assert found[0].level == "danger"
    assert "noeviction" in found[0].fix


def test_a_server_that_only_caches_may_evict_anything() -> None:
    found = assess(report("allkeys-lfu", replace(ENTRY, idle=None, freq=9)))
    assert "danger" not in [finding.level for finding in found]


def test_volatile_policies_endanger_only_job_results() -> None:
    fence = SampledKey("fence", 86_400.0, 100, idle=1.0)
    for policy in ("volatile-ttl", "volatile-lru"):
        assert assess(report(policy, ENTRY, LEASE, JOURNAL, fence, evicted=7))[0].level == "ok"
        assert levels(assess(report(policy, replace(fence, group="jobs"))), "results") == [
            "warning"
        ]


def test_noeviction_endangers_nothing_and_refuses_writes_when_it_is_full() -> None:
    found = assess(report("noeviction", JOURNAL, LEASE, used=95 * MEGA))
    assert "danger" not in [finding.level for finding in found]
    assert levels(found, "writes are rejected") == ["warning"]
    assert levels(assess(report("noeviction", JOURNAL, limit=0)), "maxmemory is 0") == ["warning"]


def test_a_volatile_policy_without_ttls_refuses_writes_too() -> None:
    found = assess(report("volatile-lru", *[JOURNAL] * 20, ENTRY, used=95 * MEGA))
    assert levels(found, "finds little to evict") == ["warning"]
    assert levels(found, "writes are rejected") == ["warning"]
    found = assess(report("volatile-lru", *[ENTRY] * 20, used=95 * MEGA))
    assert levels(found, "keys are evicted") == ["warning"]


def test_least_recently_used_keys_are_described() -> None:
    cold = [SampledKey("other", 60.0, 1000, idle=90_000.0)] * 3
    warm = [SampledKey("cache", 60.0, 1000, idle=30.0)] * 17
    (text,) = [
        finding.text
        for finding in assess(report("volatile-lru", *cold, *warm))
        if "LRU" in finding.text
    ]
    assert "unused for 25 h or more (100% other)" in text
    assert "idle time is 30 s" in text


def test_hits_needed_to_saturate_an_lfu_counter() -> None:
    """The Redis documentation gives these values for a factor of 10."""
    assert hits_to(10, 10) == 105
    assert 90_000 < hits_to(142, 10) < 100_000
    assert hits_to(255, 10) < 10**6
    assert hits_to(255, 0) == 250


def test_lfu_settings_are_explained_on_this_key_space() -> None:
    def frequent(*freqs: int, **settings: str) -> list[Finding]:
        sample = [SampledKey("cache", 60.0, 100, freq=freq) for freq in freqs]
        return assess(report("allkeys-lfu", *sample, settings=settings))

    plain = frequent(*range(10, 200))
    assert "warning" not in [finding.level for finding in plain]
    assert any("4 h" in finding.text for finding in plain)
    assert levels(frequent(*[255] * 3, *range(10, 20)), "Raise lfu-log-factor") == ["warning"]
    assert levels(frequent(*[4] * 19, 80), "Lower lfu-log-factor") == ["warning"]
    never = frequent(10, 20, **{"lfu-decay-time": "0"})
    assert levels(never, "lfu-decay-time") == ["warning"]


def test_low_maxmemory_samples_is_a_warning() -> None:
    found = assess(report("allkeys-lru", ENTRY, settings={"maxmemory-samples": "2"}))
    assert levels(found, "maxmemory-samples is 2") == ["warning"]


@pytest.fixture(scope="module")
def private_server() -> Iterator[ServerProcess]:
    """A server whose settings may be changed."""
    with ServerProcess() as server:
        yield server


def test_command_on_a_real_server(private_server: ServerProcess) -> None:
    runner = CliRunner()
    with Client.from_url(private_server.url, namespace="shop") as client:
        client.command("FLUSHALL")
        args = ["doctor", "eviction", "--url", private_server.url, "--namespace", "shop", "--json"]
        assert json.loads(runner.invoke(main, args).output)["sampled"] == 0  # it is empty
        client.command("CONFIG", "SET", "maxmemory", "200mb")
        client.command("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        cache = client.cache("products", ttl=60)
        for number in range(20):
            cache.get(str(number), lambda: "x")
        result = runner.invoke(main, args)
        assert result.exit_code == 0, result.output
        with client.lock("invoice"):
            result = runner.invoke(main, [*args, "--sample", "400"])
            assert result.exit_code == 1, result.output
            found = json.loads(result.output)
            assert found["policy"] == "allkeys-lru"
            assert found["findings"][0]["level"] == "danger"
            assert found["settings"]["maxmemory-samples"]
            client.command("CONFIG", "SET", "maxmemory-policy", "allkeys-lfu")
            result = runner.invoke(main, args[:-1])
            assert "lfu-decay-time" in result.output
            client.command("CONFIG", "SET", "maxmemory-policy", "noeviction")
            assert runner.invoke(main, args).exit_code == 0
    assert runner.invoke(main, [*args[:3], f"{private_server.url}-missing"]).exit_code == 1


def test_sampling_does_not_count_as_access(private_server: ServerProcess) -> None:
    with Client.from_url(private_server.url) as client:
        client.command("FLUSHALL")
        client.command("CONFIG", "SET", "maxmemory-policy", "allkeys-lfu")
        for number in range(20):
            client.command("SET", f"k{number}", "x")

        def counters() -> list[int]:
            return [int(client.command("OBJECT", "FREQ", f"k{number}")) for number in range(20)]

        before = counters()
        found = run_sync(collect(client.port, "fp", 500))
        assert len(found.sample) == 500
        assert all(after <= was for after, was in zip(counters(), before, strict=True))
        for _ in range(300):
            client.command("GET", "k0")
        assert counters()[0] > before[0]  # Negative control: real reads do count.


def test_restricted_user_gets_a_report_with_one_warning(private_server: ServerProcess) -> None:
    with Client.from_url(private_server.url) as client:
        client.command(
            "ACL", "SETUSER", "watcher", "on", ">pw", "~*", "+@all", "-config", "-memory"
        )
        client.command("SET", "k", "v")
    url = private_server.url.replace("://", "://watcher:pw@")
    with Client.from_url(url) as client:
        found = run_sync(collect(client.port, "fp", 10))
    assert found.settings == {}
    assert found.policy
    assert len(found.sample) == 10
    assert levels(assess(found), "MEMORY USAGE") == ["warning"]
