"""The default codec returns a value equal and of the same type, or stores nothing."""

import contextlib
import datetime as dt
import enum
import ipaddress
import sys
import threading
import types
from collections import ChainMap, Counter, OrderedDict, defaultdict, deque, namedtuple
from copy import deepcopy
from dataclasses import dataclass, make_dataclass
from decimal import Decimal
from fractions import Fraction
from pathlib import PurePosixPath
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fencepost import AsyncClient, Refused
from fencepost._serialization import by_column, classes
from fencepost._serialization.codec import Codec, Undecodable, Unstorable
from support.values import EXAMPLES, NOON, Account, Colour, Point, Span, describe, standard_values

ZONES = st.sampled_from(
    [None, dt.UTC, dt.timezone(dt.timedelta(seconds=7), "odd"), ZoneInfo("UTC")]
)
leaves = st.one_of(
    standard_values,
    st.datetimes(timezones=ZONES),
    st.times(timezones=ZONES),
    st.timedeltas(),
    st.decimals(),
    st.fractions(),
    st.text(st.characters(categories=["Cs", "Ll"]), max_size=2),
    st.sampled_from([Colour.RED, 1j, bytearray(b"a"), PurePosixPath("a"), ipaddress.ip_address(1)]),
    st.builds(Account, balance=st.integers()) | st.builds(Account),
)
values = st.recursive(
    leaves,
    lambda inner: st.one_of(
        st.builds(Point, inner),
        st.builds(Span, inner, inner),
        st.lists(inner, max_size=4),
        st.lists(st.tuples(inner, inner), max_size=4),
        st.lists(st.fixed_dictionaries({"a": inner, "b": inner}), max_size=4),
        st.dictionaries(st.sampled_from(["a", 1, True, (1,), Colour.RED]), inner).map(OrderedDict),
        st.lists(inner, max_size=2).map(deque),
    ),
    max_leaves=10,
)


def assert_kept(value):
    letter, data, first = Codec().prepare(value)
    assert describe(first) == describe(Codec().decode(letter, data)) == describe(value)


@pytest.mark.parametrize("wrap", [Point, lambda value: deque([value])], ids=["dataclass", "deque"])
def test_comparison_ignores_the_order_of_a_set_but_not_its_types(wrap):
    first, second = wrap(frozenset([0, 8])), wrap(frozenset([8, 0]))
    assert repr(first) != repr(second)
    assert describe(first) == describe(second) != describe(wrap(frozenset([0.0, 8])))


@given(values)
def test_any_value_comes_back_equal_and_of_the_same_type(value):
    assert_kept(value)


@pytest.mark.parametrize("value", [value for _, value in EXAMPLES], ids=lambda v: type(v).__name__)
def test_example_needs_no_declared_type(value):
    assert_kept(value)
    assert_kept([deepcopy(value) for _ in range(3)])


def test_control_msgpack_alone_changes_a_value():
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(Decimal("1.50"))) * 2 == "1.501.50"


def test_scalars_of_other_libraries_keep_their_classes():
    numpy = pytest.importorskip("numpy")
    parsed = pydantic.TypeAdapter(dt.datetime).validate_python("2026-01-01T00:00:00+02:00")
    assert_kept([parsed, numpy.int32(1), numpy.float32(0.1), numpy.bool_(True), Fraction(1, 3)])


@pytest.mark.parametrize("codec", [Codec(dict), Codec().for_function("f", dict)])
def test_buffer_is_not_taken_for_bytes(codec):
    assert type(codec.as_read({"data": bytearray(1)})["data"]) is bytearray


def test_equal_keys_of_different_types_stay_apart():
    assert_kept([{1: NOON}, {True: NOON}, {1.0: NOON}])
    assert_kept([{"red": NOON}, {Colour.RED: NOON}, Counter(red=1)])


def thread(depth):
    replies = []
    for _ in range(depth):
        replies = [Point(replies)]
    return replies


def test_deep_thread_and_wide_tree_keep_their_types():
    def tree(depth):
        return {"left": tree(depth - 1), "right": tree(depth - 1)} if depth else Decimal(1)

    for value in (thread(60), tree(14)):
        assert Codec().decode(*Codec().encode(value)) == value


class Foreign(dt.tzinfo):
    def utcoffset(self, _):
        return dt.timedelta(0)

    dst = utcoffset


class Hook(pydantic.BaseModel):
    key: pydantic.SecretStr | None = pydantic.Field(None, exclude=True)
    _lock: Any = None


def locked():
    hook = Hook()
    hook._lock = threading.Lock()
    return hook


def endless():
    value = {"at": NOON}
    value["left"] = value["right"] = value
    return value


INEXACT = {
    "its time zone is a Foreign": NOON.replace(tzinfo=Foreign()),
    r"in Hook\.key": Hook(key="secret"),
    r"in Hook\.__pydantic_private__": locked(),
    "factory of a defaultdict": defaultdict(lambda: NOON, a=1),
    "ChainMap cannot be rebuilt": ChainMap({"a": 1}),
    "nested too deeply": thread(100),
    "contains itself": endless(),
}


@pytest.mark.parametrize("reason", INEXACT)
def test_value_that_would_change_is_returned_uncached_and_refused_by_set(client, reason, caplog):
    cache, value = client.cache("values"), INEXACT[reason]

    @cache.cached("function", complete_key=True)
    def function():
        return value

    for _ in range(2):
        assert cache.get("loader", lambda: value) is function() is value
        assert (
            cache.get_many(["bulk", "plain"], lambda _: {"bulk": value, "plain": 1})["bulk"]
            is value
        )
    with pytest.raises(Refused, match=reason):
        cache.set("set", value)
    assert len(client.command("KEYS", f"*{client.namespace}*:v")) == 1
    assert cache.peek("plain").value == 1
    assert len(caplog.records) == 1


@pytest.mark.anyio
async def test_async_caller_gets_the_original_too(server_url, namespace):
    value = Hook(key="secret")

    async def load():
        return value

    async with AsyncClient.from_url(server_url, namespace=namespace, timeout=60) as client:
        assert await client.cache("values").get("key", load) is value


@pytest.mark.parametrize("value", [object(), Point(object())])
def test_class_that_can_never_be_stored_is_refused(client, value):
    with pytest.raises(Refused, match="object is not a") as caught:
        client.cache("values").get("key", lambda: value)
    assert not isinstance(caught.value, Unstorable)


def test_graph_of_shared_dicts_is_refused_after_a_bounded_number_of_nodes(monkeypatch):
    monkeypatch.setattr(by_column, "_MAX_NODES", 1000)
    monkeypatch.setattr(by_column, "_MAX_CELLS", 10_000)
    value = NOON
    for _ in range(50):
        value = {"at": NOON, "left": value, "right": value}
    with pytest.raises(Refused, match="max_bytes"):
        Codec().encode(value)
    with pytest.raises(Unstorable, match="too many parts"):
        Codec().encode([NOON] * 10_001)


@dataclass
class Finalized:
    def __del__(self):
        pass


class Plain(list):
    pass


def test_other_process_finds_only_the_data_classes_that_it_has_imported(monkeypatch):
    stored = [Codec().encode(value) for value in (Point(1), Finalized(), Plain())]
    url = Codec().encode(pydantic.HttpUrl("https://example.com"))
    assert Codec().decode(*stored[1]) == Finalized()  # The control: this process has stored one.
    monkeypatch.setattr(classes, "_stored", {})
    assert Codec().decode(*stored[0]) == Point(1)
    assert type(Codec().decode(*stored[2])) is Plain
    assert type(Codec().decode(*url)) is pydantic.HttpUrl
    with pytest.raises(Undecodable):
        Codec().decode(*stored[1])
    monkeypatch.delitem(sys.modules, Point.__module__)
    with pytest.raises(Undecodable):
        Codec().decode(*stored[0])
    assert Point.__module__ not in sys.modules


def test_value_of_a_class_with_other_fields_is_a_miss(monkeypatch):
    stored = Codec().encode(Point(1))
    newer = make_dataclass("Point", ["x", "y"], namespace={"__module__": Point.__module__})
    monkeypatch.setattr(classes, "_stored", {})
    monkeypatch.setitem(sys.modules, Point.__module__, types.SimpleNamespace(Point=newer))
    with pytest.raises(Undecodable):
        Codec().decode(*stored)


def test_two_classes_with_one_name_are_not_confused():
    first, second = (make_dataclass("Twin", ["x"]) for _ in range(2))
    with pytest.raises(Unstorable, match="two classes are named"):
        Codec().encode([first(1), second(1)])


RAN = []


class Lenient(enum.Enum):
    ONE = 1

    @classmethod
    def _missing_(cls, value):
        RAN.append(value)


class Pair(NamedTuple("Pair", [("a", int)])):
    def __new__(cls, *args):
        RAN.append(args)

    hook = property(fset=lambda self, value: RAN.append(value))


@dataclass
class Hooked:
    hook = property(fset=lambda self, value: RAN.append(value))


class TemporaryPath(str):
    __slots__ = ()

    def __del__(self):
        RAN.append("finalizer")


class Proxy:
    def __getattribute__(self, name):
        RAN.append(name)
        return object.__getattribute__(self, name)


def instance(cls, content, attributes):
    return ["instance", classes.Classes(Any).name(cls), content, ["", [attributes]]]


ONE, LAYOUT = ["", [1]], classes._layout(TemporaryPath)
HOOKS = {
    "enum": ["enum", classes.Classes(Any).name(Lenient), [0], ["", [2]]],
    "enum as an instance": instance(Lenient, ["", [2]], {}),
    "constructor": instance(Pair, ONE, {}),
    "property of a tuple": instance(Pair, ["tuple", [1], ONE], {"hook": 1}),
    "property of a record": instance(Hooked, ONE, {"hook": 1}),
    "finalizer": ["instance", ["TemporaryPath", "", LAYOUT, True], ["", ["a"]], ["", [{}]]],
    "proxy": ["instance", ["proxy", f"{__name__}.proxy", b"", False], ONE, ["", [{}]]],
}


@pytest.mark.parametrize("case", HOOKS)
def test_damaged_entry_runs_no_hook_of_a_class(monkeypatch, case):
    monkeypatch.setitem(globals(), "proxy", Proxy())
    RAN.clear()
    with contextlib.suppress(Undecodable):
        Codec().decode("c", msgspec.msgpack.encode([b"", HOOKS[case]]))
    assert not RAN
    assert_kept(Lenient.ONE)


def test_named_tuple_without_annotations_keeps_the_types_of_its_fields():
    price = namedtuple("price", "amount")
    for codec in (Codec(price), Codec(price).durable):
        assert codec.decode(*codec.encode(price(Decimal("1.50")))) == (Decimal("1.50"),)


def test_scalar_with_slots_is_not_stored_without_them():
    with pytest.raises(Unstorable, match="cannot be rebuilt"):
        Codec().encode(type("Tagged", (str,), {"__slots__": ("tag",)})("a"))


def wrapped(tag, depth, node):
    for _ in range(depth):
        node = [tag, node]
    return node


POINT = classes.Classes(Any).name(Point)
MALFORMED = {
    "nesting": wrapped("copy", by_column.MAX_DEPTH + 1, ["", [1]]),
    "more cells than bytes": ["list", [1], wrapped("tuples", 100, ["", [0] * 1000])],
    "many records": ["record", POINT, 2**40, None, [], ["", []], []],
    "record without fields": ["record", POINT, 1, None],
    "large allocation": ["bytearray", ["", [2**40]]],
    "large exponent": ["Fraction", ["", [["1e999999999"]]]],
    "impossible date": ["datetime", b'["2026-02-30T00:00:00"]'],
    "other class": ["foreign", "builtins", "range", ["", [1]]],
    "function": ["instance", ["len", "builtins.len", b"", False], ["", [""]], ["", [{}]]],
}


@pytest.mark.parametrize("case", MALFORMED)
def test_malformed_node_is_undecodable(case):
    with pytest.raises(Undecodable):
        Codec().decode("c", msgspec.msgpack.encode([b"", MALFORMED[case]]))


@pytest.mark.parametrize(
    ("case", "limit"), [("nesting", "MAX_DEPTH"), ("more cells than bytes", "_CELLS_PER_BYTE")]
)
def test_control_without_its_limit_a_node_is_decoded(monkeypatch, case, limit):
    monkeypatch.setattr(by_column, limit, 1000)
    assert Codec().decode("c", msgspec.msgpack.encode([b"", MALFORMED[case]]))


@given(values, st.data())
def test_corrupt_columns_are_a_value_or_undecodable(value, data):
    letter, packed = Codec().encode([value, NOON])
    at = data.draw(st.integers(0, len(packed)))
    with contextlib.suppress(Undecodable):
        Codec().decode(letter, packed[:at] + data.draw(st.binary(max_size=2)) + packed[at + 1 :])
    assert describe(Codec().decode(letter, packed)) == describe([value, NOON])


def test_write_behind_keeps_types_in_the_exact_format(client):
    saved = []
    cache = client.cache("carts", shards=1)
    writer = cache.behind(lambda batch: saved.extend(each.value for each in batch), gate=None)
    writer.set("cart", value := {"total": Decimal("1.50"), "at": NOON})
    with pytest.raises(Refused, match="name it in the cache's type="):
        writer.set("point", Point(1))
    with pytest.raises(Refused, match="its time zone"):
        writer.set("time", NOON.replace(tzinfo=Foreign()))
    writer.drain()
    assert describe(saved) == describe([value])
    assert Codec().durable.encode(value)[0] == "x"
