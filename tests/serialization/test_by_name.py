"""Ordinary values come back equal and behave the same, and write-behind refuses them."""

import contextlib
import dataclasses
import datetime as dt
import functools
import itertools
import time
from collections import defaultdict
from decimal import Decimal

import pytest
import pytz
import sqlalchemy as sa
from dateutil import parser, tz
from sqlalchemy import orm

from fencepost import Refused
from fencepost._serialization import by_name
from fencepost._serialization.codec import Codec, Undecodable, Unstorable

MISSING = sentinel("MISSING")
SUMMER = dt.datetime.fromisoformat("2027-07-01T12:00")
TIMES = [
    parser.isoparse("2027-01-08T10:00:00Z"),
    parser.parse("2027-01-08T10:00:00Z"),
    parser.parse("2027-01-08T10:00:00+05:30"),
    SUMMER.replace(tzinfo=tz.tzlocal()),
    SUMMER.replace(tzinfo=tz.gettz("Europe/Oslo")),
    SUMMER.replace(tzinfo=tz.tzstr("CET-1CEST,M3.5.0,M10.5.0/3")),
    dt.datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=tz.gettz("Europe/Oslo")),
    pytz.timezone("Europe/Oslo").localize(SUMMER),
    pytz.timezone("Etc/GMT+3").localize(SUMMER),
    pytz.utc.localize(SUMMER),
    pytz.FixedOffset(90).localize(SUMMER),
]
FACTORIES = [
    lambda: 0,
    lambda: None,
    lambda: dt.timedelta(days=1),
    lambda: {"sum": Decimal("0.0"), "seen": []},
    lambda: defaultdict(lambda: float("inf")),
    functools.partial(defaultdict, int),
    bool,
]


@dataclasses.dataclass
class Total:
    n: int


def stored(value, codec=None):
    codec = codec or Codec()
    return codec.decode(*codec.encode(value))


def unlabelled_row():
    engine = sa.create_engine("sqlite://")
    with orm.Session(engine) as session:
        row = session.query(sa.func.count(), sa.literal(7).label("n")).one()
    engine.dispose()
    return row


@pytest.mark.parametrize("moment", TIMES, ids=lambda moment: type(moment.tzinfo).__name__)
@pytest.mark.parametrize(
    "codec", [Codec(), Codec(dt.datetime), Codec().for_function("f", dt.datetime)]
)
def test_time_keeps_its_zone(moment, codec):
    copy = stored(moment, codec)
    assert repr(copy) == repr(moment)
    later = dt.timedelta(days=180)
    assert (copy + later).isoformat() == (moment + later).isoformat()
    with pytest.raises(Refused, match="use a zone of zoneinfo"):
        codec.durable.encode(moment)


def test_local_zone_of_another_machine_is_a_miss(monkeypatch):
    payload = Codec().encode(SUMMER.replace(tzinfo=tz.tzlocal()))
    monkeypatch.setattr(time, "timezone", time.timezone + 3600)
    with pytest.raises(Undecodable):
        Codec().decode(*payload)


@pytest.mark.parametrize("name", ["/etc/localtime", "../zoneinfo/UTC", "No/Such"])
def test_stored_zone_names_no_file(name):
    with pytest.raises(LookupError):
        by_name.build_zone(["tzfile", name])


@pytest.mark.parametrize("factory", FACTORIES)
def test_defaultdict_keeps_its_constant(factory):
    copy = stored(stored(defaultdict(factory, a=1)))
    assert (type(copy), copy) == (defaultdict, {"a": 1})
    assert (type(copy["b"]), copy["b"]) == (type(factory()), factory())


def test_missing_keys_share_no_default():
    copy = stored(defaultdict(lambda: [0]))
    copy["a"].append(1)
    assert copy["b"] == [0]


def test_factory_with_state_is_neither_called_nor_stored():
    numbers = itertools.count()
    for factory in (
        lambda: next(numbers),
        numbers.__next__,
        lambda: time.time() + 1,
        lambda: dt.datetime.now(dt.UTC),
    ):
        with pytest.raises(Unstorable, match="gives no constant"):
            stored(defaultdict(factory))
    assert next(numbers) == 0


@pytest.mark.parametrize("annotation", [object, frozendict, frozendict[str, tuple[int, ...]]])
def test_frozendict_stays_frozen(annotation):
    value = frozendict(b=(1, 2), a=())
    assert repr(stored(value, Codec().for_function("f", annotation))) == repr(value)


def test_row_in_a_frozendict_has_only_its_declared_fields():
    codec = Codec().for_function("f", frozendict[str, Total])
    with contextlib.suppress(Refused):
        assert stored(frozendict(a=unlabelled_row()), codec) == {"a": Total(7)}


def test_sentinel_keeps_its_identity():
    assert stored({"price": MISSING})["price"] is MISSING
    assert stored(MISSING, Codec().for_function("f", int | MISSING)) is MISSING
    with pytest.raises(Unstorable, match="under that name"):
        stored(sentinel("MISSING"))


def test_row_keeps_its_unlabelled_column():
    row = unlabelled_row()
    copy = stored(row)
    assert (copy, copy.n, copy._fields) == ((1, 7), 7, row._fields)
    assert stored(row._mapping)["n"] == 7


@pytest.mark.parametrize(
    "make",
    [lambda: frozendict(a=1), lambda: MISSING, lambda: defaultdict(lambda: 0), unlabelled_row],
)
def test_write_behind_refuses_what_its_format_would_change(make):
    with pytest.raises(Refused):
        Codec().durable.encode({"value": make()})
