"""The types that recent versions of Python have added work as arguments, or are refused early."""

import inspect
import typing
from dataclasses import dataclass

import pytest
from sqlalchemy import ForeignKey
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

from fencepost import Client, Refused
from fencepost._serialization import instances
from fencepost._serialization.exact import ExactFormat
from fencepost.cache import Cache, Codec, Entry
from fencepost.local import LocalCache

MISSING = sentinel("MISSING")
OTHER = sentinel("OTHER")

type Json = dict[str, Json] | list[Json] | int | None


@dataclass
class Box[T]:
    value: T


class Stack[T](list[T]):
    pass


class Open(typing.TypedDict, extra_items=int):
    name: str


class Closed(typing.TypedDict, closed=True):
    name: str


@pytest.fixture
def loads(client):
    """A cached function that returns the number of its load."""
    count = iter(range(1, 100))

    @client.cache("numbers").cached()
    def loads(argument=MISSING):
        return next(count)

    return loads


def test_equal_frozendict_invalidates(loads):
    assert loads(frozendict(city="Oslo", size=2)) == 1
    loads.invalidate(frozendict(size=3, city="Oslo"))
    assert loads(frozendict(city="Oslo", size=2)) == 1
    loads.invalidate(frozendict(size=2, city="Oslo"))
    assert loads(frozendict(city="Oslo", size=2)) == 2


def test_each_global_sentinel_has_its_own_result(loads):
    assert [loads(), loads(OTHER), loads("MISSING"), loads(MISSING)] == [1, 2, 3, 1]
    with pytest.raises(Refused, match="a global variable of the same name"):
        loads(sentinel("MISSING"))


def test_instance_of_a_subscripted_class_is_an_argument(loads):
    assert [loads(Box[int](1)), loads(Box(1)), loads(Box[int](2))] == [1, 1, 2]


@pytest.mark.parametrize("protected", [True, False], ids=["protected", "control"])
@pytest.mark.parametrize(
    "value", [Box[int](1), [Box(1), Box[int](2)], Box(Box[int](1)), Stack[int]([1])], ids=repr
)
def test_instance_of_a_subscripted_class_is_a_value(client, monkeypatch, value, protected):
    cache = client.cache("boxes")
    if protected:
        cache.set("k", value)
        assert cache.get("k", lambda: None) == value
    else:
        monkeypatch.setattr(instances, "without_type_arguments", lambda _, attributes: attributes)
        with pytest.raises(Refused, match="__orig_class__"):
            cache.set("k", value)


def test_instance_of_a_subscripted_class_has_the_durable_form_of_any_other():
    class Base(DeclarativeBase):
        pass

    class Row[T](Base):
        __tablename__ = "rows"
        id: Mapped[int] = mapped_column(primary_key=True)

    box = Box[int](1)
    for plain, subscripted in (Box(1), box), (Row(id=1), Row[int](id=1)):
        encode = ExactFormat(type(plain), lambda data: data).encode
        assert encode(subscripted) == encode(plain)
    assert box.__orig_class__ == Box[int]


@pytest.mark.parametrize("declared", [Open, list[Open]])
def test_type_that_would_lose_items_is_refused(declared):
    with pytest.raises(Refused, match="extra_items of Open"):
        Codec(declared).encode({"name": "a", "extra": 1})
    assert Codec(Closed).as_read({"name": "a"}) == {"name": "a"}


def test_type_may_have_a_relationship_to_a_later_class():
    class Base(DeclarativeBase):
        pass

    class Shelf(Base):
        __tablename__ = "shelves"
        id: Mapped[int] = mapped_column(primary_key=True)
        books = relationship("Book")

    codec = Codec(Shelf)

    class Book(Base):
        __tablename__ = "books"
        shelf_id: Mapped[int] = mapped_column(ForeignKey("shelves.id"), primary_key=True)

    assert codec.as_read(Shelf(id=1, books=[Book(shelf_id=1)])).id == 1


def test_recursive_alias_is_refused():
    with pytest.raises(Refused, match="cannot be stored"):
        Codec(Json)


def test_annotations_of_generic_classes_resolve():
    for method in (Cache.get, Client.lock, LocalCache.get):
        assert "return" in typing.get_type_hints(method)
    assert "value" in inspect.signature(Entry, eval_str=True).parameters
