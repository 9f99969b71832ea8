"""Jobs whose arguments have fields that a worker's release of the application does not know."""

from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime, timedelta
from typing import TypedDict
from uuid import UUID

import msgspec
import pydantic
import pytest

from fencepost import Refused
from fencepost.jobs import this_job
from fencepost.jobs.encoding.record import UnknownTask
from support.until import until_sync

KINDS = {
    "dataclass": lambda fields: make_dataclass("Refund", fields, frozen=True),
    "struct": lambda fields: msgspec.defstruct("Refund", fields, rename="upper", tag=True),
    "array": lambda fields: msgspec.defstruct("Refund", fields, array_like=True, tag=True),
    "typeddict": lambda fields: TypedDict("Refund", dict(fields)),
    "pydantic": lambda fields: pydantic.create_model(
        "Refund",
        __config__={"alias_generator": str.upper, "populate_by_name": True},
        **{name: (hint, ...) for name, hint in fields},
    ),
}


def in_model(cls, value):
    model = pydantic.create_model("Outer", inner=(list[cls], ...))
    return pydantic.RootModel[model], pydantic.RootModel[model](model(inner=[value]))


PLACES = {
    "top": lambda cls, value: (cls, value),
    "deep": lambda cls, value: (
        dict[UUID, tuple[int, list[cls | None]]],
        {UUID(int=1): (1, [None, value])},
    ),
    "set": lambda cls, value: (frozenset[cls], frozenset([value])),
    "model": in_model,
}


def release(client, names, kind="dataclass", place="top", deploy_wait=None, **options):
    """Return the task of a release whose class has these fields, and a value to send."""
    cls = KINDS[kind]([(name, int) for name in names])
    annotation, value = PLACES[place](cls, cls(**dict.fromkeys(names, 7)))

    def refund(argument: annotation):
        assert argument == value
        assert this_job().tries == options.get("retries", 0)
        return names

    return client.jobs("q", deploy_wait=deploy_wait).job(**options)(refund), value


def work(task, handle):
    handle.move()
    task.queue.worker().run(burst=True)
    return handle.status()


@pytest.mark.parametrize(
    ("kind", "place"),
    [
        *((kind, "deep") for kind in KINDS),
        ("dataclass", "top"),
        ("dataclass", "set"),
        ("pydantic", "model"),
    ],
)
def test_job_with_a_new_field_is_left_to_a_newer_worker(client, kind, place, caplog):
    old, known = release(client, ["order"], kind, place)
    strict, _ = release(client, ["order"], kind, place, deploy_wait=600)
    new, value = release(client, ["order", "cents"], kind, place)
    # A job that is sent by name has no ignored fields, which could hide a false alarm.
    control = client.jobs("q").task("refund").send(known)
    work(strict, control)
    handle = new.send(value)
    status = work(old, handle)
    assert (status.state, status.counts.tries, control.result()) == ("due", 0, ["order"])
    assert ("Refund.2" if kind == "array" else "cents").lower() in status.counts.reason.lower()
    assert caplog.text.count("left to other workers") == 1
    work(new, handle)
    assert handle.result() == ["order", "cents"]


@pytest.mark.parametrize("by_name", [False, True])
def test_job_with_a_removed_field_is_dead_after_one_wait(client, by_name):
    old, value = release(client, ["order", "cents"])
    handle = (client.jobs("q").task("refund") if by_name else old).send(value)
    patient, _ = release(client, ["order"])
    hasty, _ = release(client, ["order"], deploy_wait=0.001)
    assert work(patient, handle).state == "due"
    until_sync(lambda: work(hasty, handle).state == "dead")
    assert "Refund.cents" in handle.status().counts.reason
    lenient, _ = release(client, ["order"], ignore_fields=["cents"])
    lenient.queue.dead.replay(handle.id)
    assert work(lenient, handle).state == "done"


def test_renamed_field_keeps_its_value_under_an_alias(client):
    old = pydantic.create_model("Order", coupon=(str, ""), note=(str, ""))
    voucher = pydantic.Field("", validation_alias=pydantic.AliasChoices("voucher", "coupon"))
    new, received = pydantic.create_model("Order", voucher=(str, voucher), note=(str, "")), []
    work(receiver(client, new, received), receiver(client, old).send(old(coupon="HALF")))
    assert [order.voucher for order in received] == ["HALF"]


@pytest.mark.parametrize(
    ("function", "ignored", "expected"),
    [
        (lambda post, urgent, everyone=False: [urgent, everyone], (), [True, False]),
        (lambda post, everyone=False, urgent=False: [urgent, everyone], (), [True, False]),
        (lambda post, *, urgent: [urgent], (), [True]),
        (lambda *, urgent, post: [urgent], (), [True]),
        (lambda: "ran", ["post", "urgent"], "ran"),
        (lambda *args: args, (), [1, True]),
        (lambda post, everyone=False: [everyone], ["urgent"], [False]),
        (lambda post, everyone=False: [everyone], (), "dead"),
        (lambda post, *users: users, (), "dead"),
    ],
)
def test_positional_argument_stays_with_its_parameter(client, function, ignored, expected):
    handle = client.jobs("q").job(name="notify")(lambda post, urgent: None).send(1, True)
    state = work(client.jobs("q").job(name="notify", ignore_fields=ignored)(function), handle).state
    assert (handle.result() if state == "done" else state) == expected


def test_new_parameter_does_not_take_a_value_of_star_args(client):
    handle = client.jobs("q").job(name="notify")(lambda post, *users: None).send(1, 2, 3)
    new = client.jobs("q").job(name="notify")(lambda post, author, *users: None)
    assert work(new, handle).state == "dead"


@pytest.mark.parametrize("problem", ["field", "task"])
def test_postponed_job_keeps_its_expiry(client, problem):
    new, value = release(client, ["order", "cents"])
    old, _ = release(client, ["order"], name="refund" if problem == "field" else "other")
    due_at = datetime.now(UTC) - timedelta(hours=1)
    handle = new.at(due_at).expires(3601).send(value)
    with old.queue.worker():
        until_sync(lambda: handle.status().state in ("due", "cancelled"))
    until_sync(lambda: datetime.now(UTC) > due_at + timedelta(seconds=3601.2))
    assert work(new, handle).state == "cancelled"


@pytest.mark.parametrize("names", ["*", ["cents", "note"], ["Refund.cents", "note"]])
def test_ignored_fields_and_keywords_cause_no_wait(client, names):
    task, _ = release(client, ["order"], ignore_fields=names)
    handle = client.jobs("q").task("refund").send(note="x", argument={"order": 7, "cents": 5})
    assert work(task, handle).state == "done"


@dataclass
class Event:
    id: int


@dataclass
class Click(Event):
    button: int


def test_extra_data_from_a_sender_of_the_same_release_causes_no_wait(client):
    def track(event: Event): ...

    strict = client.jobs("q").job()(track)
    assert work(strict, strict.send(Click(1, 2))).state == "done"
    with pytest.raises(Refused, match=r"does not know Event\.extra"):
        strict.send({"id": 1, "extra": 2})
    lenient = client.jobs("q").job(ignore_fields=["extra"])(track)
    assert work(lenient, lenient.send({"id": 1, "extra": 2})).state == "done"


def test_handler_can_report_an_unknown_task_without_using_a_retry(client):
    @client.jobs("q").job()
    def dispatch():
        raise UnknownTask("no such module")

    counts = work(dispatch, dispatch.send()).counts
    assert (counts.tries, counts.reason) == (0, "no such module")


def define(kind, name, required, optional=()):
    """Return a class with integer fields. Its optional fields default to 0."""
    if kind == "pydantic":
        fields = dict.fromkeys(required, (int, ...)) | dict.fromkeys(optional, (int, 0))
        return pydantic.create_model(name, **fields)
    fields = [*((field, int) for field in required), *((field, int, 0) for field in optional)]
    if kind == "struct":
        return msgspec.defstruct(name, fields, rename="upper")
    return make_dataclass(name, fields)


def receiver(client, annotation, received=None, **options):
    def receive(argument: annotation):
        received.append(argument)

    return client.jobs("q", **options).job(retries=0)(receive)


@pytest.mark.parametrize("kind", ["dataclass", "struct", "pydantic"])
def test_member_of_a_union_keeps_its_class_when_a_field_is_added_or_removed(client, kind):
    short, long = define(kind, "Refund", ["order"]), define(kind, "Refund", ["order"], ["cents"])
    without, with_cents = (list[cls | define(kind, "Charge", ["order"])] for cls in (short, long))
    received = []

    handle = receiver(client, without).send([short(order=1)])
    assert work(receiver(client, with_cents, received), handle).state == "done"
    handle = receiver(client, with_cents).send([long(order=2, cents=5)])
    assert work(receiver(client, without, received), handle).state == "due"
    assert work(receiver(client, without, received, deploy_wait=0), handle).state == "dead"
    assert received == [[long(order=1, cents=0)]]


def test_new_member_of_a_union_is_left_to_a_newer_worker(client):
    charge, refund, dispute = (define("dataclass", name, ["order"]) for name in "ABC")
    received = []
    old, new = (
        receiver(client, charge | refund, received),
        receiver(client, charge | refund | dispute, received),
    )
    known, unknown = new.send(refund(1)), new.send(dispute(2))
    assert (work(old, unknown).state, known.status().state) == ("due", "done")
    work(new, unknown)
    assert received == [refund(1), dispute(2)]


def test_excluded_and_unset_fields_are_not_lost_when_a_model_changes(client):
    secret = (str, pydantic.Field("", exclude=True))
    old = pydantic.create_model("Login", token=secret, note=(str, ""))
    new = pydantic.create_model("Login", token=secret, note=(str, ""), pin=secret)
    received = []

    handle = receiver(client, new).send(new(pin="1234"))
    assert "Login.pin" in work(receiver(client, old, received), handle).counts.reason
    handle.cancel()
    work(receiver(client, new, received), receiver(client, old).send(old(token="abc")))
    assert [(login, login.model_fields_set) for login in received] == [
        (new(token="abc"), {"token"})
    ]


def test_field_whose_type_changed_is_converted(client):
    old, new = (
        pydantic.create_model("Order", id=(cls, ...), note=(str, "")) for cls in (str, UUID)
    )
    received = []
    work(receiver(client, new, received), receiver(client, old).send(old(id=str(UUID(int=1)))))
    assert [order.id for order in received] == [UUID(int=1)]


def test_key_that_a_models_own_serializer_adds_causes_no_wait(client):
    class Order(pydantic.BaseModel):
        note: str = ""

        @pydantic.model_serializer(mode="wrap")
        def add_kind(self, serialize):
            return serialize(self) | {"kind": "order"}

    task = receiver(client, Order, [])
    assert work(task, task.send(Order())).state == "done"
