"""Chains that meet two releases of an application, in a rolling deploy or after a repair."""

import contextlib
from dataclasses import make_dataclass
from decimal import Decimal
from enum import Enum
from types import SimpleNamespace
from typing import Any, TypedDict

import pydantic
import pytest

from fencepost import Client
from fencepost.jobs import PREVIOUS, JobFailed
from fencepost.testing import DueJobs
from support.until import until_sync

OldQuote = make_dataclass("Quote", [("cents", int)])
NewQuote = make_dataclass("Quote", [("cents", int), ("currency", str, "USD")])
OldModel = pydantic.create_model("Quote", cents=int)
NewModel = pydantic.create_model("Quote", cents=int, currency=(str, "USD"))
OldUnit = Enum("Unit", {"USD": "USD"})
NewUnit = Enum("Unit", {"USD": "USD", "JPY": "JPY"})
YEN = {"cents": 500, "currency": "JPY"}


class Cents(TypedDict):
    cents: int


@pytest.fixture
def ran():
    return []


@pytest.fixture
def release(server_url, namespace, ran):
    """Create the queues of one release, in which ``quote`` passes a value on to ``charge``."""

    def create(value=None, returns=Any, takes=Any, ignore_fields=(), **options):
        client = stack.enter_context(Client.from_url(server_url, namespace=namespace))
        home, work = client.jobs("home", **options), client.jobs("work", **options)

        @work.job()
        def echo(text):
            ran.append(text)
            return text

        @work.job()
        def quote(text="quote") -> returns:
            ran.append(text)
            return value

        @work.job(ignore_fields=ignore_fields)
        def charge(previous: takes):
            ran.append(previous)

        def send(*stages):
            return home.chain.send(*stages, charge.message(PREVIOUS), on_failure=echo.message("!"))

        def finish():
            while DueJobs(home).run_due() + DueJobs(work).run_due():
                pass

        return SimpleNamespace(**locals())

    with contextlib.ExitStack() as stack:
        yield create


def run_quote(new):
    chain = new.send(new.quote.message())
    DueJobs(new.home).run_due()
    DueJobs(new.work).run_due()
    return chain


@pytest.mark.parametrize(
    ("old_types", "new_types", "value", "expected"),
    [
        ((OldQuote, OldQuote), (NewQuote, NewQuote), NewQuote(**YEN), NewQuote(**YEN)),
        ((OldModel, Any), (NewModel, NewModel), NewModel(**YEN), NewModel(**YEN)),
        ((list[OldQuote],) * 2, (list[NewQuote],) * 2, [NewQuote(**YEN)], [NewQuote(**YEN)]),
        ((dict, OldQuote), (dict, NewQuote), YEN, NewQuote(**YEN)),
        ((dict, dict), (NewQuote, NewQuote), NewQuote(**YEN), NewQuote(**YEN)),
        ((OldUnit, OldUnit), (NewUnit, NewUnit), NewUnit.JPY, NewUnit.JPY),
        ((int, int), (str, str), "five", "five"),
    ],
    ids=["field", "model", "nested", "key", "class", "member", "type"],
)
def test_old_worker_leaves_a_value_that_it_would_alter_to_a_new_one(
    release, ran, old_types, new_types, value, expected
):
    old, new = release(None, *old_types), release(value, *new_types)
    chain = run_quote(new)
    with old.home.worker():
        until_sync(lambda: chain.status().counts.reason)
    assert chain.status().state != "dead"
    DueJobs(new.home).advance(10)
    new.finish()
    assert ran == ["quote", expected]


@pytest.mark.parametrize(
    ("old_type", "value"), [(float, 5), (Decimal, "1.50"), (str, Decimal(1)), (Cents, YEN)]
)
def test_old_worker_does_not_apply_its_own_return_annotation(release, ran, old_type, value):
    old, new = (
        release(None, old_type, Cents if old_type is Cents else Any),
        release(value, returns=type(value)),
    )
    run_quote(new)
    DueJobs(old.home).run_due()
    new.finish()
    assert repr(ran) == repr(["quote", value])


def test_removed_field_fails_the_chain_after_the_wait_until_it_is_ignored(release, ran):
    chain = run_quote(release(NewQuote(**YEN), NewQuote, NewQuote))
    without = release(None, OldQuote, OldQuote, deploy_wait=20)
    DueJobs(without.home).advance(5)
    assert chain.status().state == "due"  # Even a burst worker waits because of a field.
    DueJobs(without.home).advance(30)
    with pytest.raises(JobFailed, match=r"Quote.currency; .* ignore_fields= of task 'charge'"):
        chain.result()
    DueJobs(without.work).run_due()  # Otherwise on_failure would run beside the replayed stage.
    repaired = release(None, OldQuote, OldQuote, ignore_fields=["currency"])
    repaired.home.dead.replay(chain.id)
    repaired.finish()
    assert ran == ["quote", "!", OldQuote(500)]


@pytest.mark.parametrize(
    ("value", "advice", "repair"),
    [
        (OldQuote(5), "return annotation lacks its class", {"returns": OldQuote}),
        ("x" * 70_000, "more than max_result", {"max_result": 2**17}),
    ],
    ids=["annotation", "max_result"],
)
def test_replay_runs_only_the_step_whose_result_was_lost_again(
    client, release, ran, value, advice, repair
):
    takes = tuple[str, type(value)]
    broken = release(value, takes=takes)
    parts = [broken.echo.message("kept"), broken.quote.message(PREVIOUS)]
    chain = broken.send(broken.echo.message("load"), parts)
    broken.finish()
    with pytest.raises(JobFailed, match=f"{advice}.* A replay runs that step again"):
        chain.result()
    keys = client.command("KEYS", broken.work.binding.context.keys.result("*"))
    assert min(client.command("TTL", key) for key in keys) > 86_400  # That step takes PREVIOUS.
    ran.clear()
    repaired = release(value, takes=takes, **repair)
    repaired.home.dead.replay(chain.id)
    repaired.finish()
    assert ran == ["load", ("kept", value)]


@pytest.mark.parametrize("count", [2, 9], ids=["argument", "stage"])
def test_replay_uses_a_raised_max_body_and_repeats_no_step(release, ran, count):
    value = "x" * 10**6
    broken = release(value, max_result=2**20)
    chain = broken.send([broken.quote.message()] * count)
    broken.finish()
    assert "max_body" in chain.status().counts.reason
    ran.clear()
    repaired = release(max_body=2**24)
    repaired.home.dead.replay(chain.id)
    repaired.finish()
    assert (chain.status().state, [len(each) for each in ran]) == ("done", [count])
