"""The log shows a failing job at once, and repeats cannot hide another failure."""

from typing import Literal

import pydantic
import pytest

from fencepost.jobs import Backoff, Retry, Snooze, this_job
from fencepost.jobs.worker.reporting import REPEATS_PER_MINUTE

AT_ONCE = Backoff(0)


def logged(caplog):
    return [(record.levelname, bool(record.exc_info)) for record in caplog.records]


def typo():
    return {}["emial"]


async def async_typo():
    return typo()


@pytest.mark.parametrize("handler", [typo, async_typo])
def test_first_failure_and_death_are_errors_and_retries_are_warnings(client, caplog, handler):
    queue = client.jobs("q")
    job = queue.job(retries=3, backoff=AT_ONCE)(handler).send()
    queue.worker().run(burst=True)
    assert logged(caplog) == [("ERROR", True), *[("WARNING", False)] * 2, ("ERROR", True)]
    assert all(job.id in line and "KeyError: 'emial'" in line for line in caplog.messages)


def test_retry_and_snooze_are_no_errors_but_a_bug_after_them_is(client, caplog):
    queue = client.jobs("q")
    steps = [KeyError("emial"), Snooze(0), Retry("busy")]

    @queue.job(backoff=AT_ONCE)
    def fetch():
        if steps:
            raise steps.pop()

    fetch.send()
    queue.worker().run(burst=True)
    assert logged(caplog) == [("ERROR", True)]


def test_repeats_are_limited_per_task_and_error(client, caplog):
    queue = client.jobs("q")

    def fail(rare=False):
        if rare:
            raise KeyError("another line")
        raise KeyError(this_job().id)

    noisy = queue.job(name="noisy", backoff=Backoff(3600))(fail)
    quiet = queue.job(name="quiet", backoff=Backoff(3600))(fail)
    queue.add_many([noisy.message() for _ in range(100)])
    others = [noisy.send(rare=True), quiet.send()]
    queue.worker().run(burst=True)
    assert len(caplog.records) == REPEATS_PER_MINUTE + 2
    assert all(job.id in caplog.text for job in others)


def test_second_bug_of_the_same_type_is_an_error(client, caplog):
    queue = client.jobs("q")

    @queue.job(backoff=AT_ONCE)
    def charge(card):
        if this_job().tries < 2:
            typo()
        if this_job().tries < 4:
            raise KeyError(this_job().tries)

    charge.send("private")
    queue.worker().run(burst=True)
    assert logged(caplog) == [("ERROR", True), ("WARNING", False)] * 2
    assert "private" not in caplog.text


@pytest.mark.parametrize(("error", "errors"), [(ConnectionError, 2), (TimeoutError, 1)])
def test_failures_that_alternate_between_two_places_are_repeats(client, caplog, error, errors):
    queue = client.jobs("q")

    @queue.job(backoff=AT_ONCE, retries=6)
    def fetch():
        if this_job().tries % 2:
            raise error("download")
        if this_job().tries < 6:
            raise error("login")

    fetch.send()
    queue.worker().run(burst=True)
    assert logged(caplog) == [("ERROR", True)] * errors + [("WARNING", False)] * (6 - errors)


class Card(pydantic.BaseModel):
    number: int


def test_rejected_argument_values_stay_out_of_the_log(client, caplog):
    queue = client.jobs("q")
    queue.task("charge").send({"number": "private"})
    queue.task("charge").send({"number": 1}, "private")

    @queue.job()
    def charge(card: Card, kind: Literal["visa"] = "visa"): ...

    queue.worker().run(burst=True)
    assert caplog.text.count("invalid argument") == 2
    assert "private" not in caplog.text
