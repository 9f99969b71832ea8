"""Arguments and results arrive as they were sent, or the call fails at once."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fencepost import Client, Refused
from fencepost.jobs import Backoff, JobFailed, Retry, Snooze, TaskOptions
from fencepost.jobs.encoding import record

if TYPE_CHECKING:
    from numbers import Number

SECOND_HALF_PAST_ONE = datetime(2026, 11, 1, 1, 30, fold=1, tzinfo=ZoneInfo("America/New_York"))
INDIA = datetime(2027, 1, 1, 2, tzinfo=timezone(timedelta(hours=5, minutes=30)))


@dataclass
class Booking:
    at: datetime


@dataclass
class GroupBooking(Booking):
    size: int


class Patch(pydantic.BaseModel):
    at: datetime | None = None
    name: str = ""
    internal: int = pydantic.Field(0, exclude=True)


class Line(pydantic.BaseModel):
    discount: float = 0  # Pydantic does not convert a default.
    extras: dict = {}


@dataclass
class Basket:
    line: Line


class Download(pydantic.BaseModel):
    url: pydantic.HttpUrl
    target: Path


@dataclass
class Refund:
    at: datetime


@dataclass
class Envelope:
    event: Booking | Refund


def echo_task(client, annotation, received):
    def echo(value):
        received.append(value)
        return value

    echo.__annotations__ = {"value": annotation, "return": annotation}
    return client.jobs("q").job()(echo)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (datetime, SECOND_HALF_PAST_ONE),
        (datetime, datetime(2027, 1, 1)),
        (Any, {"times": [INDIA, datetime(2027, 1, 1, tzinfo=UTC), SECOND_HALF_PAST_ONE]}),
        (dict[datetime, set[datetime]], {INDIA: {SECOND_HALF_PAST_ONE}}),
        (
            tuple[date, Decimal, UUID, timedelta],
            (date.max, Decimal("1.50"), UUID(int=7), timedelta(1)),
        ),
        (Booking, Booking(INDIA)),
        (Path, Path("a/b.txt")),
        (Download, Download(url="https://example.com/a", target="a")),
        (list[Patch], [Patch(at=SECOND_HALF_PAST_ONE)]),
    ],
)
def test_arguments_and_results_keep_value_type_and_zone(client, annotation, value):
    received = []
    task = echo_task(client, annotation, received)
    handle, _ = task.send(value), task.send(value=value)
    task.queue.worker().run(burst=True)
    assert repr([*received, handle.result()]) == repr([value] * 3)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Booking, GroupBooking(INDIA, 3)),
        (Patch, Patch(internal=7)),
        (Line, Line()),
        (pydantic.BaseModel, Patch(at=INDIA, internal=7)),
        (list[pydantic.BaseModel] | None, [Patch(name="a")]),
    ],
)
def test_subclasses_and_excluded_or_unset_fields_arrive_unchanged(client, annotation, value):
    received = []
    task = echo_task(client, annotation, received)
    handle = task.send(value)
    task.queue.worker().run(burst=True)
    assert received == [value] == [handle.result()]
    assert getattr(received[0], "model_fields_set", None) == getattr(
        value, "model_fields_set", None
    )


@pytest.mark.parametrize(
    ("annotation", "sent", "expected"),
    [
        (list[Patch], [Patch(internal=7), {"name": "a"}], [Patch(internal=7), Patch(name="a")]),
        (list[Patch], (Patch(internal=7), {"name": "a"}), [Patch(internal=7), Patch(name="a")]),
        (Basket, {"line": Line()}, Basket(Line())),
    ],
)
def test_plain_data_is_converted_beside_an_object_that_stays_whole(
    client, annotation, sent, expected
):
    received = []
    task = echo_task(client, annotation, received)
    task.send(sent)
    task.queue.worker().run(burst=True)
    assert repr(received) == repr([expected])
    assert received == [expected]


def test_standard_type_arrives_inside_an_annotated_value(client):
    for annotation, sent, expected in [
        (Any, {"ids": (1, UUID(int=1))}, {"ids": (1, UUID(int=1))}),
        (str | datetime, Decimal("1.5"), Decimal("1.5")),
        (Note, Note(Decimal(1)), Note(Decimal(1))),
        (Note, {"details": Decimal(1)}, Note(Decimal(1))),
        (tuple[Any, ...], [Decimal(1)], (Decimal(1),)),
    ]:
        task = echo_task(client, annotation, received := [])
        task.send(sent)
        task.queue.worker().run(burst=True)
        assert repr(received) == repr([expected])


def test_refusal_names_the_part_that_needs_an_annotation(client):
    with pytest.raises(Refused, match="a Note in argument 'value'"):
        echo_task(client, Line, []).send(Line(extras={"note": Note(1)}))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Booking | Refund, Refund(INDIA)),
        (Envelope, Envelope(Refund(INDIA))),
        (list[Download | Patch], [Patch(name="a")]),
        (str | UUID, UUID(int=1)),
        (str | UUID, str(UUID(int=1))),
        (date | datetime, date.min),
    ],
)
def test_member_of_a_union_keeps_its_type(client, annotation, value):
    received = []
    task = echo_task(client, annotation, received)
    handle = task.send(value)
    task.queue.worker().run(burst=True)
    assert received == [value] == [handle.result()]


OFFSETS = st.integers(-720, 840).map(lambda minutes: timezone(timedelta(minutes=minutes)))
MOMENTS = st.datetimes(datetime(1900, 1, 1), datetime(2200, 1, 1), timezones=OFFSETS)


@settings(max_examples=50, derandomize=True, deadline=None, database=None)
@given(
    st.recursive(
        MOMENTS.map(lambda moment: moment.replace(fold=0)) | st.binary() | st.none(),
        lambda inner: st.lists(inner) | st.dictionaries(st.sampled_from("abc"), inner),
        max_leaves=8,
    )
)
def test_offsets_survive_any_nesting_and_the_instants_need_no_zones(value):
    body = record.pack("task", (value,), {}, 100_000)
    assert repr(record.unpack(b"1 \n" + body).args) == repr([value])
    assert repr(record.unpack_value(record.pack_value(value, "it"))) == repr(value)
    assert msgspec.msgpack.decode(body)[:2] == ["task", [value]]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (int, "7"),
        (int, None),
        (str, 7),
        (Path, 7),
        (list[int], ["x"]),
        (Literal["a"], "b"),
        (Booking, {}),
        (Patch, 3),
    ],
)
def test_wrong_type_is_rejected_by_every_way_of_sending(client, annotation, value):
    task = echo_task(client, annotation, [])
    for send in (task.send, task.message, task.after(60).send, task.queue.task("echo").send):
        with pytest.raises(Refused, match="'value'"):
            send(value)
    with pytest.raises(Refused, match="'value'"):
        task.queue.every(60, kwargs={"value": value}, name="scheduled")(task)
    assert (task.queue.count().ready, task.queue.count().due) == (0, 0)


def test_unresolvable_annotation_does_not_disable_the_others(client):
    queue = client.jobs("q")

    @queue.job()
    def types(id: UUID, amount: Number, **dates: date):
        return [type(value).__name__ for value in (id, amount, *dates.values())]

    handle = types.send(UUID(int=1), 2, start=date.min)
    queue.worker().run(burst=True)
    assert handle.result() == ["UUID", "int", "date"]


class BrokenModel:
    def model_dump(self, **options):
        raise LookupError("detached from its session")


@pytest.mark.parametrize("value", [object(), BrokenModel(), 2**70, "x" * 70_000], ids=type)
def test_job_with_an_unstorable_result_is_done(client, value):
    queue = client.jobs("q")
    handle = queue.job()(lambda: value).send()
    queue.worker().run(burst=True)
    with pytest.raises(JobFailed) as caught:
        handle.result()
    assert (caught.value.state, handle.status().state, queue.dead.list()) == ("done", "done", [])


def test_timedeltas_and_non_string_ids(client):
    minute = timedelta(minutes=1)
    durations = ("lease", "time_limit", "expires", "unique", "debounce", "result_ttl")
    assert TaskOptions(**dict.fromkeys(durations, minute)) == TaskOptions(
        **dict.fromkeys(durations, 60)
    )
    assert (
        Backoff(minute, cap=minute).delay(3, 1)
        == Retry(after=minute).after
        == Snooze(minute).after
        == 60
    )
    queue = client.jobs("q", dead_ttl=minute)
    task = queue.job(key=lambda user: user)(lambda user: user)
    assert task.named(UUID(int=1), remember=minute).after(minute).send(7).created
    assert task.send(7).verdict == "kept"
    assert queue.handle(UUID(int=1)).move(seconds=timedelta())
    queue.worker(grace=minute).run(burst=True)
    assert queue.handle(UUID(int=1)).result(wait=minute) == 7


class Login(pydantic.BaseModel):
    token: pydantic.SecretStr | None = pydantic.Field(None, exclude=True)


class Seasonal(tzinfo):
    """A zone with daylight saving time that is no ``ZoneInfo``, like those of pytz."""

    def utcoffset(self, at):
        return at and timedelta(hours=2 if 3 < at.month < 11 else 1)

    def dst(self, at):
        return None


@dataclass
class Note:
    details: Any


class Price(pydantic.BaseModel):
    cents: int

    @pydantic.field_validator("cents")
    @classmethod
    def from_euros(cls, euros):
        return euros * 100


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Any, Booking(INDIA)),
        (str, UUID(int=1)),
        (tuple[Booking, ...], ({"at": INDIA, "seat": 7},)),
        (list[bytes], ["aGk="]),
        (Login, Login(token="hunter2")),
        (datetime, datetime(2027, 1, 1, tzinfo=Seasonal())),
    ],
)
def test_argument_that_would_change_is_refused(client, annotation, value):
    task = echo_task(client, annotation, [])
    with pytest.raises(Refused, match="task 'echo'"):
        task.send(value)
    assert task.queue.count().ready == 0


@pytest.mark.parametrize(
    ("annotation", "sent", "expected"),
    [
        (Any, {"a": (1, (2,))}, {"a": [1, [2]]}),
        (float, 1, 1.0),
        (UUID, str(UUID(int=1)), UUID(int=1)),
        (Price, {"cents": 5}, Price(cents=5)),
        (Price, Price(cents=5), Price(cents=5)),
        (datetime, pydantic.TypeAdapter(datetime).validate_python(INDIA.isoformat()), INDIA),
    ],
)
def test_tuples_and_requested_conversions_are_sent(client, annotation, sent, expected):
    task = echo_task(client, annotation, received := [])
    handle = task.send(sent)
    task.queue.worker().run(burst=True)
    assert repr([*received, handle.result()]) == repr([expected] * 2)


def test_result_without_an_annotation_is_exact_or_raises(client):
    queue, value = client.jobs("q"), {"total": Decimal("1.50"), "at": [INDIA, datetime.now(UTC)]}
    exact = queue.job(name="exact")(lambda: value).send()
    undeclared = queue.job(name="undeclared")(lambda: Note(1)).send()
    queue.worker().run(burst=True)
    assert repr(exact.result()) == repr(value)
    with pytest.raises(JobFailed, match="return annotation of 'undeclared'"):
        undeclared.result()
    assert queue.handle(exact.id).result() == value | {"total": "1.50"}
    assert queue.handle(undeclared.id).result() == {"details": 1}


@pytest.mark.parametrize("size", [1, 500])
@pytest.mark.parametrize("part", [{"a": [1.0, b"b", None]}, {Decimal(1): 2}, {"a": {1}}], ids=repr)
def test_one_part_of_a_plain_result_keeps_its_type(client, size, part):
    queue = client.jobs("q")
    value = [*({"n": n} for n in range(size)), part]
    handle = queue.job(name="report")(lambda: value).send()
    queue.worker().run(burst=True)
    assert repr(handle.result()) == repr(value)


class Uninspectable(pydantic.BaseModel):
    @classmethod
    def model_rebuild(cls, **_):
        raise RuntimeError("the schema is broken")


def test_annotation_that_raises_stops_no_other_task(client):
    queue = echo_task(client, Uninspectable, []).queue
    handle = queue.job(name="welcome")(lambda: "sent").send()
    queue.worker().run(burst=True)
    assert handle.result() == "sent"


def test_sender_without_the_function_gets_the_result_as_plain_data(client, server_url):
    queue = client.jobs("q")

    @queue.job()
    def price() -> object:
        return Decimal("1.50")

    with Client.from_url(server_url, namespace=client.namespace) as sender:
        remote, own = sender.jobs("q").task("price").send(), price.send()
        queue.worker().run(burst=True)
        assert (remote.result(), own.result()) == ("1.50", Decimal("1.50"))
