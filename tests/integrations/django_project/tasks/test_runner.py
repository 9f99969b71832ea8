"""Stored results, signal receivers and log handlers never change what happens to a task."""

import asyncio
import functools
import logging
import threading

import pytest
from django.conf import settings
from django.db import connections

from fencepost.integrations.django.tasks.framework import LOGGER, exceptions, signals, task_backends
from fencepost.jobs import Backoff, this_job
from fencepost.jobs.details import details_key
from fencepost.jobs.logs import log_thread
from fencepost.jobs.worker.execution import HandlerThreads
from fencepost.jobs.worker.time_limits import Interrupted
from integrations.django_project.forum import tasks
from integrations.django_project.forum.models import Member
from support.until import until_sync


@pytest.fixture
def open_queue(configure):
    def open_queue(**options):
        options = {"retries": 2, "backoff": Backoff(0), **options}
        configure(TASKS={"default": {**settings.TASKS["default"], "OPTIONS": options}})
        return task_backends["default"].queue()

    tasks.calls.clear()
    return open_queue


@pytest.fixture
def proceed():
    event = threading.Event()
    yield event
    event.set()
    until_sync(lambda: not log_thread.log_thread._backlog)


@pytest.fixture
def connect():
    connected = []

    def connect(signal, receiver):
        signal.connect(receiver)
        connected.append((signal, receiver))

    yield connect
    for signal, receiver in connected:
        signal.disconnect(receiver)


def add_handler(monkeypatch, name, emit):
    handler = logging.Handler(logging.ERROR)
    handler.emit = emit
    monkeypatch.setattr(logging.getLogger(name), "handlers", [handler])


def test_task_without_a_stored_result_keeps_its_outcome(open_queue, connect):
    queue, finished = open_queue(result_ttl=0), []
    connect(signals.task_finished, lambda task_result, **_: finished.append(task_result.status))
    result = tasks.echo.enqueue(1)
    tasks.unserializable.enqueue()
    queue.worker(concurrency=1).run(burst=True)
    assert (tasks.calls, finished) == ([1], ["SUCCESSFUL", "FAILED"])
    assert [job.tries for job in queue.dead.list()] == [1]
    with pytest.raises(exceptions.TaskResultDoesNotExist):
        result.refresh()


@pytest.mark.parametrize("damage", [("SET", "text"), ("HSET", "1", "not JSON")])
def test_task_runs_once_although_its_record_is_damaged(open_queue, damage):
    queue = open_queue()
    client, id = queue.binding.client, tasks.echo.enqueue(1).id
    client.command(damage[0], details_key(client.namespace, id), *damage[1:])
    queue.worker().run(burst=True)
    assert (tasks.calls, queue.handle(id).status().state) == ([1], "done")


@pytest.mark.parametrize("error", [OSError, SystemExit])
@pytest.mark.parametrize("signal", ["task_started", "task_finished"])
def test_receiver_that_raises(open_queue, connect, signal, error):
    def fail(error, **_):
        raise error

    queue = open_queue()
    connect(getattr(signals, signal), functools.partial(fail, error))
    id = tasks.echo.enqueue(1).id
    queue.worker().run(burst=True)
    assert (tasks.calls, queue.handle(id).status().state) == ([1], "done")


def test_enqueue_raises_the_error_of_a_receiver(open_queue, connect):
    open_queue()
    connect(signals.task_enqueued, lambda **_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        tasks.echo.enqueue(1)


@pytest.fixture
def overrun(monkeypatch, proceed):
    """Return a function that ends a time limit of an hour at once, and then hangs."""
    real, timeouts = asyncio.timeout, []

    def record(seconds):
        timeout = real(seconds)
        if seconds == 3600:
            timeouts.append((timeout, asyncio.get_running_loop()))
        return timeout

    def overrun(**_):
        timeout, loop = timeouts[0]
        loop.call_soon_threadsafe(timeout.reschedule, 0)
        proceed.wait(120)

    monkeypatch.setattr(asyncio, "timeout", record)
    # The worker acts as a child process whose interruption does not stop the handler.
    monkeypatch.setattr(HandlerThreads, "can_interrupt", True)
    return overrun


def test_time_limit_during_task_finished_keeps_the_outcome(open_queue, connect, overrun):
    queue = open_queue(time_limit=3600)
    connect(signals.task_finished, overrun)
    id = tasks.echo.enqueue(1).id
    queue.worker().run(burst=True)
    assert (tasks.calls, queue.handle(id).status().state) == ([1], "done")


@pytest.mark.parametrize(
    ("error", "expected"),
    [(Interrupted, ["FAILED"]), pytest.param(ValueError, [], id="control-lost-claim")],
)
def test_task_that_a_child_process_interrupts_sends_task_finished(
    open_queue, connect, monkeypatch, error, expected
):
    class Calls(list):
        def append(self, _):
            this_job().lose("its attempt timed out or was interrupted")  # A child does this first.
            raise error

    queue, finished = open_queue(retries=0, time_limit=3600), []
    monkeypatch.setattr(tasks, "calls", Calls())
    connect(signals.task_finished, lambda task_result, **_: finished.append(task_result.status))
    tasks.echo.enqueue(1)
    queue.worker().run(burst=True)
    assert finished == expected


def test_time_limit_during_the_commit_of_a_middleware_fails_the_attempt(open_queue, overrun):
    queue, committed = open_queue(time_limit=3600), []

    @queue.middleware
    def transaction(job):
        yield
        if job.tries == 0:
            overrun()
            raise ConnectionError("the commit failed")
        committed.append(job.tries)

    id = tasks.echo.enqueue(1).id
    with queue.worker():
        until_sync(lambda: queue.handle(id).status().state == "done")
    assert committed == [1]


def test_handler_of_the_framework_that_hangs(open_queue, monkeypatch, proceed):
    monkeypatch.setattr(log_thread, "STALL_TIME", 0.01)
    records = []
    add_handler(monkeypatch, LOGGER, lambda record: (records.append(record), proceed.wait(120)))
    queue = open_queue()
    tasks.unserializable.enqueue()
    tasks.echo.enqueue(1)
    with queue.worker(concurrency=1):
        until_sync(lambda: records and tasks.calls and queue.count().dead)


def test_handler_can_use_the_orm(database, open_queue, monkeypatch):
    monkeypatch.setattr(log_thread, "STALL_TIME", 60)
    add_handler(monkeypatch, "fencepost.jobs", lambda record: Member.objects.create())
    queue, before = open_queue(), Member.objects.count()
    tasks.unserializable.enqueue()
    queue.worker().run(burst=True)
    assert Member.objects.count() == before + 1


def test_log_thread_keeps_a_persistent_connection_until_it_ends(database, monkeypatch):
    monkeypatch.setattr(log_thread, "LINGER_TIME", 60)
    monkeypatch.setitem(connections.settings["default"], "CONN_MAX_AGE", 600)
    used = []

    def emit(record):
        Member.objects.count()
        used.append((connections["default"], connections["default"].connection))

    add_handler(monkeypatch, "fencepost.jobs", emit)
    until_sync(lambda: not log_thread.log_thread._thread.running)
    for _ in range(2):
        with log_thread.deferred():
            logging.getLogger("fencepost.jobs").error("failed")
        until_sync(lambda: not log_thread.log_thread._backlog)
    assert used[0] == used[1]
    log_thread.log_thread.flush()
    until_sync(lambda: used[0][0].connection is None)
