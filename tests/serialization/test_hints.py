"""Every decorator accepts annotations that cannot be evaluated yet, or at all."""

import functools
import sys
from decimal import Decimal
from types import ModuleType
from unittest.mock import Mock

import msgspec
import pytest

from fencepost import Refused
from fencepost._serialization.call_keys import function_name
from fencepost._serialization.hints import resolve_hints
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


DESCRIBED = """
from typing import Annotated

def page(size: Annotated[int, f"At most {MAX}"] = 10) -> list[int]:
    return [size]
"""


def decorators(client):
    return client.cache("c").cached(), client.lock("page:{size}"), client.jobs("q").job()


def test_annotation_that_formats_a_missing_name_is_refused_with_its_cause(client):
    """Without its annotations, the function would cache a row instead of its declared schema."""
    exec(DESCRIBED, names := {"__name__": "views"})
    for decorate in decorators(client):
        with pytest.raises(Refused, match=r"string formatting; .*import it at run time"):
            decorate(names["page"])


def test_annotation_may_format_a_lazy_import(client, tmp_path, monkeypatch, request):
    (tmp_path / "page_limits.py").write_text("MAX = 50")
    monkeypatch.syspath_prepend(tmp_path)
    request.addfinalizer(lambda: sys.modules.pop("page_limits", None))
    exec("lazy from page_limits import MAX" + DESCRIBED, names := {"__name__": "views"})
    assert [decorate(names["page"])(3) for decorate in decorators(client)] == [[3]] * 3


def test_proxy_of_a_partial_has_the_name_of_its_function():
    class Traced:
        def __getattr__(self, name):
            return getattr(functools.partial(Decimal, 1), name)

    assert function_name(Traced()) == "decimal.Decimal"


def test_mock_can_be_cached_and_locked(client):
    source = Mock(return_value=1)
    cached = client.cache("c").cached()(client.lock("source")(source))
    assert [cached(), cached(), source.call_count] == [1, 1, 1]
    assert [client.cache("d").cached()(source)(), source.call_count] == [1, 2]
