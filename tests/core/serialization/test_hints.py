"""Every decorator accepts annotations that cannot be evaluated yet, or at all."""

import importlib
import sys
from decimal import Decimal
from types import ModuleType
from unittest.mock import Mock

import msgspec
import pytest

from fencepost import Refused
from fencepost._core.serialization.hints import lazy_signature, resolve_hints
from fencepost.local import LocalCache

SOURCE = """
def price(id: int, fields: OnlyForTypeCheckers[str]) -> list[DefinedLater]:
    return [DefinedLater(id)]
"""


def test_decorators_accept_undefined_names(client):
    exec(SOURCE, module := {"__name__": "shop"})
    price, cache = module["price"], client.cache("c")
    decorators = [cache.cached(), LocalCache(9).cached(), client.lock("a:{id}")]
    functions = [decorate(price) for decorate in decorators]
    task = client.jobs("a").job()(price)
    module["DefinedLater"] = Decimal
    assert [function(1, "a") for function in functions * 2] == [[Decimal(1)]] * 6
    assert task.send(1, "a")
    assert resolve_hints(price, None) == {"id": int, "fields": None, "return": list[Decimal]}


def test_struct_with_an_undefined_annotation(client):
    price = msgspec.defstruct("Price", [("amount", "OnlyForTypeCheckers")], rename="upper")

    @client.cache("c").cached("price")
    def load() -> price:
        return price(Decimal(1))

    assert load() == load() == price(Decimal(1))
    with pytest.raises(Refused, match="OnlyForTypeCheckers"):
        client.cache("typed", type=price)


# Each of these makes ``money.Price`` fail with another exception.
IMPORTS = {
    "NameError": "",
    "ImportError": "lazy import no_such_module as money",
    "AttributeError": "import decimal as money",
}
ALIASES = """
from dataclasses import dataclass

type Price = money.Price
type Prices = list[money.Price]

@dataclass
class Offer:
    price: Price

@dataclass
class Bid:
    price: money.Price

def prices(id: int, unit: Price | None = None) -> Prices:
    loads.append(id)
    return [id]
"""


@pytest.fixture(params=IMPORTS)
def shop(request, monkeypatch):
    monkeypatch.setitem(sys.modules, "shop", module := ModuleType("shop"))
    module.loads = []
    exec(IMPORTS[request.param] + ALIASES, vars(module))
    return module


def test_function_with_an_unresolved_alias_is_cached(client, shop):
    prices = client.cache("c").cached("prices:{id}")(shop.prices)
    assert [prices(1), prices(1)] == [[1], [1]]
    assert shop.loads == [1]


def test_task_with_an_unresolved_alias_runs(client, shop):
    queue = client.jobs("q")
    job = queue.job()(shop.prices).send(1, [2])
    queue.worker().run(burst=True)
    assert job.result() == [1]


def test_value_whose_field_has_an_unresolved_alias_is_stored(client, shop):
    cache = client.cache("c")
    cache.set("offer", shop.Offer(Decimal(1)))
    assert cache.get("offer", lambda: None) == shop.Offer(Decimal(1))


def test_type_with_an_unresolved_field_is_refused_at_once(client, shop):
    with pytest.raises(Refused, match=r"cannot be resolved: .*import it at run time"):
        client.cache("c", type=shop.Bid)


VIEWS = """
import functools
lazy from lazy_models import Price

def price(id: int, unit: Price | None = None) -> list[Price]:
    return [id]

class Prices:
    def __call__(self, id: int, unit: Price | None = None) -> list[Price]:
        return [id]

def closure(result):
    def price(id: int, unit: Price | None = None) -> list[Price]:
        return result
    return price

def quoted(id: "int | Price", unit: "Price | None" = None) -> "list[Price]":
    return [id]

CALLABLES = {
    "quoted": quoted,
    "function": price,
    "wrapped": functools.wraps(price)(lambda *args, **kwargs: price(*args, **kwargs)),
    "partial": functools.partial(price, unit=None),
    "method": Prices().__call__,
    "object": Prices(),
    "closure": closure([1]),
}
"""


@pytest.fixture
def views(tmp_path, monkeypatch):
    (tmp_path / "lazy_views.py").write_text(VIEWS)
    (tmp_path / "lazy_models.py").write_text("from lazy_views import price\nPrice = int\n")
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("lazy_views")
    for name in ("lazy_views", "lazy_models"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize(
    "kind", ["function", "quoted", "wrapped", "partial", "method", "object", "closure"]
)
def test_lazy_import_waits_for_the_first_call(client, views, kind):
    """In a decorator, the import would find ``lazy_views`` incomplete, fail halfway and run again."""
    price = views.CALLABLES[kind]
    assert list(lazy_signature(price).parameters) == ["id", "unit"]
    cached = client.cache("c").cached("price:{id}")(price)
    others = [LocalCache(9).cached()(price), client.lock("price:{id}")(price)]
    client.jobs("q").job(name="price")(price)
    assert "lazy_models" not in sys.modules
    assert [function(1) for function in (cached, *others)] == [[1]] * 3
    assert "lazy_models" in sys.modules
    assert resolve_hints(price)["return"] == list[int]


def test_mock_can_be_cached_and_locked(client):
    source = Mock(return_value=1)
    cached = client.cache("c").cached()(client.lock("source")(source))
    assert [cached(), cached(), source.call_count] == [1, 1, 1]
    assert [client.cache("d").cached()(source)(), source.call_count] == [1, 2]
