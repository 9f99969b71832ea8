"""An option that is valid by itself is never refused because of another option's default."""

import dataclasses

import pytest

from fencepost import AsyncClient, Client, Quorum, Refused
from fencepost.cache.options import BehindOptions, CacheOptions, HotOptions, NearOptions
from fencepost.election.options import ElectionOptions
from fencepost.hotkeys.options import HotKeysOptions
from fencepost.jobs.options import QueueOptions, TaskOptions
from fencepost.likes import LikeOptions
from fencepost.wire.options import WireOptions

URL = "unix:///nonexistent"  # No test here connects.
VALUES = (0.001, 0.1, 1, 3, 7, 12, 20, 45, 120, 700, 7200, 50_000, 604_800, 10**7, True, False)
GROUPS = (
    *(BehindOptions, CacheOptions, HotOptions, NearOptions, ElectionOptions, HotKeysOptions),
    *(QueueOptions, TaskOptions, LikeOptions, WireOptions),
)


def refusal(function, *args, **options):
    try:
        function(*args, **options)
    except Refused as error:
        return str(error)
    return None


def refused_alone(group):
    return [
        f"{field.name}={value}: {message}"
        for field in dataclasses.fields(group)
        for value in VALUES
        if field.metadata and not refusal(field.metadata["check"], field.name, value)
        if (message := refusal(group, **{field.name: value}))
    ]


@pytest.mark.parametrize("group", GROUPS)
def test_each_option_works_alone_across_its_range(group):
    assert refused_alone(group) == []


def test_control_whose_defaults_do_not_follow(monkeypatch):
    monkeypatch.setattr(CacheOptions, "_follow", lambda draft: None)
    assert refused_alone(CacheOptions)


@pytest.mark.parametrize(
    ("group", "given", "derived"),
    [
        (CacheOptions, {"load_timeout": 20}, {"lease": 5, "remember": 60}),
        (CacheOptions, {"load_timeout": 3}, {"lease": 3, "remember": 60}),
        (CacheOptions, {"lease": 90}, {"load_timeout": 90, "remember": 90}),
        (CacheOptions, {"shards": 4}, {"on_down": "raise"}),
        (HotOptions, {"copies": 8}, {"near": None}),
        (LikeOptions, {"ttl": 604_800}, {"max_age": 604_800}),
        (ElectionOptions, {"ttl": 12}, {"renew_deadline": 10, "retry": 2}),
        (ElectionOptions, {"ttl": 3}, {"renew_deadline": 2, "retry": 0.4}),
        (ElectionOptions, {"retry": 12}, {"renew_deadline": 60, "ttl": 90}),
    ],
)
def test_defaults_move_only_if_they_conflict(group, given, derived):
    options = group(**given)
    assert {name: getattr(options, name) for name in derived} == derived


@pytest.mark.parametrize("kind", [Client, AsyncClient])
@pytest.mark.parametrize("seconds", [0.1, 5, 7200, 86_400])
@pytest.mark.parametrize("name", ["ttl", "max_hold"])
def test_each_lease_option_works_alone(kind, name, seconds):
    client = kind.from_url(URL)
    given = {name: seconds}
    assert getattr(client.lock("a", **given).options, name) == seconds
    assert not refusal(client.lock_all, ["a"], **given)
    assert not refusal(client.semaphore, "a", permits=1, **given)
    assert not refusal(client.rwlock, "a", **given)
    assert not refusal(client.election, "a", ttl=seconds)


def test_default_ttl_stays_within_max_ttl():
    with Quorum([f"{URL}{number}" for number in range(3)], max_ttl=3) as quorum:
        assert quorum.lock("a").options.ttl == quorum.election("a").options.ttl == 3
        assert not refusal(quorum.lock_all, ["a"])
    assert Client.from_url(URL).lock("a", after_restart="wait", max_ttl=3).options.ttl == 3


def test_explicit_conflicts_are_refused():
    client = Client.from_url(URL)
    assert refusal(client.lock, "a", ttl=7200, max_hold=3600)
    assert refusal(client.election, "a", ttl=5, renew_deadline=10)
    assert refusal(client.cache, "a", load_timeout=120, remember=60)
    assert refusal(LikeOptions, ttl=100, max_age=10)
