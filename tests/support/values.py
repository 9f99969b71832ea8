"""Ordinary Python values that serialization tends to change."""

import datetime as dt
import enum
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
from django.utils.safestring import SafeString
from hypothesis import strategies as st
from markupsafe import Markup

NOON = dt.datetime(2026, 7, 1, 12, tzinfo=dt.timezone(dt.timedelta(hours=5, minutes=30)))


@dataclass
class Point:
    x: int


@dataclass
class Point3(Point):
    z: int = 3


@dataclass(frozen=True, slots=True)
class Price:
    cents: int
    label: str = field(init=False, default="")

    def __post_init__(self):
        object.__setattr__(self, "cents", self.cents * 100)


class Colour(enum.StrEnum):
    RED = "red"


class Span(NamedTuple):
    start: dt.datetime
    colour: Colour


class Row(TypedDict):
    id: int


class Booking(msgspec.Struct, rename="camel"):
    starts_at: dt.datetime


class Account(pydantic.BaseModel):
    balance: int = pydantic.Field(0, serialization_alias="accountBalance")
    owner: int | None = pydantic.Field(None, validation_alias="user_id")
    banned: bool = pydantic.Field(False, exclude=True)


class Profile(pydantic.BaseModel, extra="allow"):
    name: str = pydantic.Field(serialization_alias="fullName")
    site: pydantic.HttpUrl | None = None
    accounts: list[Account] = []
    amount: Decimal | str = ""


class Times(pydantic.RootModel[list[dt.datetime]]):
    pass


EXAMPLES = [
    (Decimal, Decimal("1.50")),
    (UUID, UUID(int=7)),
    (dt.datetime, NOON),
    (dt.datetime, dt.datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1)),
    (dt.datetime | None, dt.datetime(2026, 1, 1)),
    (dt.timedelta, dt.timedelta(days=-1, microseconds=1)),
    (tuple[int, ...], (1, 2)),
    (set[str], {"a", "b"}),
    (Sequence[int], (1, 2)),
    (float, 1),
    (int, True),
    (int, 2**80),
    (str, SafeString("<b>")),
    (str, Colour.RED),
    (Markup, Markup("<i>")),
    (Path, Path("a/b")),
    (dict[str, Any], {"price": Decimal(1), "at": NOON, "ids": (1, {2})}),
    (dict[str, int], Counter("aab")),
    (dict[str, int], OrderedDict(b=1, a=2)),
    (dict[str, list[int]], defaultdict(list, a=[1])),
    (dict[tuple[int, int], str], {(1, 2): "a"}),
    (Row, {"id": 1, "extra": 2}),
    (list[Point], [Point(1), Point3(2)]),
    (Point | Price, Point(1)),
    (Price, Price(2)),
    (Span, Span(NOON, Colour.RED)),
    (Booking, Booking(NOON)),
    (Account, Account(balance=5, user_id=3, banned=True)),
    (
        Profile,
        Profile(name="a", site="https://example.org", accounts=[Account(banned=True)], more=(1,)),
    ),
    (Profile, Profile(name="a", amount=Decimal(2))),
    (Times, Times([NOON])),
]

_scalars = st.one_of(
    st.booleans(),
    st.integers(),
    st.floats(allow_nan=False),
    st.text(max_size=5),
    st.binary(max_size=5),
    st.decimals(allow_nan=False),
    st.uuids(),
    st.dates(),
    st.datetimes(timezones=st.sampled_from([None, NOON.tzinfo, ZoneInfo("Asia/Tokyo")])),
)
standard_values = st.recursive(
    _scalars | st.frozensets(_scalars, max_size=3),
    lambda inner: st.one_of(
        st.lists(inner | st.none()), st.lists(inner).map(tuple), st.dictionaries(_scalars, inner)
    ),
    max_leaves=8,
)


def describe(value):
    """Return a form of ``value`` that compares equal only if values and types are the same."""
    if isinstance(value, set | frozenset):
        return type(value), sorted(map(repr, value))
    if isinstance(value, dict | list | tuple):
        return type(value), list(map(describe, value.items() if isinstance(value, dict) else value))
    # The repr of these would depend on the order of a set inside them.
    if isinstance(value, deque):
        return type(value), value.maxlen, list(map(describe, value))
    if isinstance(value, Point):
        return type(value), [describe(getattr(value, each.name)) for each in fields(value)]
    return type(value), repr(value)
