"""The names that decorators lock. They equal those of 1.5.0, which holds the same locks in a deploy."""

from __future__ import annotations

import datetime
import enum
import pathlib
import uuid
from typing import Any

import pytest
from django.db.models import IntegerChoices, TextChoices
from django.utils.safestring import mark_safe

from fencepost import Client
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
        (lease,) = client.lock_services().renewer.leases()
        return lease.target.keys.lock.removeprefix(f"{{{client.namespace}:")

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
    held = [lock(lambda n: client.lock_services().renewer.leases()[0])(1) for lock in locks]
    assert [lease.target.keys.lock.partition(":")[2] for lease in held] == [
        "semaphore:a%3A1}:l",
        "rwlock:a%3A1}:l",
    ]
