"""Chains of Django's tasks."""

import contextlib
import threading
from datetime import timedelta

import pytest
from asgiref.sync import async_to_sync
from django.conf import settings
from django.db import transaction
from django.utils import timezone

from fencepost import Refused
from fencepost.integrations.django import outbox
from fencepost.integrations.django.tasks import chain, framework, step, task_options
from fencepost.jobs import PREVIOUS, ConcurrencyLimit
from fencepost.testing import DueJobs
from integrations.django_project.forum import tasks
from integrations.django_project.forum.models import Member
from integrations.django_project.forum.tasks import calls, echo, fail_until
from integrations.django_project.tasks.declarations import forget_options

pytestmark = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
IMMEDIATE = {"BACKEND": f"{framework.ImmediateBackend.__module__}.ImmediateBackend"}


@pytest.fixture(autouse=True)
def without_outbox(database, configure):
    configure(FENCEPOST={**settings.FENCEPOST, "OUTBOX": None})
    calls.clear()
    yield
    forget_options()


def queue(name="default"):
    return framework.task_backends["default"].queue(name)


def run_due(name="default"):
    return DueJobs(queue(name), concurrency=1).run_due()


def later(task):
    return task.using(run_after=timezone.now() + timedelta(minutes=2))


@pytest.mark.parametrize("alias", ["default", None], ids=["outbox", "direct"])
def test_chain_follows_the_commit(configure, alias):
    configure(FENCEPOST={**settings.FENCEPOST, "OUTBOX": alias})
    for value in ("undone", "kept"):
        with contextlib.suppress(KeyError), transaction.atomic():
            Member.objects.create()
            result = chain.enqueue(
                step(echo, value),
                (step(echo, n) for n in (1, 2)),
                step(echo, value=PREVIOUS),
                key=1,
            )
            assert chain.get_result(result.id).status == "READY"
            assert queue().count().ready == 0
            if value == "undone":
                raise KeyError
    if alias:
        outbox.relay().once()
        assert chain.get_result(result.id).status == "READY"
    run_due()
    result.refresh()
    assert (calls, result.return_value, result.attempts) == (["kept", 1, 2, [1, 2]], [1, 2], 1)


def test_worker_command_runs_steps_of_several_queues(work):
    result = chain.enqueue(step(echo.using(queue_name="mail"), 1), step(echo, PREVIOUS))
    for name in ("default", "mail", "default"):
        work("--queue", name)
    assert chain.get_result(result.id).return_value == 1


def test_failed_chain_names_the_error_and_one_replay_resumes_it():
    dead = []
    queue().on_dead(lambda job: dead.append((job.task, chain_or_task(job.id).status)))
    chain_or_task = framework.task_backends["default"].get_result
    result = chain.enqueue(
        [step(fail_until, 2), step(echo, 1)], step(echo, "last"), on_failure=step(echo, "clean up")
    )
    run_due()
    result.refresh()
    assert (calls, result.status) == ([1, "clean up"], "FAILED")
    assert dead == [(fail_until.module_path, "FAILED"), ("fencepost.chain", "FAILED")]
    [error] = result.errors
    assert error.exception_class.__name__ == "JobFailed"
    assert "stage 1 of 2 failed" in error.traceback
    assert 'raise KeyError(f"attempt' in error.traceback
    queue().dead.replay(result.id)
    run_due()
    result.refresh()
    assert (calls[2:], result.return_value, result.attempts) == (["last"], "last", 2)


def test_group_succeeds_although_its_results_are_too_large_together():
    statuses = []

    def note(task_result, **_):
        statuses.append(task_result.status)

    framework.signals.task_finished.connect(note)
    result = chain.enqueue([step(echo, "x" * 400_000)] * 3, on_failure=step(echo, "clean up"))
    run_due()
    result.refresh()
    assert (result.status, result.return_value, statuses) == (
        "SUCCESSFUL",
        None,
        ["SUCCESSFUL"] * 4,
    )
    assert "it succeeded, but its result takes" in result.errors[0].traceback


def test_suppressed_exception_gives_the_value_none():
    @queue().middleware
    def suppress(_job):
        with contextlib.suppress(KeyError):
            yield

    results = [chain.enqueue(step(fail_until, 2)), fail_until.enqueue(2)]
    results.append(chain.enqueue(step(fail_until, 2), step(echo, PREVIOUS)))
    run_due()
    for result in results:
        result.refresh()
        assert (result.status, result.return_value) == ("SUCCESSFUL", None)
    assert calls == [None]


def test_result_stays_for_the_result_ttl_of_the_last_step():
    task_options(result_ttl=7 * 86_400)(echo)
    result = chain.enqueue(step(echo, 1))
    run_due()
    key = queue().binding.context.keys.result(result.id)
    assert queue().binding.client.command("TTL", key) > 6 * 86_400


def test_key_drops_duplicates_until_the_chain_has_ended():
    def click():
        return chain.enqueue(step(echo, 1), step(later(echo), 2), key="split:7")

    first, second = click(), click()
    run_due()
    third = click()
    assert ({second.id, third.id}, third.status) == ({first.id}, "RUNNING")
    DueJobs(queue()).advance(minutes=3)
    assert calls == [1, 2]
    assert click().id != first.id


def test_cancelled_chain_is_failed_and_sends_nothing_more():
    result = chain.enqueue(step(later(echo), 1), on_failure=step(echo, "clean up"))
    run_due()
    assert queue().handle(result.id).cancel()
    DueJobs(queue()).advance(minutes=3)
    assert (calls, chain.get_result(result.id).status) == ([], "FAILED")


def test_chain_sends_its_signals_once_and_inline_in_the_tests_thread():
    seen = []

    def note(signal, task_result, **_):
        if task_result.task.name == "run_chain":
            seen.append((signal, task_result.status, threading.current_thread()))

    signals = [getattr(framework.signals, f"task_{n}") for n in ("enqueued", "started", "finished")]
    for signal in signals:
        signal.connect(note)  # The reference is weak, so it ends with the test.
    chain.enqueue(step(echo, 1), step(echo, PREVIOUS))
    DueJobs(queue(), inline=True).run_due()
    here = threading.current_thread()
    assert seen == [(signals[0], "READY", here), (signals[2], "SUCCESSFUL", here)]


def test_async_methods_and_run_after():
    result = async_to_sync(later(chain).aenqueue)(step(echo, 1))
    run_due()
    assert async_to_sync(chain.aget_result)(result.id).status == "READY"
    DueJobs(queue()).advance(minutes=3)
    assert calls == [1]


def test_limit_takes_its_key_from_the_previous_result():
    keys = []

    def shop(value):
        keys.append(value)
        return value["shop"]

    task_options(concurrency=ConcurrencyLimit(1, key=shop))(echo)
    chain.enqueue(step(echo, {"shop": "north"}), step(echo, PREVIOUS))
    run_due()
    assert keys == calls == [{"shop": "north"}] * 2


def test_chain_waits_in_the_first_queue_unless_it_is_given_one(configure):
    configure(TASKS={"default": settings.TASKS["default"] | {"QUEUES": ["web", "bulk"]}})
    only_step = step(echo.using(queue_name="bulk"))
    chain.enqueue(only_step)
    assert [queue(name).count().ready for name in ("web", "bulk")] == [1, 0]
    chain.using(queue_name="bulk").enqueue(only_step)
    assert [queue(name).count().ready for name in ("web", "bulk")] == [1, 1]


def test_immediate_backend_runs_the_steps_in_order(configure):
    configure(TASKS={"default": IMMEDIATE})
    result = chain.enqueue([], [step(echo, 1), step(echo, PREVIOUS)], step(echo, value=PREVIOUS))
    assert result.return_value == [1, []]
    calls.clear()
    parts = [step(fail_until, 2), step(echo, 1)]
    result = chain.enqueue(parts, step(echo, "last"), on_failure=step(echo, "clean up"))
    assert (calls, result.status) == ([1, "clean up"], "FAILED")
    assert "attempt 1" in result.errors[0].traceback


def test_ten_thousand_steps_fit():
    assert chain.enqueue([step(echo, n) for n in range(10_000)]).status == "READY"


def test_bad_chains_are_refused_and_send_nothing(configure):
    configure(TASKS={**settings.TASKS, "now": IMMEDIATE})
    task_options(key=lambda: 1)(tasks.wait)
    attempts = {
        "its key could drop": [lambda: step(tasks.wait)],
        "do not fit": [lambda: step(echo, 1, 2)],
        "a chain cannot be a step": [lambda: step(chain)],
        "takes a task": [lambda: step(print)],
        "must be the result of step": [
            lambda: chain.enqueue(echo),
            lambda: chain.enqueue([[step(echo)]]),
        ],
        "PREVIOUS can only be": [
            lambda: step(echo, [PREVIOUS]),
            lambda: echo.enqueue(PREVIOUS),
            lambda: chain.enqueue([step(echo, PREVIOUS)]),
            lambda: chain.enqueue(step(echo), on_failure=step(echo, PREVIOUS)),
        ],
        "need a FencepostBackend": [
            lambda: chain.enqueue(step(echo), step(echo.using(backend="now")))
        ],
    }
    for message, bad_calls in attempts.items():
        for call in bad_calls:
            with pytest.raises(Refused, match=message):
                call()
    assert (queue().count().ready, calls) == (0, [])
