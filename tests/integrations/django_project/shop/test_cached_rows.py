"""The values of a native cache may contain Django's instances and querysets."""

import collections
import dataclasses
import pickle
import threading
from typing import Any, NamedTuple, TypedDict

import django
import pydantic
import pytest
from asgiref.sync import async_to_sync
from django.core.paginator import Paginator
from django.db import connection, transaction
from django.db.migrations.state import ProjectState
from django.db.models import Count, Exists, OuterRef, Prefetch, QuerySet
from django.test import override_settings
from django.test.utils import CaptureQueriesContext

from fencepost import AsyncClient, Refused
from fencepost._serialization.codec import Undecodable
from fencepost._serialization.rows import django_rows
from fencepost.cache import Codec, Loaded, NearOptions


@dataclasses.dataclass
class Public:
    name: str


class PublicModel(pydantic.BaseModel):
    name: str


class PublicDict(TypedDict):
    name: str


class Pair(NamedTuple):
    first: Any
    second: Any


def returning(cache, load, annotation=Any):
    def function():
        return load()

    function.__annotations__ = {"return": annotation}
    return cache.cached("result", complete_key=True)(function)


def hit_of(cache, load, annotation=Any):
    function = returning(cache, load, annotation)
    function()
    with CaptureQueriesContext(connection) as queries:
        entry = function.entry()
    assert (entry.status, len(queries)) == ("hit", 0)
    return entry.value


def test_hit_keeps_what_the_query_has_loaded(shop, native):
    labels = Prefetch("labels", shop.Label.objects.order_by("name"))
    has_brand = Exists(shop.Brand.objects.filter(pk=OuterRef("brand")))
    rows = shop.Product.objects.select_related("brand").prefetch_related(labels)
    lamp = hit_of(native, rows.annotate(n=Count("labels"), has_brand=has_brand).get, shop.Product)
    with CaptureQueriesContext(connection) as queries:
        seen = lamp.brand.name, [label.name for label in lamp.labels.all()], lamp.n, lamp.has_brand
    assert (type(lamp), seen, len(queries)) == (shop.Product, ("Lux", ["new"], 1, True), 0)


@pytest.mark.parametrize("options", [{}, {"near": NearOptions()}, {"codec": Codec(zstd_above=1)}])
def test_each_caller_gets_its_own_copy(shop, client, options):
    product = returning(client.cache("shop", **options), shop.Product.objects.get)
    for _ in range(3):
        copy = product()
        assert not hasattr(copy, "seen_by")
        copy.seen_by = "bob"


def test_instances_fit_into_the_other_types_and_keep_their_identity(shop, native):
    def load():
        lamp = shop.Product.objects.select_related("brand").get()
        return {"pair": Pair(lamp, [1, lamp.brand, None]), "by_row": {lamp: 2}, "set": {lamp.brand}}

    value = hit_of(native, load)
    assert value == load()
    lamp, (_, brand, _) = value["pair"]
    assert brand is lamp.brand
    assert next(iter(value["by_row"])) is lamp


def test_plain_keys_and_declared_types_take_instances(shop, client):
    lamp = shop.Product.objects.get()
    for number, kind in enumerate([None, shop.Product]):
        cache = client.cache(f"shop{number}", type=kind)
        cache.set("set", lamp)
        assert cache.peek("set").value == cache.get("loaded", lambda: lamp) == lamp
    assert client.cache("public", type=Public).get(1, lambda: lamp) == Public("Lamp")


def test_only_the_django_parts_are_pickled(shop):
    value = {"note": "plain text", "rows": [*shop.Product.objects.all()] * 2}
    letter, data = Codec().encode(value)
    assert (
        Codec().decode(letter, data.replace(b"plain text", b"other text"))["note"] == "other text"
    )
    assert data.count(b"Lamp") == 1
    with pytest.raises(Undecodable, match="not signed"):
        Codec().decode(letter, data.replace(b"Lamp", b"Desk"))


class Exploit:
    def __reduce__(self):
        return pytest.fail, ("an unsigned pickle was loaded",)


def test_unsigned_pickle_is_not_loaded():
    with pytest.raises(ValueError, match="not signed"):
        django_rows.loads(bytes(32) + pickle.dumps(Exploit()))


def test_unknown_signature_is_a_miss(shop, native):
    product = returning(native, shop.Product.objects.get)
    product()
    with override_settings(SECRET_KEY="second", SECRET_KEY_FALLBACKS=["first"]):
        assert product.entry().status == "hit"
    with override_settings(SECRET_KEY="second"):
        assert [product.entry().status for _ in range(2)] == ["loaded", "hit"]


def test_site_without_a_secret_key_gets_the_value_uncached(shop, native, caplog):
    with override_settings(SECRET_KEY=""):
        entry = returning(native, shop.Product.objects.get).entry()
    assert (entry.value.name, entry.published) == ("Lamp", False)
    assert "SECRET_KEY" in caplog.text


@pytest.mark.parametrize("change", ["nothing", "Product", "Brand", "version"])
@pytest.mark.parametrize("query", ["instance", "values"])
def test_changed_model_is_a_miss(shop, native, monkeypatch, change, query):
    rows = shop.Product.objects.select_related("brand")
    result = returning(native, rows.get if query == "instance" else rows.values)
    result()
    with monkeypatch.context() as patch:
        if change == "version":
            patch.setattr(django, "__version__", "99.0")
        elif change != "nothing":
            meta = getattr(shop, change)._meta
            patch.setitem(vars(meta), "concrete_fields", meta.concrete_fields[:-1])
        patch.setattr(django_rows, "_layout", django_rows._layout.__wrapped__)
        is_unaffected = change == "nothing" or (change, query) == ("Brand", "values")
        assert (native.peek("result") is not None) == is_unaffected


SHAPES = {
    "alone": (lambda rows: rows, lambda value: value),
    "dict": (lambda rows: {"n": 1, "rows": rows}, lambda value: value["rows"]),
    "list": (lambda rows: [rows], lambda value: value[0]),
    "named tuple": (lambda rows: Pair(1, rows), lambda value: value.second),
    "loaded": (lambda rows: Loaded((rows,), ttl=60), lambda value: value[0]),
}


@pytest.mark.parametrize(("wrap", "unwrap"), SHAPES.values(), ids=SHAPES)
def test_returned_queryset_runs_inside_the_load(shop, native, wrap, unwrap):
    rows = unwrap(hit_of(native, lambda: wrap(shop.Product.objects.order_by("name"))))
    shop.Product.objects.update(name="Desk")
    assert (type(rows), [each.name for each in rows]) == (QuerySet, ["Lamp"])
    assert rows.filter(is_listed=True).get().name == "Desk"


def test_querysets_of_values_and_empty_ones_are_cached(shop, native):
    def load():
        rows = shop.Product.objects
        return [rows.values("name"), rows.values_list("name", named=True), rows.none()]

    assert [*map(list, hit_of(native, load))] == [[{"name": "Lamp"}], [("Lamp",)], []]


def test_uncommitted_rows_of_a_queryset_are_not_cached(shop, native):
    names = returning(native, lambda: shop.Product.objects.values_list("name", flat=True))
    with transaction.atomic():
        shop.Product.objects.update(name="Desk")
        assert [*names()] == ["Desk"]
        transaction.set_rollback(True)
    assert [*names()] == ["Lamp"]


def test_async_function_runs_its_queryset_outside_the_loop(shop, server_url, namespace):
    async def main():
        async with AsyncClient.from_url(server_url, namespace=namespace) as client:

            @client.cache("shop", beta=0).cached("products", complete_key=True)
            async def products():
                return {"rows": shop.Product.objects.prefetch_related("labels")}

            entries = [await products.entry() for _ in range(2)]
            return [(e.status, e.value["rows"][0].labels.all()[0].name) for e in entries]

    assert async_to_sync(main)() == [("loaded", "new"), ("hit", "new")]


@pytest.mark.parametrize("place", ["nested", "attribute", "page", "loader"])
def test_other_queryset_that_has_not_run_is_returned_uncached(shop, native, caplog, place):
    lamp, rows = shop.Product.objects.get(), shop.Label.objects.order_by("pk")
    lamp.extra = Paginator(rows, 1).page(1) if place == "page" else rows
    value = {"nested": {"menu": [rows]}, "loader": rows}.get(place, lamp)
    function = returning(native, lambda: value)
    with CaptureQueriesContext(connection) as queries:
        entry = native.entry("rows", lambda: value) if place == "loader" else function.entry()
    assert (entry.value is value, entry.published, len(queries)) == (True, False, 0)
    assert "a queryset of Label that has not run" in caplog.text
    with pytest.raises(Refused, match="put list"):
        native.set("rows", value)


def test_instance_that_would_come_back_changed_is_returned_uncached(shop, native):
    lamp = shop.Product.objects.get()
    lamp.lock = threading.Lock()
    historical = ProjectState.from_apps(lamp._meta.apps).apps.get_model("shop.Brand").objects.get()
    for value in (lamp, historical):
        entry = native.entry("row", lambda: value)  # noqa: B023
        assert (entry.value is value, entry.published) == (True, False)


def test_size_limit_covers_the_pickle(shop):
    with pytest.raises(Refused, match="max_bytes"):
        Codec(max_bytes=1000).encode(shop.Product(name="x" * 1000))


@pytest.mark.parametrize(
    "annotation",
    [Public, PublicModel, PublicDict, list[Public] | None, collections.namedtuple("Row", "name")],
)
@pytest.mark.parametrize("query", ["get", "all"])
def test_annotation_that_names_fields_but_no_model_is_refused(shop, native, annotation, query):
    with pytest.raises(Refused, match="name Product in that type"):
        returning(native, getattr(shop.Product.objects, query), annotation)()


def test_annotation_allows_the_models_that_it_names(shop, client):
    lamp, brand = shop.Offer.objects.get(), shop.Brand.objects.get()

    def page(**fields):
        return dataclasses.make_dataclass("Page", fields.items())

    allowed = [
        (page(product=shop.Product), [lamp]),
        (page(product=shop.Product, extra=list), [lamp, [brand]]),
        (page(rows=QuerySet[shop.Brand]), [rows := shop.Brand.objects.all()]),
    ]
    len(rows)
    for number, (kind, fields) in enumerate(allowed):
        value = hit_of(client.cache(f"shop{number}", beta=0), lambda: kind(*fields), kind)  # noqa: B023
        assert type(value) is kind
    with pytest.raises(Refused, match="name Offer"):
        returning(client.cache("shop"), lambda: (lamp, brand), tuple[PublicModel, shop.Brand])()


def test_instance_is_not_written_to_the_key_of_a_function(shop, native, open_other):
    @native.cached("product:{pk}")
    def product(pk: int) -> shop.Product:
        return shop.Product.objects.get(pk=pk)

    of_view = shop.Product.objects.get()
    of_view.can_edit = True
    with pytest.raises(Refused, match="invalidate"):
        native.set(product.key(1), of_view)
    assert not native.write_through(product.key(1), of_view, shop.Product.save).published
    open_other().set("product:1", of_view)  # That client does not know the function.
    assert not hasattr(product(1), "can_edit")
    assert native.peek("product:1").value == of_view


@pytest.fixture
def open_other(client, server_url, namespace):
    with type(client).from_url(server_url, namespace=namespace) as other:
        yield lambda: other.cache("shop")


def test_instance_is_not_written_behind(shop, client):
    writer = client.cache("drafts", shards=1).behind(print, gate=None, auto_flush=False)
    with pytest.raises(Refused, match="cannot be written behind"):
        writer.set(1, {"row": shop.Product.objects.get()})


def test_instance_is_no_argument_and_a_page_is_no_result(shop, native):
    with pytest.raises(Refused, match="cannot be part of a key"):
        native.cached()(lambda product: product.name)(shop.Product.objects.get())
    with pytest.raises(Refused, match="Page is not"):
        returning(native, lambda: Paginator(shop.Product.objects.order_by("pk"), 1).page(1))()


@pytest.mark.parametrize(
    "query",
    [
        lambda brand, products: brand.products.values("name"),
        lambda brand, products: products.filter(brand=brand).values("name"),
        lambda brand, products: products.filter(brand__in=[brand]).values("name"),
    ],
    ids=["manager", "filter", "in"],
)
def test_queryset_stores_only_the_key_of_an_instance_in_its_query(shop, native, query):
    brand = shop.Brand.objects.get()
    rows = query(brand, shop.Product.objects)
    assert b"Lux" in pickle.dumps(rows)  # Control.
    assert b"Lux" not in django_rows.dumps([rows])
    copy = hit_of(native, lambda: rows)
    assert [*copy] == [*copy.filter(name="Lamp")] == [{"name": "Lamp"}]


def test_empty_queryset_of_a_relation_can_run_again(shop, native, monkeypatch):
    brand = shop.Brand.objects.create(name="New")
    with monkeypatch.context() as patch:  # A constructor may read a deferred field.
        patch.setattr(shop.Brand, "__init__", pytest.fail)
        copy = hit_of(native, brand.products.all)
    brand.products.create(name="Desk")
    assert ([*copy], copy.all().get().brand.name) == ([], "New")


class Private(pydantic.BaseModel):
    name: str = "Lux"
    _brand: Any = None


@pytest.mark.parametrize("create", [Private, lambda: Public("Lux")])
@pytest.mark.parametrize("is_annotated", [False, True])
def test_instance_in_a_private_attribute_is_not_cached(shop, native, create, is_annotated):
    value = create()
    value._brand = shop.Brand.objects.get()
    function = returning(native, lambda: [value], list[type(value)] if is_annotated else Any)
    assert function()[0].name == "Lux"
    assert function.entry().status != "hit"
