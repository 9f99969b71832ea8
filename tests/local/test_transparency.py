"""A cached function returns what the plain function would return."""

import asyncio
import functools
import io
import itertools
import random
from collections import namedtuple
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from enum import IntEnum, StrEnum
from fractions import Fraction

import msgspec
import pytest

from fencepost.local import LocalCache
from support.traces import ALL

Color = StrEnum("Color", ["red"])
Level = IntEnum("Level", ["low"])
Row = namedtuple("Row", "value")
NOON = datetime(2024, 1, 1, 12, tzinfo=UTC)


@dataclass(frozen=True)
class Box:
    value: object


class Struct(msgspec.Struct, frozen=True):
    value: object


SCALARS = [
    *(1, 1.0, True, Level.low, Fraction(1), 1 + 0j, Decimal("1.0"), Decimal("1.00")),
    *(0, 0.0, -0.0, False, None, "red", Color.red, range(0), range(2, 2)),
    *(NOON, NOON.astimezone(timezone(timedelta(hours=2)))),
]
CONTAINERS = [lambda x: x, lambda x: (x,), lambda x: frozenset([x]), Row, Box, Struct]


def describe(value, unit="m"):
    return repr((value, unit))


@functools.wraps(describe)
def with_other_default(value, unit="km"):
    return describe(value, unit)


@functools.wraps(lambda session, value: None)
def with_injected_argument(value):
    return describe(value, "session")


@dataclass
class Formatter:
    unit: object

    def __call__(self, value):
        return describe(value, self.unit)


@dataclass
class AsyncFormatter:
    unit: object

    async def __call__(self, value):
        await asyncio.sleep(0)
        return describe(value, self.unit)


def closure(unit):
    return lambda value: describe(value, unit)


def sample_values(seed):
    rng = random.Random(seed)
    outer = rng.choice(CONTAINERS)
    values = SCALARS + [outer(inner(value)) for inner in CONTAINERS for value in SCALARS]
    rng.shuffle(values)
    return values


@pytest.mark.parametrize("policy", ALL)
def test_misses_and_hits_match_plain_function(policy):
    cache = LocalCache(10_000, policy, ttl=timedelta(hours=1))
    functions = [describe, with_other_default, with_injected_argument, repr, str, "{!r}".format]
    for unit in (1, True):
        functions += [closure(unit), Formatter(unit), Formatter(unit).__call__]
        functions.append(functools.partial(describe, unit=unit))
    values = sample_values(policy)
    for plain in functions:
        cached = cache.cached()(plain)
        assert list(map(cached, values * 2)) == list(map(plain, values * 2))
    assert cache.stats().loads == len(functions) * len(set(map(repr, values)))


def test_control_equality_alone_confuses_arguments():
    cached, values = functools.cache(describe), sample_values(0)
    assert list(map(cached, values)) != list(map(describe, values))


async def test_shared_async_misses_match_plain_function():
    cache, values = LocalCache(10_000), sample_values(0) * 2
    for plain in (AsyncFormatter(1), AsyncFormatter(True), functools.partial(AsyncFormatter(2))):
        expected = [await plain(value) for value in values]
        assert await asyncio.gather(*map(cache.cached()(plain), values)) == expected


def test_call_form_is_kept_where_it_matters():
    cache = LocalCache(10)
    names = cache.cached()(lambda **fields: list(fields))
    assert (names(self=1, b=2), names(b=2, self=1)) == (["self", "b"], ["b", "self"])
    wrapper = cache.cached()(with_other_default)
    assert (wrapper(1), wrapper(1, "m")) == ("(1, 'km')", "(1, 'm')")


def test_key_functions_do_not_collide():
    cache = LocalCache(10)
    same, negated = cache.cached(key=lambda n: n)(repr), cache.cached(key=lambda n: -n)(repr)
    assert [same(1), same(True), negated(-1)] == ["1", "True", "-1"]


def test_unhashable_argument_error_names_the_fix():
    with pytest.raises(TypeError, match="key="):
        LocalCache(10).cached()(describe)([])


def test_class_and_static_methods():
    cache = LocalCache(10)

    class Base:
        name = cache.cached()(classmethod(lambda cls: cls.__name__))
        double = cache.cached()(staticmethod(lambda n: 2 * n))

    class Child(Base):
        pass

    assert [Base.name(), Child().name(), Child().double(2)] == ["Base", "Child", 4]


@pytest.mark.parametrize("policy", ALL)
def test_invalidate_removes_all_equal_variants(policy):
    cache = LocalCache(10, policy)
    cached = cache.cached()(describe)
    for value in (1, 1.0, True, 2.0):
        cached(value)
    assert cached.invalidate(Decimal(1))
    assert len(cache) == 1
    assert cached.key(2.0) in cache


@pytest.mark.parametrize("remove", [lambda fn: fn.clear(), lambda fn: fn.invalidate(1)])
async def test_removal_covers_loads_in_progress_and_spares_other_functions(remove):
    cache = LocalCache(10)
    cached, other = cache.cached()(AsyncFormatter(1)), cache.cached()(describe)
    other(1)
    await cached(1)
    loads = asyncio.gather(cached(1.0), cached(True))
    await asyncio.sleep(0)
    remove(cached)
    await loads
    assert (len(cache), cache.stats().unpublished) == (1, 2)
    assert other.key(1) in cache


@pytest.mark.parametrize(
    "make", [lambda: map(str, [1]), lambda: iter("1"), lambda: io.StringIO("1")]
)
async def test_each_caller_gets_an_unread_iterator(make):
    cache = LocalCache(10)
    results = [cache.get_or_load("k", make) for _ in range(2)]
    results += await asyncio.gather(*(cache.aget_or_load("k", make) for _ in range(3)))
    assert list(map(list, results)) == [["1"]] * 5


def test_counters_and_output_files_are_shared(tmp_path):
    cache = LocalCache(10)
    assert [next(cache.get_or_load("ids", itertools.count)) for _ in range(2)] == [0, 1]
    with cache.get_or_load("log", lambda: (tmp_path / "log").open("w")) as file:
        assert cache.get("log") is file


@pytest.mark.parametrize(("values", "expected"), [("copied", []), ("shared", [1, 1])])
async def test_copied_results_are_isolated(values, expected):
    async def load():
        return {"items": []}

    decorate = LocalCache(10).cached(values=values)
    cached, cached_async = decorate(lambda: {"items": []}), decorate(load)
    for _ in range(2):
        cached()["items"].append(1)
        (await cached_async())["items"].append(1)
    assert cached() == await cached_async() == {"items": expected}
