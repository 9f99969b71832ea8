"""The names that decorators lock. They never change, because two releases share them in a deploy."""

from __future__ import annotations

import datetime
import enum
import functools
import pathlib
import uuid
from collections.abc import Hashable
from decimal import Decimal
from typing import Annotated, Any, Literal, NewType, SupportsInt

import pydantic
import pytest
from django.db.models import IntegerChoices, TextChoices
from django.utils.safestring import mark_safe

from fencepost import Client, Refused
from fencepost._core.keys import lock_keys


class Colour(enum.Enum):
    RED = "red"


class OrderId(int): ...


class Slug(str):
    __slots__ = ()


class DriverUUID(uuid.UUID): ...


Plan = enum.StrEnum("Plan", ["FREE"])
Level = enum.IntEnum("Level", ["LOW"])
Access = enum.IntFlag("Access", ["READ", "WRITE"])
State = TextChoices("State", [("PAID", "paid")])
Stars = IntegerChoices("Stars", [("FIVE", 5)])
SEVEN = "00000000-0000-0000-0000-000000000007"


def locked_key(client: Client, template: Any, *args: Any, **kwargs: Any) -> str:
    """Return the key that a decorated call holds, without its namespace."""

    @client.lock(template)
    def work(value: Any, region: str = "eu", *, shard: int = 3) -> str:
        (lease,) = client._lock_services().renewer.leases()
        return lease._target.keys.lock.removeprefix(f"{{{client.namespace}:")

    return work(*args, **kwargs)


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (42, "42"),
        ("42", "42"),
        (-1, "-1"),
        (2**70, "1180591620717411303424"),
        ("", ""),
        ("Zoë", "Zoë"),
        ("a-b c@d:e/f", "a-b%20c@d%3Ae/f"),
        ("{x}~#%", "%7Bx%7D%7E%23%25"),
        (None, "None"),
        (uuid.UUID(int=7), SEVEN),
        (DriverUUID(int=7), SEVEN),
        (datetime.date(2030, 1, 7), "2030-01-07"),
        (pathlib.PurePosixPath("/srv//a.csv"), "/srv/a.csv"),
        (OrderId(42), "42"),
        (Slug("a-b"), "a-b"),
        (mark_safe("a-b"), "a-b"),
        (Colour.RED, "Colour.RED"),
        (Plan.FREE, "free"),
        (Level.LOW, "1"),
        (Access.READ | Access.WRITE, "3"),
        (State.PAID, "paid"),
        (Stars.FIVE, "5"),
    ],
)
def test_argument_keeps_its_name(client: Client, value: Any, text: str) -> None:
    expected = f"lock:item%3A{text}}}:l"
    assert locked_key(client, "item:{value}", value) == expected
    assert locked_key(client, "item:{value}", value=value) == expected


@pytest.mark.parametrize(
    ("template", "name"),
    [
        ("import", "import"),
        (42, "42"),
        (uuid.UUID(int=7), SEVEN),
        ("{value}", "7"),
        ("{region}:{value}/{shard}", "eu%3A7/3"),
        ("{value}|{value}, {region}={shard};", "7|7,%20eu=3;"),
        ("{{a}}-{value}", "%7Ba%7D-7"),
        ("{{value}}", "%7B%7Bvalue%7D%7D"),
        ("x" * 300 + "{value}", "x" * 40 + "~a1eebffa83dd2473f47ade68debecea7"),
    ],
)
def test_template_keeps_its_name(client: Client, template: Any, name: str) -> None:
    assert locked_key(client, template, 7) == f"lock:{name}}}:l"


def test_each_kind_keeps_its_keys(client: Client) -> None:
    assert lock_keys("shop", "a:1").lock == "{shop:lock:a%3A1}:l"
    locks = (client.semaphore("a:{n}", permits=1), client.rwlock("a:{n}").read())
    held = [lock(lambda n: client._lock_services().renewer.leases()[0])(1) for lock in locks]
    assert [lease._target.keys.lock.partition(":")[2] for lease in held] == [
        "semaphore:a%3A1}:l",
        "rwlock:a%3A1}:l",
    ]


class Padded(int):
    def __str__(self) -> str:
        return f"{int(self):03d}"


class Caseless(str):
    __slots__ = ()
    __hash__ = str.__hash__

    def __eq__(self, other: object) -> bool:
        return self.lower() == str(other).lower()


Mixed = enum.Enum("Mixed", {"PAID": "paid"}, type=str)
Numbered = enum.Enum("Numbered", {"ONE": 1}, type=int)
LONDON = datetime.datetime.fromisoformat("2030-01-07T09:00+00:00")
BERLIN = datetime.datetime.fromisoformat("2030-01-07T10:00+01:00")


def annotated(hint: Any) -> Any:
    def work(value: Any) -> None: ...

    work.__annotations__["value"] = hint
    return work


@pytest.mark.parametrize(
    ("value", "twin"),
    [
        (LONDON, BERLIN),
        (LONDON.timetz(), BERLIN.timetz()),
        (Decimal("7.0"), Decimal(7)),
        (7.0, 7),
        (True, 1),
        (Mixed.PAID, "paid"),
        (Numbered.ONE, 1),
        (Caseless("Ann"), "ann"),
        (pathlib.PureWindowsPath("A"), pathlib.PureWindowsPath("a")),
        ((7.0,), (7,)),
    ],
)
def test_type_whose_equal_values_differ_is_refused(client: Client, value: Any, twin: Any) -> None:
    assert value == twin
    assert f"{value}" != f"{twin}"
    lock = client.lock("item:{value}")
    with pytest.raises(Refused, match=f"equal values of {type(value).__name__}"):
        lock(annotated(Any))(value)
    for hint in (type(value), type(value) | None, Annotated[type(value), "note"]):
        with pytest.raises(Refused, match="cannot be filled in"):
            lock(annotated(hint))


@pytest.mark.parametrize("value", [object(), Padded(7), b"7", {"id": 7}])
def test_other_object_is_refused(client: Client, value: Any) -> None:
    with pytest.raises(Refused, match="cannot be filled in"):
        locked_key(client, "item:{value}", value)


@pytest.mark.parametrize(
    "hint",
    [
        *(object, Hashable, SupportsInt, Literal[7], NewType("Id", int), "Unknown", int | None),
        *(pathlib.Path, enum.Enum, State, datetime.date, pydantic.EmailStr, pydantic.PositiveInt),
    ],
)
def test_annotation_that_admits_an_accepted_value_is_allowed(client: Client, hint: Any) -> None:
    client.lock("item:{value}")(annotated(hint))(7)


@pytest.mark.parametrize(
    "name",
    [
        "{value.id}",
        "{typo}",
        "{value}{value}",
        "{value}0{value}",
        "{value!r}",
        "{value:03}",
        "{value}}",
        "a:{}",
        "a{",
    ],
)
def test_invalid_template_is_refused_at_decoration(client: Client, name: str) -> None:
    with pytest.raises(Refused, match="template"):
        client.lock(name)(annotated(int))


def test_argument_of_an_inner_decorator_is_refused(client: Client) -> None:
    supplied = functools.wraps(annotated(int))(lambda: pytest.fail("it ran"))
    with pytest.raises(Refused, match="put the lock below it"):
        client.lock("{value}")(supplied)()


@pytest.mark.parametrize(
    "template", ["report-{year}-{month}", "{year}_x_{month}", "{year}1.{month}"]
)
def test_integers_need_no_separator(client: Client, template: str) -> None:
    def holds(year: int, month: Annotated[int, "month"]) -> bool:
        return bool(client.lock(template.format(year=year, month=month)).locked_by())

    locked = client.lock(template)(holds)
    assert all([locked(2026, 1), locked(-1, -11), locked("2026", "1")])
    with pytest.raises(Refused, match=r"needs an integer for \{year\}"):
        locked("2026-1", 1)


@pytest.mark.parametrize("hint", [str, bool, uuid.UUID, int | None])
def test_other_types_need_a_separator(client: Client, hint: Any) -> None:
    with pytest.raises(Refused, match="needs an integer"):
        client.lock("{value}-{value}")(annotated(hint))
    client.lock("{value}:{value}")(annotated(str))("a")


def test_cached_function_takes_integers_without_a_separator(client: Client) -> None:
    cache, calls = client.cache("pages"), []

    @cache.cached("user_{id}_page_{page}")
    def page_of(id: int, page: int) -> str:
        calls.append(id)
        return f"{id} {page}"

    assert [page_of(1, 12), page_of(11, 2), page_of(1, 12)] == ["1 12", "11 2", "1 12"]
    assert (page_of.key(1, 12), calls) == ("user_1_page_12", [1, 11])
    cache.set("user_ann_page_count", 3)
    page_of.clear()
    assert cache.peek("user_1_page_12") is None
    assert cache.peek("user_ann_page_count").value == 3
