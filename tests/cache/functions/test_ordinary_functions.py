"""Functions that were written without a cache in mind."""

import asyncio
import contextlib
import functools
import sqlite3
from decimal import Decimal

import pydantic
import pytest

from fencepost import AsyncClient, Client, Refused
from fencepost._serialization.codec import Undecodable
from fencepost._serialization.rows.orm_rows import build_result_row
from fencepost._serialization.values import minimum_size
from fencepost.cache import Codec, SourceView

SECRET = "a secret of sixteen characters"


def miss_and_hit(cache, value, annotation=None):
    def function():
        return value

    function.__annotations__ = {} if annotation is None else {"return": annotation}
    cached = cache.cached("k", complete_key=True)(function)
    results = cached(), cached()
    assert cache.stats()["loads"] == 1
    return results


def test_function_without_an_annotation_keeps_its_types(server_url, namespace):
    value = {"price": Decimal("1.50"), "sizes": (1, 2), "tags": {"a"}}
    with Client.from_url(server_url, namespace=namespace) as client:
        assert miss_and_hit(client.cache("c"), value) == (value, value)


@pytest.mark.parametrize("annotation", [float, object, None])
@pytest.mark.parametrize("name", ["float64", "float32", "int64", "bool_", "str_"])
def test_numpy_scalars_are_accepted(client, name, annotation):
    value = getattr(pytest.importorskip("numpy"), name)(1)
    results = miss_and_hit(client.cache("c"), value, annotation)
    assert results == (value, value)
    if annotation and name == "float64":
        assert {type(result) for result in results} == {type(value)}


@pytest.fixture(params=["sqlite3", "asyncpg"])
def record(request):
    if request.param == "asyncpg":
        create = pytest.importorskip("asyncpg.protocol.protocol")._create_record
        return create({"id": 0, 'a "b"': 1}, (7, "x"))
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        connection.row_factory = sqlite3.Row
        return connection.execute("""SELECT 7 AS id, 'x' AS 'a "b"'""").fetchone()


@pytest.mark.parametrize("declared", ["class", "list", "nothing"])
def test_records_of_drivers_come_back(client, record, declared):
    annotation = {"class": list[type(record)], "list": list}.get(declared)
    for (result,) in miss_and_hit(client.cache("c"), [record], annotation):
        assert (result["id"], dict(result)) == (7, dict(record))
        assert type(result) is type(record)


def test_asyncpg_record_keeps_a_repeated_column_name():
    pytest.importorskip("asyncpg")
    codec = Codec().for_function("f", object)
    record = codec.decode(*codec.encode(build_result_row("Record", ("a", "a"), 1, 2)))
    assert (repr(record), record["a"]) == ("<Record a=1 a=2>", 2)


@pytest.mark.parametrize("many", [False, True])
def test_any_model_comes_back_under_the_annotation_basemodel(client, many):
    class Shipped(pydantic.BaseModel):
        order: int

    value = [Shipped(order=7)] if many else Shipped(order=7)
    annotation = list[pydantic.BaseModel] if many else pydantic.BaseModel
    assert [*miss_and_hit(client.cache("c"), value, annotation)] == [value] * 2


@pytest.mark.anyio
async def test_async_function_under_a_plain_decorator_is_cached(server_url, namespace):
    loads = []

    async def price(product):
        loads.append(product)
        return 49

    async with AsyncClient.from_url(server_url, namespace=namespace, timeout=60) as client:
        guarded = functools.wraps(price)(lambda product: price(product) if product else 0)
        cached = client.cache("c", beta=0).cached()(functools.partial(guarded))
        assert await cached(0) == 0
        assert ([await cached(1), await cached(1)], loads) == ([49, 49], [1])


class Plain:
    def __init__(self, name):
        self.name = name


def test_refusal_names_the_pickle_codec_which_stores_any_class(client):
    for annotation in (None, Plain):
        with pytest.raises(Refused, match='format="pickle"'):
            miss_and_hit(client.cache("c"), Plain("a"), annotation)
    cache = client.cache("c", codec=Codec(format="pickle", secret=SECRET))
    assert [each.name for each in miss_and_hit(cache, Plain("a"), Plain)] == ["a", "a"]


def test_pickle_needs_its_secret_and_its_class(monkeypatch):
    stored = Codec(format="pickle", secret=SECRET).encode(Plain("a"))
    rotated = Codec(format="pickle", secret=["a newer secret, which signs", SECRET])
    assert rotated.decode(*stored).name == "a"
    for codec in (Codec(), Codec(format="pickle", secret=SECRET.upper())):
        with pytest.raises(Undecodable):
            codec.decode(*stored)
    with pytest.raises(Undecodable):
        rotated.decode(stored[0], stored[1].replace(b"name", b"nome"))
    monkeypatch.delitem(globals(), "Plain")
    with pytest.raises(Undecodable):
        rotated.decode(*stored)


@pytest.mark.parametrize(
    "options", [{"format": "pickle"}, {"secret": SECRET}, {"format": "pickle", "secret": "x"}]
)
def test_invalid_secret_is_refused(options):
    with pytest.raises(Refused, match="secret"):
        Codec(**options)


def test_recursion_reaches_a_depth_of_100(client):
    @client.cache("c").cached("depth:{n}:{fails}")
    def depth(n: int, fails: bool) -> int:
        return 1 + sum([depth(n - 1, fails) for _ in "."]) if n else 0 // (not fails)

    with pytest.raises(ZeroDivisionError):
        depth(100, True)
    assert depth(100, False) == 100


class Unused(SourceView):
    def age(self):
        return None

    def has_written(self):
        return False


@pytest.mark.parametrize("session", [None, Unused()], ids=["tasks", "session"])
async def test_async_recursion_reaches_a_depth_of_100(server_url, namespace, session):
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        bottom, ready = asyncio.Event(), asyncio.Event()

        @client.cache("c").cached("depth:{n}", session=session, complete_key=True)
        async def depth(n: int) -> int:
            if n:
                return 1 + await depth(n - 1)
            bottom.set()
            return await ready.wait() - 1

        cancelled = asyncio.create_task(depth(100))
        await bottom.wait()
        cancelled.cancel()
        await asyncio.wait([cancelled])
        ready.set()
        assert (cancelled.cancelled(), await depth(100)) == (True, 100)


@pytest.mark.parametrize("wrap", [lambda text: text, lambda text: {"rows": [(1, text)]}])
def test_large_items_in_the_middle_are_measured_before_encoding(wrap):
    small, large = [wrap("a")] * 500, [wrap("x" * 2**20)] * 1_000
    assert minimum_size([*small, *large, *small]) > 1_000 * 2**20
