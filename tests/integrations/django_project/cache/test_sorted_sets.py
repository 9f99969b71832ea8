"""Sorted sets, compared with those of the installed django-redis."""

import inspect
from uuid import UUID

import pytest
from django.conf import settings
from django.core.cache import caches
from django_redis.cache import RedisCache
from django_redis.client import DefaultClient

from fencepost import Refused
from fencepost.integrations.django import FencepostCache, TransitionCache

ID = UUID(int=1)
SCORES = {"ann": 1, 7: 2.5, "7": 3, ID: 4, ("x", 2): float("inf")}
METHODS = [
    name for name in vars(RedisCache) if name[0] != "_" and callable(getattr(RedisCache, name))
]
needs_sorted_sets = pytest.mark.skipif("zadd" not in METHODS, reason="django-redis 7 added them")


@pytest.fixture
def site(configure, server_url, namespace):
    old = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": server_url}
    both = {"BACKEND": "fencepost.integrations.django.TransitionCache"}
    configure(
        CACHES={
            **settings.CACHES,
            "old": {**old, "KEY_PREFIX": f"old{namespace}"},
            "both": {**both, "OPTIONS": {"OLD_CACHE": "old"}},
        }
    )
    yield caches["old"], caches["both"], caches["default"]
    caches["old"].client.get_client().connection_pool.disconnect()


@pytest.mark.parametrize("backend", [FencepostCache, TransitionCache])
def test_every_public_method_of_django_redis_exists(backend):
    assert [name for name in METHODS if not hasattr(backend, name)] == []


@pytest.mark.parametrize("name", [name for name in METHODS if name.startswith("z")])
def test_parameters_are_those_of_django_redis(name):
    ours, theirs = (inspect.signature(getattr(c, name)) for c in (FencepostCache, DefaultClient))
    assert [*ours.parameters] == [each for each in theirs.parameters if each != "client"]


def replies(cache):
    return [
        cache.zadd("z", SCORES),
        cache.zadd("z", {"ann": 0, "bob": 5}, gt=True, ch=True),
        cache.zadd("z", {"ann": 9}, nx=True, incr=True),
        cache.zadd("z", {"ann": 0.5}, xx=True, incr=True),
        cache.zincrby("z", 0.25, ID),
        (cache.zcard("z"), cache.zcard("z", version=2), cache.zcount("z", "(2.5", "+inf")),
        (cache.zscore("z", 7), cache.zscore("z", "none"), cache.zrank("z", "ann")),
        (cache.zrank("z", "none"), cache.zrank("z", ID)),
        cache.zrange("z", 0, -1),
        cache.zrange("z", 1, 2, desc=True, withscores=True),
        cache.zrevrange("z", 3, 3, withscores=True, score_cast_func=int),
        cache.zrangebyscore("z", "-inf", 4, start=1, num=2, withscores=True),
        cache.zrevrangebyscore("z", 5, 3),
        (cache.zpopmax("z"), cache.zpopmin("z", 2), cache.zpopmin("no"), cache.zpopmax("no", 2)),
        (cache.zrem("z", ID, "none"), cache.zremrangebyscore("z", 0, 3)),
        (cache.expire("z", 900), cache.ttl("z") > 800, cache.keys("*"), bool(cache.delete("z"))),
    ]


@needs_sorted_sets
def test_results_are_those_of_django_redis(site):
    old, both, new = site
    expected = replies(old)
    assert replies(new) == replies(both) == expected
    both.switch()
    assert replies(both) == expected


@needs_sorted_sets
def test_switch_copies_sorted_sets(site):
    old, both, new = site
    old.zadd("z", SCORES)
    both.zincrby("z", 1, "ann")
    assert both.switch() == (1, [])
    assert both.zpopmin("z") == ("ann", 2)
    assert new.zrange("z", 0, -1, withscores=True) == old.zrange("z", 0, -1, withscores=True)


def write_after_each_read(monkeypatch, old, write):
    zrange = old.zrange
    monkeypatch.setattr(old, "zrange", lambda *a, **k: (zrange(*a, **k), write())[0])


@needs_sorted_sets
def test_switch_keeps_the_writes_to_a_busy_sorted_set(site, monkeypatch):
    old, both, new = site
    old.zadd("z", {f"user{n}": 100 + 10 * n for n in range(50)})
    old.zincrby("z", 1, ["unhashable"])
    numbers = iter(range(0, 50, 2))

    def write():
        n = next(numbers)
        both.zincrby("z", 1, f"user{n}")
        both.zrem("z", f"user{n + 1}")

    write_after_each_read(monkeypatch, old, write)
    assert both.switch() == (1, [])
    monkeypatch.undo()
    assert new.zrange("z", 0, -1, withscores=True) == old.zrange("z", 0, -1, withscores=True)


@needs_sorted_sets
def test_switch_is_refused_if_a_sorted_set_never_agrees(site, monkeypatch):
    old, both, _ = site
    old.zadd("z", {"ann": 1})
    zscore = old.zscore
    write_after_each_read(monkeypatch, old, lambda: old.zincrby("z", 1, "ann"))
    monkeypatch.setattr(
        old, "zscore", lambda *a, **k: (zscore(*a, **k), old.zincrby("z", 1, "ann"))[0]
    )
    with pytest.raises(Refused, match="'z' changed faster"):
        both.switch()
    assert not both.switched()
    monkeypatch.undo()
    assert both.switch() == (1, [])


def test_member_keeps_its_score_when_the_secret_key_changes(cache, configure):
    cache.zadd("z", {ID: 1, ("x",): 5})
    configure(SECRET_KEY="second", SECRET_KEY_FALLBACKS=["first"])
    assert (cache.zscore("z", ID), cache.zincrby("z", 2, ID), cache.zcard("z")) == (1, 3, 2)
    configure(SECRET_KEY_FALLBACKS=[])
    assert cache.zrange("z", 0, -1, withscores=True) == [(ID, 3)]  # The other was never rewritten.


def test_invalid_arguments_are_refused(cache):
    with pytest.raises(Refused, match="flags"):
        cache.zadd("z", {"a": 1}, nx=True, gt=True)
    with pytest.raises(Refused, match="together"):
        cache.zrangebyscore("z", 0, 1, start=1)
