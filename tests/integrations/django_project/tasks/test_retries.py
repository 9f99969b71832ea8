"""A Django task is retried only on request, and a stored task keeps its retries."""

import asyncio
import os
import subprocess
import sys

import pytest
from django.conf import settings
from django.db import transaction

from fencepost._core.port import run_sync
from fencepost.integrations.django import outbox
from fencepost.integrations.django.tasks import backend, cron, task_options
from fencepost.integrations.django.tasks.framework import signals, task_backends
from fencepost.integrations.django.tasks.options import scheduled
from fencepost.jobs import Backoff, Retry, this_job
from fencepost.jobs.cron import registry
from fencepost.testing import DueJobs
from integrations.django_project.forum import tasks
from integrations.django_project.like_site import on_sqlite
from integrations.django_project.tasks.declarations import forget_options
from support.releases import PREVIOUS_RELEASE, ROOT, release_env
from support.until import until_sync

PREVIOUS_SITE = """
import django
from django.conf import settings
from django.core.management import call_command

settings.configure(INSTALLED_APPS={apps!r}, TASKS={backends!r}, FENCEPOST={config!r})
django.setup()
from integrations.django_project.forum import tasks
"""
UNMARKED_RECORD = (
    b"1 20000 5 3 - - 86400000\n\x94\xd91integrations.django_project.forum.tasks.send_mail"
    b"\x91\x87\xa4path\xd91integrations.django_project.forum.tasks.send_mail"
    b'\xa9arguments\xb1[["receipt"], {}]\xa7backend\xa7default\xa5queue\xa7default\xa8priority\x00'
    b"\xabenqueued_at\xcbA\xda\xd0L\xe2V\xddb\xa9run_after\xc0\x80\x81\xa8declared\xc3"
)
"""What 1.5.0 stored for ``send_mail.enqueue("receipt")``."""


class Mailer:
    """The body of the task ``send_mail``, which raises ``error`` after it has sent its mail."""

    def __init__(self):
        self.error = KeyError("total")
        self.sent = 0
        self.finished = []

    def send(self, *_):
        self.sent += 1
        raise self.error.with_traceback(None)  # Each attempt would add its frames.

    def on_finished(self, task_result, **_):
        self.finished.append(task_result.status)


@pytest.fixture
def mailer(monkeypatch):
    mailer = Mailer()
    monkeypatch.setattr(tasks, "behave", mailer.send)
    signals.task_finished.connect(mailer.on_finished)
    yield mailer
    signals.task_finished.disconnect(mailer.on_finished)
    forget_options()
    scheduled.clear()


@pytest.fixture(params=[True, False], ids=["marked", "control"])
def marked(request, monkeypatch):
    if not request.param:
        monkeypatch.setattr(backend, "with_metadata", lambda record, **_: record)
    return request.param


@pytest.fixture
def run_previous(configure):
    def run(code):
        site = PREVIOUS_SITE.format(
            apps=settings.INSTALLED_APPS, backends=settings.TASKS, config=settings.FENCEPOST
        )
        env = release_env(PREVIOUS_RELEASE)
        env["PYTHONPATH"] += f"{os.pathsep}{ROOT / 'tests'}"
        command = [sys.executable, "-c", site + code]
        return subprocess.check_output(command, env=env, text=True, timeout=120).strip()

    return run


def queue():
    return task_backends["default"].queue()


def enqueue():
    return tasks.send_mail.enqueue("receipt")


def enqueue_async():
    asyncio.run(tasks.send_mail.aenqueue("receipt"))


def enqueue_on_commit():
    with transaction.atomic():
        transaction.on_commit(enqueue)


def enqueue_through_outbox():
    with transaction.atomic():
        enqueue()
    assert outbox.relay().once() == 1


def run_schedule():
    cron("0 3 29 2 *", name="leap", args=["receipt"])(tasks.send_mail)
    queue().worker().run(burst=True)  # This declares the schedule.
    binding = queue().binding
    run_sync(registry.run_now(binding.client.port, binding.context, "leap"))


def assert_dead_after(mailer, attempts):
    DueJobs(queue()).advance(days=3)
    [dead] = queue().dead.list()
    result = task_backends["default"].get_result(dead.id)
    assert (mailer.sent, dead.tries, result.attempts) == (attempts, attempts, attempts)
    assert mailer.finished == [result.status] == ["FAILED"]
    return dead


@on_sqlite
@pytest.mark.parametrize(
    ("send", "stored_retries"),
    [
        (enqueue, 60),
        (enqueue_async, 60),
        (enqueue_on_commit, 60),
        (enqueue_through_outbox, 60),
        (run_schedule, 10),
    ],
)
def test_task_that_raises_runs_once(database, mailer, marked, send, stored_retries):
    send()
    assert_dead_after(mailer, 1 if marked else 1 + stored_retries)


@on_sqlite
def test_inline_task_runs_once(database, mailer):
    enqueue()
    with pytest.raises(KeyError):
        DueJobs(queue(), inline=True).run_due()
    assert_dead_after(mailer, 1)


@pytest.mark.parametrize(("send", "default"), [(enqueue, 60), (run_schedule, 10)])
@pytest.mark.parametrize(
    ("of_backend", "of_task", "error", "retries"),
    [
        ({"retries": 2}, {}, KeyError(), 2),
        ({}, {"retries": 2}, KeyError(), 2),
        ({"retries": 2}, {"retries": 0}, KeyError(), 0),
        ({}, {}, Retry(), None),
        ({}, {}, ExceptionGroup("tasks", [Retry()]), None),
        ({}, {"retries": 0}, Retry(), 0),
        ({}, {"retry_on": KeyError}, KeyError(), None),
        ({}, {"retry_on": OSError}, KeyError(), 0),
        ({"backoff": Backoff(5)}, {"no_retry_on": OSError}, KeyError(), 0),
    ],
    ids=repr,
)
def test_what_asks_for_a_retry(
    configure, mailer, send, default, of_backend, of_task, error, retries
):
    configure(TASKS={"default": {**settings.TASKS["default"], "OPTIONS": of_backend}})
    task_options(**of_task)(tasks.send_mail)
    mailer.error = error
    send()
    assert_dead_after(mailer, 1 + (default if retries is None else retries))


def test_bug_after_a_requested_retry_is_not_retried(mailer):
    mailer.error = Retry(after=3600)
    enqueue()
    DueJobs(queue()).run_due()
    mailer.error = KeyError("total")
    assert_dead_after(mailer, 2)


@pytest.mark.parametrize(("sender", "worker", "attempts"), [(0, None, 1), (None, 2, 3)])
def test_options_of_the_worker_decide(configure, mailer, sender, worker, attempts):
    def deploy(retries):
        options = {} if retries is None else {"retries": retries}
        configure(TASKS={"default": {**settings.TASKS["default"], "OPTIONS": options}})

    deploy(sender)
    enqueue()
    deploy(worker)
    assert_dead_after(mailer, attempts)


@pytest.mark.parametrize("options", [{}, {"retry_on": TimeoutError}], ids=["unasked", "asked"])
def test_task_that_stops_at_its_time_limit(mailer, marked, monkeypatch, options):
    monkeypatch.setattr(tasks, "behave", lambda *_: until_sync(lambda: not this_job().check()))
    task_options(time_limit=0.02, backoff=Backoff(3600), **options)(tasks.send_mail)
    job = queue().handle(enqueue().id)
    with queue().worker():
        until_sync(lambda: job.status().counts.tries)
    assert job.status().counts.reason.startswith("TimeoutError")
    expected = ("dead", ["FAILED"]) if marked and not options else ("due", [])
    assert (job.status().state, mailer.finished) == expected


def test_stored_task_without_the_mark_keeps_its_retries(mailer):
    id = enqueue().id
    binding = queue().binding
    binding.client.command("HSET", binding.context.keys.bodies, id, UNMARKED_RECORD)
    assert assert_dead_after(mailer, 61).id == id


def test_task_that_the_previous_release_sent_runs_once(mailer, run_previous):
    id = run_previous("print(tasks.send_mail.enqueue('receipt').id)")
    assert assert_dead_after(mailer, 1).id == id


def test_worker_of_the_previous_release_runs_a_task_and_retries_none(configure, run_previous):
    done, failing = tasks.echo.enqueue(7), tasks.fail_until.enqueue(99)
    run_previous("call_command('fencepost_worker', '--burst', verbosity=0)")
    done.refresh()
    assert done.return_value == 7
    assert [(dead.id, dead.tries) for dead in queue().dead.list()] == [(failing.id, 1)]
