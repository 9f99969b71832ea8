"""An entry is read only with the fields that it was stored for, however it was written."""

import enum
from collections import namedtuple
from dataclasses import make_dataclass
from decimal import Decimal
from typing import Any

import msgspec
import pydantic
import pytest

from fencepost.cache import Codec, NearOptions
from support.values import NOON, Account, Point, describe


def model(**fields):
    return pydantic.create_model("User", **fields)


def nested(value):
    return make_dataclass("Page", [("rows", list[type(value)])])([value])


ADDED = model(id=int)(id=1), model(id=int, banned=(bool, False))(id=1, banned=True)
CHANGES = {
    "added": ADDED,
    "nested": tuple(map(nested, ADDED)),
    "renamed": (model(name=(str, ""))(name="a"), model(title=(str, ""))(title="a")),
    "retyped": (model(price=int)(price=150), model(price=float)(price=1.5)),
    "alias": (model(n=(int, 0))(n=1), model(n=(int, pydantic.Field(0, alias="N")))(N=1)),
    "reordered": (namedtuple("At", "x y")(1, 2), namedtuple("At", "y x")(2, 1)),
    "renumbered": (enum.Enum("Role", "USER ADMIN").USER, enum.Enum("Role", "ADMIN USER").USER),
    "struct": tuple(
        msgspec.defstruct("At", list(order), array_like=True)(x=1, y=2) for order in ("xy", "yx")
    ),
    "was a dict": ({"id": 1}, ADDED[1]),
}
RESULT = []


def cached(cache, annotation, key=None):
    def load(id):
        return RESULT.pop()

    load.__annotations__["return"] = annotation
    return cache.cached(key)(load)


def call(client, value):
    RESULT[:] = [value]
    return cached(client.cache("c", beta=0), type(value))(1)


@pytest.mark.parametrize(("old", "new"), CHANGES.values(), ids=CHANGES)
def test_changed_fields_are_a_miss_in_both_directions(open_client, monkeypatch, old, new):
    for value in (old, new, old):
        assert describe(call(open_client(), value)) == describe(value)
    call(open_client(), old)
    assert [old] == RESULT  # The same fields are a hit.
    monkeypatch.setattr(Codec, "accepts", lambda self, fingerprint: True)
    monkeypatch.setattr(Codec, "fingerprint", b"same")
    call(open_client(), old)
    assert call(open_client(), new) != new  # The negative control.


@pytest.mark.parametrize("options", [{}, {"near": NearOptions()}])
def test_typed_cache_misses_on_every_read(open_client, options):
    old, new = ADDED
    open_client().cache("c", type=type(old)).set_many(dict.fromkeys("abc", old))
    cache = open_client().cache("c", type=type(new), **options)
    assert cache.get("a", lambda: new) == new
    assert cache.get_many(["b"], lambda keys: {"b": new}) == {"b": new}
    assert cache.peek("c") is None


def test_unsaved_value_is_converted_instead_of_dropped(open_client):
    old, new = ADDED
    options, saved = {"shards": 1, "on_down": "raise"}, []
    open_client().cache("c", type=type(old), **options).behind(saved.extend, gate=None).set(
        "a", old
    )
    cache = open_client().cache("c", type=type(new), **options)
    assert cache.get("a", pytest.fail).id == 1
    cache.behind(saved.extend, gate=None).drain()
    assert [entry.value.id for entry in saved] == [1]


WRITES = {
    "set": lambda cache, key, value: cache.set(key, value),
    "set_many": lambda cache, key, value: cache.set_many({key: value}),
    "get": lambda cache, key, value: cache.get(key, lambda: value),
    "get_many": lambda cache, key, value: cache.get_many([key], lambda keys: {key: value}),
    "write_through": lambda cache, key, value: cache.write_through(key, value, lambda _: None),
}


@pytest.mark.parametrize("key", [None, "row:{id}", "{id}", lambda id: f"k{id}"], ids=list("abcd"))
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_write_to_a_function_key_keeps_the_same_types(client, write, key, caplog):
    RESULT.clear()
    examples = [
        (dict[str, Any], {"total": Decimal("1.50"), "at": NOON, "ids": (1,)}, None),
        (Account, Account(balance=5, banned=True), None),
        (Point, {"x": 1}, Point(1)),
    ]
    for index, (annotation, value, converted) in enumerate(examples):
        cache = client.cache(f"c{index}", beta=0)
        function = cached(cache, annotation, key)
        write(cache, function.key(1), value)
        assert describe(function(1)) == describe(converted or value)
    assert not caplog.records
    assert cache.set("other", (1,)).value == (1,)


def test_write_through_a_cache_object_with_other_options_keeps_the_same_types(client):
    function, value = cached(client.cache("c"), dict[str, Any]), {"total": Decimal("1.50")}
    client.cache("c", ttl=5).set(function.key(1), value)
    assert describe(function(1)) == describe(value)
