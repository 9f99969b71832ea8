"""The keys of cached functions, and the methods that the decorator adds."""

from __future__ import annotations

import datetime
import decimal
import enum
import runpy
import uuid
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fencepost import AsyncClient, Client
from fencepost._serialization.call_keys import encode_exactly, printer
from fencepost.cache.functions.keys import FunctionKeys
from fencepost.errors import Refused
from support.adapters.cache import CacheAdapter
from support.adapters.likes import every_api

Make = Callable[..., CacheAdapter]


def key_maker(function, key, complete=False):
    return FunctionKeys(function, key, {}, complete=complete).build


class Colour(enum.Enum):
    RED = "red"


class Shade(enum.StrEnum):
    RED = "red"


class Rights(enum.IntFlag):
    READ = 1
    WRITE = 2


DIFFERENT = [
    *(Rights(0), Rights.READ, Rights.READ | Rights.WRITE, Rights(16), Rights(32)),
    *(1, "1", True, "True", None, "None", "", "!None", 1.5, "1.5", -1, "-1", b"1", "b", "'1"),
    *((), ("",), ("", ""), [], [()], ((),), (1, 2), ("1", "2"), ("1,2",), "(1,2)", [1, 2]),
    *(frozenset({1, 2}), {"a": 1}, {"a": "1"}, {"a=1": ""}, {}, Colour.RED, Shade.RED, "red"),
    *(datetime.date(2026, 1, 2), "2026-01-02", datetime.datetime(2026, 1, 2)),
    *(
        uuid.UUID(int=1),
        str(uuid.UUID(int=1)),
        decimal.Decimal(1),
        "a b",
        "a%20.b",
        "a:b",
        "ü",
        "~1",
    ),
]


def test_different_values_have_different_exact_encodings() -> None:
    parts = [encode_exactly(value) for value in DIFFERENT]
    assert len(set(parts)) == len(parts), sorted(parts)


values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text() | st.binary(),
    lambda inner: st.lists(inner).map(tuple) | st.lists(inner),
)


def typed(value: Any) -> Any:
    """Return a form of the value in which 1 and True differ."""
    if isinstance(value, list | tuple):
        return (type(value), *map(typed, value))
    return (type(value), value)


@given(values, values)
def test_equal_parts_mean_equal_values(first: Any, other: Any) -> None:
    assert (encode_exactly(first) == encode_exactly(other)) == (typed(first) == typed(other))


texts = st.text("a:, %3A.!'") | st.text()


@given(st.tuples(texts, texts), st.tuples(texts, texts), st.sampled_from(":, "))
def test_equal_keys_of_two_fields_mean_equal_strings(first: Any, other: Any, mark: str) -> None:
    make = key_maker(lambda a, b: None, f"{{a}}{mark}{{b}}")
    assert (make(*first) == make(*other)) == (first == other)
    if (moved := first[0].partition(mark))[1]:
        assert make(*first) != make(moved[0], f"{moved[2]}{mark}{first[1]}")
    assert make(*make(*first).split(mark)) != make(*first) or make(*first) == mark.join(first)


class Bare:
    def get(self, x: int) -> int:
        return x


class Keyed:
    def __init__(self, name: str) -> None:
        self.name = name

    def __cache_key__(self) -> str:
        return self.name

    def get(self, x: int) -> int:
        return x


@pytest.mark.parametrize("value", [object(), Bare(), lambda: 1, iter([]), (object(),)])
def test_argument_without_a_stable_identity_is_rejected(value: Any) -> None:
    with pytest.raises(Refused, match=r"cannot be part of a key.*ignore=$"):
        encode_exactly(value)


def test_the_signature_is_bound() -> None:
    def fn(x: int, y: int = 2, *rest: int, z: int = 3, **more: int) -> None: ...

    make = key_maker(fn, None)
    assert make(1) == make(x=1) == make(1, 2) == make(1, y=2, z=3)
    keys = {make(1), make(2), make(1, 3), make(1, 2, 3), make(1, z=4), make(1, w=1), make(1, v=1)}
    assert len(keys) == 7
    assert make(1, a=1, b=2) == make(1, b=2, a=1)
    with pytest.raises(TypeError):
        make()


def test_functions_with_the_same_name_have_distinct_keys() -> None:

    class Alpha(Keyed):
        def get(self, x: int) -> int:
            return x

    class Beta(Keyed):
        def get(self, x: int) -> int:
            return x

    first, other = key_maker(Alpha.get, None), key_maker(Beta.get, None)
    assert first(Alpha("n"), 1) != other(Beta("n"), 1)
    assert first(Alpha("n"), 1) != first(Alpha("m"), 1)
    assert first(Alpha("n"), 1) == first(Alpha("n"), 1)
    with pytest.raises(Refused, match="cannot be part"):
        key_maker(Bare.get, None)(Bare(), 1)


def test_templates() -> None:
    def fn(product_id: Any, lang: str = "en") -> None: ...

    assert key_maker(fn, "{product_id}:{lang}")(42) == "42:en"
    assert key_maker(fn, "{product_id}", complete=True)("42", "de") == "42"
    assert key_maker(fn, "{product_id}", complete=True)("") == "!"
    assert key_maker(fn, "p/{product_id}/{lang}")("a/b c") == "p/a%2F.b c/en"
    assert key_maker(fn, lambda product_id, lang="en": f"{lang}/{product_id}")(1) == "en/1"


@pytest.mark.parametrize(
    "template", ["", "all", "{x}", "{product_id!r}", "{product_id:d}", "{product_id}{lang}", "{}"]
)
def test_templates_that_could_mix_up_calls_are_refused(template: str) -> None:
    def fn(product_id: int, lang: str) -> None: ...

    with pytest.raises(Refused):
        key_maker(fn, template)


@every_api
async def test_decorated_function_caches_invalidates_and_refreshes(make: Make, kind: str) -> None:
    cache = make()
    calls: list[Any] = []

    if kind == "async":

        @cache.cached("{product_id}", tags=lambda product_id: [f"shop:{product_id % 10}"])
        async def product(product_id: int) -> dict[str, int]:
            """A product."""
            calls.append(product_id)
            return {"id": product_id, "n": len(calls)}

        call = product
    else:

        @cache.cached("{product_id}", tags=lambda product_id: [f"shop:{product_id % 10}"])
        def plain(product_id: int) -> dict[str, int]:
            """A product."""
            calls.append(product_id)
            return {"id": product_id, "n": len(calls)}

        async def call(*args: Any) -> Any:
            return plain(*args)

        product = plain

    async def run(method: Any, *args: Any) -> Any:
        result = method(*args)
        return await result if kind == "async" else result

    assert product.__doc__ == "A product."
    assert product.key(42) == "42"
    assert await call(42) == await call(42) == {"id": 42, "n": 1}
    assert await call(41) == {"id": 41, "n": 2}
    await run(product.invalidate, 42)
    assert await call(42) == {"id": 42, "n": 3}
    await cache.invalidate_tags("shop:2")
    assert await call(42) == {"id": 42, "n": 4}
    assert await call(41) == {"id": 41, "n": 2}
    assert (await run(product.refresh, 42)).value == {"id": 42, "n": 5}
    assert await call(42) == {"id": 42, "n": 5}
    assert (await cache.peek(product.key(42))).tags == ("shop:2",)
    assert await run(product.uncached, 42) == {"id": 42, "n": 6}


@every_api
async def test_key_and_tag_functions_receive_all_arguments(make: Make, kind: str) -> None:
    cache = make()

    async def goods(shop: int, limit: int = 10, *, lang: str = "en") -> str:
        return f"{shop} {limit} {lang}"

    def goods_now(shop: int, limit: int = 10, *, lang: str = "en") -> str:
        return f"{shop} {limit} {lang}"

    decorate = cache.cached(
        lambda shop, limit, lang: f"{shop}/{limit}/{lang}",
        tags=lambda shop, limit, **_: [f"shop:{shop}", f"limit:{limit}"],
    )
    call: Any = decorate(goods if kind == "async" else goods_now)
    for args, kwargs in (((4,), {}), ((4, 10), {}), ((), {"lang": "en", "shop": 4})):
        result = call(*args, **kwargs)
        assert (await result if kind == "async" else result) == "4 10 en"
        assert call.key(*args, **kwargs) == "4/10/en"
    assert (await cache.peek("4/10/en")).tags == ("shop:4", "limit:10")
    assert cache.count["loads"] == 1
    for invalid in ({"key": lambda shop: str(shop)}, {"tags": lambda shop: [str(shop)]}):
        with pytest.raises(Refused, match=r"all arguments of .*goods.* does not take them"):
            cache.cached(**invalid)(goods if kind == "async" else goods_now)


@every_api
async def test_two_functions_with_the_same_keys_are_refused(make: Make, kind: str) -> None:
    cache = make()

    def functions() -> tuple[Any, Any]:
        async def product(product_id: int) -> None: ...
        async def price(of: int) -> None: ...
        def product_now(product_id: int) -> None: ...
        def price_now(of: int) -> None: ...

        return (product, price) if kind == "async" else (product_now, price_now)

    for product, price in (functions(), functions()):  # a module may be loaded again
        cache.cached("{product_id}")(product)
        with pytest.raises(Refused, match="would share their keys"):
            cache.cached("{of}")(price)
        cache.cached("price:{of}")(price)
        make().cached("{of}")(price)


@every_api
async def test_single_string_is_rejected_as_tags(make: Make, kind: str) -> None:
    """Each character would become a tag."""
    cache = make()

    async def coroutine(x: int) -> int:
        return x

    with pytest.raises(Refused, match="tags"):
        cache.cached("{x}", tags="shop")(coroutine if kind == "async" else lambda x: x)


@every_api
async def test_sync_and_async_functions_need_the_matching_client(make: Make, kind: str) -> None:
    async def coroutine() -> None: ...
    def plain() -> None: ...

    with pytest.raises(Refused):
        make().cached()(plain if kind == "async" else coroutine)


@every_api
async def test_method_results_are_cached_per_instance(make: Make, kind: str) -> None:
    cache = make()

    if kind == "async":

        class Shop(Keyed):
            @cache.cached()
            async def price(self, x: int) -> str:
                return f"{self.name}{x}"
    else:

        class Shop(Keyed):  # type: ignore[no-redef]
            @cache.cached()
            def price(self, x: int) -> str:
                return f"{self.name}{x}"

    async def price(name: str, x: int) -> Any:
        result: Any = Shop(name).price(x)
        return await result if kind == "async" else result

    assert await price("a", 1) == "a1"
    assert await price("b", 1) == "b1"
    assert await price("a", 1) == "a1"
    assert cache.count["loads"] == 2


def test_script_that_is_also_imported_does_not_conflict_with_itself(tmp_path: Path, client) -> None:
    """This happens with ``uvicorn.run("main:app")``."""
    cache = client.cache("c")
    for name in ("main", "other"):
        text = "@cache.cached('{number}')\ndef user(number): return number\n"
        (tmp_path / f"{name}.py").write_text(text)
    for name in ("__main__", "main", "__mp_main__"):
        runpy.run_path(str(tmp_path / "main.py"), {"cache": cache}, name)
    with pytest.raises(Refused, match="would share their keys"):
        runpy.run_path(str(tmp_path / "other.py"), {"cache": cache}, "other")


def test_script_uses_its_importable_name_in_keys(tmp_path: Path, client) -> None:
    cache = client.cache("c")
    keys = set()
    for name in ("report", "other"):
        (tmp_path / f"{name}.py").write_text("@cache.cached()\ndef total(day): return day\n")
        for run_as in ("__main__", name, "__mp_main__"):
            made = runpy.run_path(str(tmp_path / f"{name}.py"), {"cache": cache}, run_as)
            keys.add(made["total"].key(1))
    assert keys == {"report.total(day=1)", "other.total(day=1)"}


@every_api
async def test_a_method_is_not_invalidated_without_its_object(make: Make, kind: str) -> None:
    """In ``shop.page.invalidate(2)``, the 2 would be mistaken for the instance."""
    cache = make()

    class Shop(Keyed):
        if kind == "async":

            @cache.cached()
            async def page(self, number: int = 1) -> int:
                return number
        else:

            @cache.cached()
            def page(self, number: int = 1) -> int:
                return number

    async def two(method: Callable[[int], Any]) -> None:
        result = method(2)
        if kind == "async":
            await result

    shop: Any = Shop("a")
    for method in (shop.page.invalidate, shop.page.refresh, shop.page.key):
        with pytest.raises(TypeError, match=r"Shop.page.invalidate"):
            await two(method)
    assert Shop.page.key(shop, 2) == Shop.page.key(shop, number=2)  # type: ignore[attr-defined]


def test_key_accepts_an_instance_a_subclass_or_none_for_self(client) -> None:
    cache = client.cache("c")

    class Shop:
        @cache.cached("price:{x}")
        def price(self, x: int) -> int:
            return x

        @classmethod
        @cache.cached("all:{x}")
        def all(cls, x: int) -> int:
            return x

        @staticmethod
        @cache.cached("tax:{x}")
        def tax(x: int) -> int:
            return x

    class Corner(Shop):
        pass

    price: Any = Shop.price
    assert price.key(Shop(), 1) == price.key(Corner(), 1) == price.key(None, 1) == "price:1"
    assert Shop.all.key(Corner, 1) == "all:1"  # type: ignore[attr-defined]
    assert Shop.tax.key(1) == "tax:1"  # type: ignore[attr-defined]


def test_unsupported_function_is_named_in_the_error(server_url) -> None:
    async def stream() -> AsyncIterator[int]:
        yield 1

    async def fetch() -> int:
        return 1

    server = server_url
    with pytest.raises(Refused, match=r"stream.* let it return a list"):
        AsyncClient.from_url(server).cache("c").cached()(stream)
    cache = Client.from_url(server, timeout=0.1).cache("c")
    with pytest.raises(Refused, match=r"fetch.* use the async client"):
        cache.get("k", fetch)


def test_stored_form_of_arguments():
    arguments = (
        None,
        1.5,
        "a b",
        "1",
        b"\x01",
        [1],
        {2},
        {"b": 1, "a": 2},
        datetime.date(2026, 1, 2),
    )
    expected = "(!None,1.5,a b,1,!b.01,[1],<2>,*(a=2,b=1),2026-01-02)"
    assert printer(":")(arguments) == expected


def test_invalidating_a_method_without_its_instance_names_the_remedy(open_client: Any) -> None:
    class User:
        id = 1

        @open_client().cache("users").cached(lambda self: f"groups:{self.id}")
        def groups(self) -> list[str]:
            return []

    with pytest.raises(TypeError, match="Pass the instance first"):
        User().groups.invalidate()
