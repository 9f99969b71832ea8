"""A value comes back equal in value and type, or the codec raises."""

import contextlib
import copy
import datetime as dt
from collections import deque
from dataclasses import make_dataclass
from typing import Any, TypedDict

import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fencepost import Refused
from fencepost._serialization.codec import Codec, Undecodable
from support.values import EXAMPLES, NOON, Account, Point, Point3, describe, standard_values


def annotated(annotation, **settings):
    return Codec(**settings).for_function("f", annotation)


@pytest.mark.parametrize("settings", [{}, {"format": "json"}, {"zstd_above": 1}], ids=str)
@pytest.mark.parametrize(("annotation", "value"), EXAMPLES)
def test_annotated_value_reaches_another_reader_unchanged(annotation, value, settings, caplog):
    letter, data, first = annotated(annotation, **settings).prepare(value)
    second = annotated(annotation).decode(letter, data)
    assert describe(first) == describe(second) == describe(value)
    assert not caplog.records


@given(standard_values, st.sampled_from([int, dict, list[str], object, dict[str, Any], Point]))
def test_inaccurate_annotation_does_not_change_the_value(value, annotation):
    codec = annotated(annotation)
    assert describe(codec.decode(*codec.encode(value))) == describe(value)


@pytest.mark.parametrize("value", [NOON, Account(balance=3, banned=True, user_id=7)])
def test_explicit_type_keeps_what_plain_msgpack_loses(value):
    codec = Codec(type(value))
    assert describe(codec.as_read(value)) == describe(value)
    assert describe(codec.decode_plain(codec._encode(value))) != describe(value)


@pytest.mark.parametrize(
    ("declared", "value", "expected"),
    [
        (Point, {"x": 1}, Point(1)),
        (float, 1, 1.0),
        (list[int], (1,), [1]),
        (Point, Point3(1), Point(1)),
    ],
)
def test_explicit_type_converts_compatible_values(declared, value, expected):
    assert describe(Codec(declared).as_read(value)) == describe(expected)


@pytest.mark.parametrize(
    ("declared", "value"), [(int, "1"), (Point, [1]), (Account, {"balance": "x"})]
)
def test_explicit_type_rejects_other_values(declared, value):
    with pytest.raises(Refused):
        Codec(declared).encode(value)


def test_ordinary_values_keep_the_released_format():
    assert annotated(list[Point]).encode([Point(1)]) == ("m", msgspec.msgpack.encode([Point(1)]))


def test_untyped_datetime_keeps_its_offset():
    assert Codec().as_read({"at": NOON})["at"].utcoffset() == NOON.utcoffset()


def test_model_whose_children_point_back_to_it_is_stored():
    class Tree(pydantic.BaseModel):
        children: list["Tree"] = []
        _parent: Any = None

        def model_post_init(self, context):
            for child in self.children:
                child._parent = self

    tree = annotated(Tree).as_read(Tree(children=[Tree() for _ in range(10)]))
    assert [child._parent is tree for child in tree.children] == [True] * 10


@pytest.mark.parametrize(("annotation", "value"), EXAMPLES)
def test_column_of_values_is_unchanged(annotation, value):
    codec = annotated(list[annotation])
    values = [copy.deepcopy(value) for _ in range(5)]
    for column in (values, [*values, None, value, value]):
        letter, data, first = codec.prepare(column)
        assert describe(first) == describe(codec.decode(letter, data)) == describe(column)


def test_caller_of_a_miss_shares_no_mutable_part_with_the_loader():
    value = {"pair": ([1], {2}), "accounts": [Account(banned=True)]}
    result = annotated(dict[str, Account]).as_read(value)
    for part in (*result["pair"], result["accounts"][0].model_fields_set, result["accounts"]):
        part.clear()
    assert value == {"pair": ([1], {2}), "accounts": [Account(banned=True)]}
    assert value["accounts"][0].model_fields_set == {"banned"}


@given(st.lists(st.tuples(standard_values, standard_values), min_size=4, max_size=6))
def test_table_of_mixed_values_is_unchanged(rows):
    table = [
        {"a": first, "b": Point(second is None), index: second}
        for index, (first, second) in enumerate(rows)
    ]
    codec = annotated(list[dict[Any, Point]])
    letter, data, first = codec.prepare(table)
    assert describe(first) == describe(codec.decode(letter, data)) == describe(table)


@pytest.mark.parametrize("wrap", [bytes, bytearray, lambda data: {"files": [data]}, Point])
def test_value_of_known_size_is_refused_before_it_is_encoded(wrap):
    codec = Codec(max_bytes=100)
    codec._encode = lambda value: pytest.fail("the value was encoded")
    with pytest.raises(Refused, match="max_bytes"):
        codec.encode(wrap(bytes(101)))


class Upload(pydantic.BaseModel):
    data: bytes = pydantic.Field(min_length=1)


@pytest.mark.parametrize(
    "build",
    [
        lambda chunk: [chunk] * 1000,
        lambda chunk: dict.fromkeys(range(1000), chunk),
        lambda chunk: [{"id": id, "data": chunk} for id in range(1000)],
        lambda chunk: {"files": [Upload(data=chunk) for _ in range(1000)]},
        lambda chunk: [*range(1000), [chunk] * 1000],
    ],
)
def test_many_small_parts_are_measured_before_they_are_encoded(build):
    codec = Codec()
    codec._encode = lambda value: pytest.fail("the value was encoded")
    with pytest.raises(Refused, match="max_bytes"):
        codec.encode(build(bytes(100_000)))


class Coordinates(TypedDict):
    x: int


@pytest.mark.parametrize("declared", [Point, Coordinates])
def test_fields_that_the_type_drops_are_not_stored(declared):
    assert b"secret" not in Codec(declared).prepare({"x": 1, "password": "secret"})[1]


class Cents(msgspec.Struct):
    amount: int

    def __post_init__(self):
        self.amount *= 100


class Labels(pydantic.BaseModel):
    names: list[str]

    @pydantic.field_validator("names", mode="before")
    @classmethod
    def split(cls, text):
        return text.split(",")


class Page(list):
    pass


@pytest.mark.parametrize("value", [Cents(1), Labels(names="a,b"), Page([NOON]), deque([1], 5)])
def test_value_that_its_constructor_would_change_comes_back_unchanged(value):
    result = annotated(type(value)).decode(*annotated(type(value)).encode(value))
    assert (type(result), repr(result)) == (type(value), repr(value))


def test_attribute_that_is_not_a_field_is_kept():
    hit = make_dataclass("Hit", [("id", int)])(1)
    hit.score = 0.5
    assert annotated(type(hit)).as_read(hit).score == 0.5


def test_flusher_with_a_newer_class_validates_the_stored_fields():
    old = make_dataclass("Event", [("at", dt.datetime)])
    stored = Codec(old).durable.encode(old(NOON))
    new = make_dataclass("Event", [("at", dt.datetime), ("seats", int, 5)])
    assert describe(Codec(new).decode(*stored)) == describe(new(NOON, 5))
    assert Codec().decode(*stored) == {"at": NOON}
    with pytest.raises(Undecodable):
        Codec(make_dataclass("Event", [("at", int)])).decode(*stored)


@given(st.sampled_from(EXAMPLES), st.data())
def test_corrupt_value_decodes_or_raises_undecodable(example, data):
    codec = annotated(example[0])
    letter, packed = codec.encode(example[1])
    position = data.draw(st.integers(0, len(packed)))
    with contextlib.suppress(Undecodable):
        codec.decode(
            letter, packed[:position] + data.draw(st.binary(max_size=2)) + packed[position + 1 :]
        )
    assert describe(codec.decode(letter, packed)) == describe(example[1])


def test_codecs_with_equal_settings_are_equal():
    assert len({Codec(str), Codec(str), Codec(int), Codec(str, format="json")}) == 3
