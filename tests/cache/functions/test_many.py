"""``many()`` returns what a loop returns, and its hits share one round trip."""

import asyncio
import contextlib
import functools
import itertools
from unittest import mock

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from fencepost import AsyncClient, Client, Refused
from fencepost.cache import Loaded, NearOptions, decorator
from support.servers.valkey import ServerProcess
from support.until import until_sync


@pytest.fixture
def cache(client):
    return client.cache("app", beta=0)


@contextlib.contextmanager
def round_trips(client):
    """Yield a list that gets the size of each pipeline. A single ``get()`` fails."""
    sizes, run_all = [], client.port.all
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            client.port,
            "all",
            lambda calls, *args: sizes.append(len(calls)) or run_all(calls, *args),
        )
        patch.setattr(type(client.cache("app")), "get", None)
        yield sizes


def prices(cache, **options):
    loads = []

    @cache.cached("price:{id}:{currency}", **options)
    def price(id: int, currency: str = "USD"):
        loads.append(id)
        if id == -1:
            raise LookupError(id)
        return [id, currency] if id else None

    return price, loads


def test_order_duplicates_and_none_are_kept(cache):
    price, loads = prices(cache)
    price(2, "EUR")
    for _ in range(2):
        found = price.many(iter([3, 2, 0, 3, 2]), currency="EUR")
        assert found == [[3, "EUR"], [2, "EUR"], None, [3, "EUR"], [2, "EUR"]]
        assert found[1] is not found[4]
    assert (loads, price.many([])) == ([2, 3, 0], [])
    assert (cache.stats()["hits"], cache.stats()["misses"]) == (8, 3)


@pytest.mark.parametrize(("bad", "error"), [(-1, LookupError), (object(), Refused)])
def test_first_error_is_raised_after_the_loads_before_it(cache, bad, error):
    price, loads = prices(cache)
    with pytest.raises(error):
        price.many([5, bad, 6, object()])
    price(5)
    assert [id for id in loads if id > 0] == [5]


RESULTS = {
    "plain": lambda id: id,
    "none": lambda id: None,
    "tags of the loader": lambda id: Loaded(id, tags=[f"own:{id}"]),
}


@pytest.mark.parametrize("result", RESULTS.values(), ids=RESULTS)
@pytest.mark.parametrize("tags", [[], ["product:{id}"]], ids=["untagged", "tagged"])
def test_hits_share_one_round_trip(client, cache, result, tags):
    function = cache.cached(tags=tags)(result)
    expected = function.many(range(20))
    function.many(range(20))
    with round_trips(client) as sizes:
        assert function.many(range(20)) == expected
    assert len(sizes) == 1


def test_hits_in_second_slots_share_that_round_trip(client, cache):
    show = cache.cached()(lambda value: repr(value))
    values = [1, "1", 2, "2"]
    show.many(values)
    with round_trips(client) as sizes:
        assert show.many(values) == [*map(repr, values)]
        cache._local.headers.clear()
        cache._local.used_slots.clear()  # A new process learns of the slots from its first read.
        assert show.many(values) == [*map(repr, values)]
    assert sizes == [4, 2, 2]


def test_only_the_misses_are_read_again(cache, monkeypatch):
    price, _ = prices(cache)
    price.many([1, 3, 5])
    keys, get = [], type(cache).get
    monkeypatch.setattr(
        type(cache), "get", lambda self, key, *a, **k: keys.append(key) or get(self, key, *a, **k)
    )
    price.many([1, 2, 3, 4, 5])
    assert keys == ["price:2:USD", "price:4:USD"]


def test_near_cache_is_filled_and_used(client):
    cache = client.cache("near", beta=0, near=NearOptions(ttl=600))
    price, _ = prices(cache)

    def stays_in_the_process():
        price.many([1, 2])
        with round_trips(client) as sizes:
            assert price.many([1, 2]) == [[1, "USD"], [2, "USD"]]
        return not sizes

    until_sync(stays_in_the_process)


CHANGES = {
    "invalidate": lambda cache, price: price.invalidate(2),
    "soft": lambda cache, price: cache.invalidate("price:2", hard=False),
    "tag": lambda cache, price: cache.invalidate_tags("product:2"),
    "soft tag": lambda cache, price: cache.invalidate_tags("product:2", hard=False),
    "clear": lambda cache, price: price.clear(),
    "set": lambda cache, price: cache.set(price.key(2), "new", tags=["product:{id}", "product:2"]),
    "refresh": lambda cache, price: price.refresh(2),
}


def changing(cache, change):
    """Return a function whose result for 2 is outdated, and whose load of 1 makes the change."""
    source = {2: "old"}

    @cache.cached("price:{id}", tags=["product:{id}"])
    def price(id: int) -> str:
        if id == 1:
            change(cache, price)
        return source.get(id, "other")

    price(2)
    source[2] = "new"
    return price


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize("when", ["before", "in a load"])
def test_changed_entry_is_not_returned(cache, change, when):
    price = changing(cache, change)
    if when == "before":
        change(cache, price)
    assert price.many([3 if when == "before" else 1, 2]) == ["other", "new"]


def test_control_unnoticed_change_of_a_load_returns_the_old_hit(cache, monkeypatch):
    monkeypatch.setattr(decorator.Changes, "count", property(lambda _: 0, lambda *_: None))
    assert changing(cache, CHANGES["invalidate"]).many([1, 2]) == ["other", "old"]


def test_session_that_has_written_reads_its_own_changes(cache, sqlite_url):
    @cache.cached("edits:{id}")
    def edits(session: Session, id: int) -> int:
        if id == 0:
            session.execute(sa.text("INSERT INTO edits VALUES (1)"))
        return session.scalar(sa.text("SELECT count(*) FROM edits"))

    engine = sa.create_engine(sqlite_url, poolclass=sa.NullPool)
    with Session(engine) as session:
        session.execute(sa.text("CREATE TABLE edits (n int)"))
        session.commit()
        assert edits.many([1, 2], session=session) == [0, 0]
        assert edits.many([1, 0, 2], session=session) == [0, 1, 1]
        assert edits.many([1, 2], session=session) == [1, 1]
        session.rollback()
        assert edits.many([1, 2], session=session) == [0, 0]


def test_stale_entry_is_served_and_refreshed(client):
    cache, numbers = client.cache("app", beta=0, stale=600), itertools.count()
    number = cache.cached("number:{id}")(lambda id: next(numbers))
    assert number.many([1, 2]) == [0, 1]
    cache.invalidate("number:1", hard=False)
    until_sync(lambda: number.many([1, 2]) == [2, 1])


def test_cached_function_can_call_many(cache):
    @cache.cached()
    def size(depth: int) -> int:
        return 1 + sum(size.many([depth - 1] * 2)) if depth else 1

    assert (size(10), cache.stats()["loads"]) == (2**11 - 1, 11)


def test_calls_are_loaded_while_the_server_is_down():
    with ServerProcess(port=0) as server, Client.from_url(server.url) as client:
        price, loads = prices(client.cache("app", beta=0))
        price.many([1, 2])
        server.kill()
        for _ in range(2):
            assert price.many([1, 2]) == [[1, "USD"], [2, "USD"]]
        assert loads == [1, 2] * 3


def test_key_of_another_type_is_replaced(client, cache):
    price, _ = prices(cache)
    client.command("LPUSH", cache._context.entry("price:1:USD"), "x")
    assert price.many([1, 2]) == [[1, "USD"], [2, "USD"]]


@pytest.mark.parametrize(
    ("function", "shared", "expected"),
    [
        (lambda a, b=0: [a, b], {}, [7, 0]),
        (lambda a, b, c=0: [a, b, c], {"a": 1}, [1, 7, 0]),
        (lambda a, b, c: [a, b, c], {"c": 3, "a": 1}, [1, 7, 3]),
        (lambda *, a, b=0: [a, b], {}, [7, 0]),
        (lambda a, *, b: [a, b], {"a": 1}, [1, 7]),
        (lambda a, b, /: [a, b], {"a": 1}, [1, 7]),
        (lambda a, *rest: [a, *rest], {"a": 1}, [1, 7]),
        (lambda values, **more: [values, more], {"shared": 1}, [7, {"shared": 1}]),
        (lambda values, id: [values, id], {"values": 1}, [1, 7]),
    ],
)
def test_values_go_to_the_first_parameter_that_no_keyword_names(cache, function, shared, expected):
    assert cache.cached()(function).many([7], **shared) == [expected]


def test_bad_arguments_are_refused_before_any_load(cache):
    price, loads = prices(cache)
    for values in ("12", b"12", itertools.count()):
        with pytest.raises(Refused):
            price.many(values)
    with pytest.raises(Refused, match="no parameter left"):
        price.many([1], id=1, currency="EUR")
    with pytest.raises(TypeError):
        price.many([1], "EUR")
    with pytest.raises(TypeError, match="curency"):
        price.many([1], curency="EUR")
    assert not loads


def with_instance_first(method):
    @functools.wraps(method)
    def wrapper(instance, /, *args, **kwargs):
        return method(instance, *args, **kwargs)

    return wrapper


def test_method_takes_its_instance_by_name(cache):
    class Shop:
        def __init__(self, rate):
            self.rate = rate

        @cache.cached(lambda self, id=0: f"price:{self.rate}:{id}")
        @with_instance_first
        def price(self, id=0):
            return self.rate * id

        @classmethod
        @cache.cached()
        def name(cls, id):
            return f"{cls.__name__} {id}"

    assert Shop.price.many([1, 2], self=Shop(10)) == [10, 20]
    assert Shop.price.many([Shop(10), Shop(20)], id=2) == [20, 40]
    for method, name in (Shop(10).price, "self"), (Shop.name, "cls"):
        with pytest.raises(TypeError, match=f"by name, as in .* {name}=shop"):
            method.many([1, 2])


async def test_async_misses_load_in_turn_and_hits_share_a_round_trip(server_url, namespace):
    async with AsyncClient.from_url(server_url, namespace=namespace, timeout=60) as client:
        cache, steps = client.cache("app", beta=0), []

        class Shop:
            @cache.cached("price:{id}", ignore=["self"], tags=["prices"])
            async def price(self, id: int):
                steps.append(id)
                await asyncio.sleep(0)
                steps.append(id)
                if id == 3:
                    await Shop.price.invalidate(self, 1)
                return id or None

        assert await Shop.price.many([2, 0, 1, 2], self=Shop()) == [2, None, 1, 2]
        with round_trips(client) as sizes:
            assert await Shop.price.many([2, 0, 1], self=Shop()) == [2, None, 1]
        assert await Shop.price.many([3, 1], self=Shop()) == [3, 1]
        assert (steps, sizes) == ([2, 2, 0, 0, 1, 1, 3, 3, 1, 1], [4])
        with pytest.raises(Refused):
            await Shop.price.many("12", self=Shop())


@pytest.mark.parametrize("is_control", [False, True], ids=["protected", "control"])
def test_decorator_above_cached_is_not_skipped(cache, monkeypatch, is_control):
    def forbidden(function):
        return functools.wraps(function)(lambda id: pytest.fail("forbidden"))

    if is_control:
        monkeypatch.setattr(decorator, "Members", dict)
    inner = cache.cached("invoice:{id}")(lambda id: id)
    invoice = forbidden(forbidden(inner))
    refusal = pytest.raises(Refused, match="call the function in a loop")
    with contextlib.nullcontext() if is_control else refusal:
        assert invoice.many([1, 2]) == [1, 2]
    with mock.patch.object(inner, "many"):
        assert inner.many([1, 2]) != [1, 2]
    assert inner.many([1, 2]) == [1, 2]
    assert invoice.key(1) == inner.key(1)
