"""Tasks whose database or cache server stops."""

import math
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from django.conf import settings
from django.db import OperationalError, connections

from fencepost import OutcomeUnknown, Unavailable
from fencepost.integrations.django.tasks import runner
from fencepost.integrations.django.tasks.framework import task_backends
from fencepost.integrations.django.tasks.records import Attempt
from fencepost.integrations.django.tasks.runner import is_outage, outage_delay
from fencepost.jobs import Backoff
from integrations.django_project.forum import tasks
from integrations.django_project.like_site import liked_post
from support.require import require
from support.servers.postgres import PostgresProcess, has_postgres
from support.servers.valkey import ServerProcess
from support.until import until_sync


@pytest.fixture(scope="module")
def own_postgres():
    require("postgres", has_postgres())
    with PostgresProcess(fsync="off") as postgres:
        yield postgres


@pytest.fixture
def database_url(own_postgres):
    return own_postgres.create_database()


@pytest.fixture
def one_retry(configure):
    options = {"retries": 1, "backoff": Backoff(0.01)}
    configure(TASKS={"default": {**settings.TASKS["default"], "OPTIONS": options}})


def worker():
    return task_backends["default"].queue().worker(concurrency=1)


def refreshed(result):
    result.refresh()
    return result


def outcome(result):
    until_sync(lambda: refreshed(result).is_finished, timeout=60)
    return result.status


def wait_for_second_attempt(result):
    until_sync(lambda: refreshed(result).is_finished or result.attempts > 1, timeout=60)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "SUCCESSFUL"),
        ({"retries": 0, "outage_wait": 3600}, "SUCCESSFUL"),
        ({"retries": 0}, "FAILED"),
    ],
)
def test_tasks_wait_for_the_database(own_postgres, database, configure, options, expected):
    configure(TASKS={"default": {**settings.TASKS["default"], "OPTIONS": options}})
    results = [
        tasks.query.enqueue(),
        tasks.query.enqueue(atomic=True),
        tasks.count_members.enqueue(),
        tasks.count_likes.enqueue(liked_post().pk),
    ]
    unrelated = tasks.fail_until.enqueue(99)
    own_postgres.kill()
    with worker():
        try:
            assert (outcome(unrelated), unrelated.attempts) == ("FAILED", 1)
            for result in results:
                wait_for_second_attempt(result)
        finally:
            own_postgres.start()
        assert [outcome(result) for result in results] == [expected] * 4


def test_failure_to_connect_is_an_outage_after_the_database_has_returned(
    own_postgres, database, monkeypatch
):
    connections["default"].close()
    own_postgres.kill()
    try:
        with pytest.raises(OperationalError) as refused:
            tasks.query.call()
    finally:
        own_postgres.start()
    assert is_outage(refused.value)

    # Negative control: a probe alone finds a healthy database.
    monkeypatch.setattr(runner.undocumented, "raised_while_connecting", lambda _: False)
    assert not is_outage(refused.value)


@pytest.fixture
def pings(database, monkeypatch):
    """Keep connections open, let no time make a ping due, and list the pings."""
    found = []
    wrapper = type(connections["default"])
    is_usable = wrapper.is_usable
    monkeypatch.setitem(connections.settings["default"], "CONN_MAX_AGE", None)
    monkeypatch.setattr(runner, "_PING_INTERVAL", math.inf)
    monkeypatch.setattr(wrapper, "is_usable", lambda self: found.append(self) or is_usable(self))
    return found


@pytest.mark.parametrize(
    ("sees_socket", "interval", "expected"),
    [(True, math.inf, "SUCCESSFUL"), (False, 0, "SUCCESSFUL"), (False, math.inf, "FAILED")],
    ids=["closed socket", "silent loss", "control"],
)
def test_task_survives_a_persistent_connection_from_before_a_restart(
    own_postgres, pings, monkeypatch, sees_socket, interval, expected
):
    monkeypatch.setattr(runner, "_PING_INTERVAL", interval)
    if not sees_socket:
        monkeypatch.setattr(runner, "readable", lambda _: [])
    with worker():
        assert outcome(tasks.query.enqueue()) == "SUCCESSFUL"
        own_postgres.restart()
        result = tasks.query.enqueue()
        assert (outcome(result), result.attempts) == (expected, 1)
        assert len(result.errors) == (1 if expected == "FAILED" else 0)


def test_busy_thread_pings_only_after_a_task_has_left_a_failed_transaction(pings):
    with worker():
        assert [outcome(tasks.query.enqueue()) for _ in range(3)] == ["SUCCESSFUL"] * 3
        assert pings == []
        # Django itself tests no connection after a DataError.
        assert outcome(tasks.query.enqueue("BEGIN; SELECT 1 / 0")) == "FAILED"
        assert [outcome(tasks.query.enqueue()) for _ in range(3)] == ["SUCCESSFUL"] * 3
        assert len(pings) == 1


@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize(
    "sql",
    [
        "SET statement_timeout = 1; SELECT pg_sleep(60)",
        "SELECT pg_terminate_backend(pg_backend_pid())",
    ],
    ids=["timeout", "lost connection"],
)
def test_error_of_a_healthy_database_is_an_ordinary_failure(database, one_retry, sql, atomic):
    result = tasks.query.enqueue(sql, atomic)
    with worker():
        assert (outcome(result), result.attempts) == ("FAILED", 2)
    assert result.errors[0].exception_class_path == "django.db.utils.OperationalError"


def test_lost_reply_of_a_healthy_server_is_not_an_outage(one_retry):
    assert not is_outage(OutcomeUnknown("the task's own request timed out"))
    assert is_outage(Unavailable("the connection was refused"))


def test_task_waits_for_a_cache_server(make_cache, one_retry):
    with ServerProcess("valkey") as cache_server:
        make_cache(LOCATION=cache_server.unix_url)
        cache_server.kill()
        result = tasks.read_cache.enqueue("default")
        with worker():
            wait_for_second_attempt(result)
            cache_server.restart()
            assert outcome(result) == "SUCCESSFUL"


def test_wait_is_counted_from_the_start_of_the_current_outage():
    earlier = [
        Attempt(1, "", 0, postponed=True),
        Attempt(2, "", 10, ("KeyError", "")),
        Attempt(3, "", 1000, postponed=True),
        Attempt(4, "", 1001, postponed=True),
    ]
    delays = [outage_delay(earlier, now, 600) for now in (1002, 1040, 1599, 1600)]
    assert delays == [1, 10, 30, None]


@pytest.mark.parametrize("probes", [True, False], ids=["safe", "control"])
def test_postponed_task_starts_again_only_when_its_database_answers(
    own_postgres, database, monkeypatch, probes
):
    starts = []
    call = runner._call
    monkeypatch.setattr(runner, "_call", lambda *args: starts.append(1) or call(*args))
    monkeypatch.setattr(runner, "outage_delay", lambda *_: 0.01)
    if not probes:
        monkeypatch.setattr(runner, "_continued_outage", lambda *_: None)
    result = tasks.query.enqueue()
    own_postgres.kill()
    with worker():
        try:
            until_sync(lambda: refreshed(result).attempts > 7, timeout=60)
            assert (len(starts) == 1) == probes
        finally:
            own_postgres.start()
        assert outcome(result) == "SUCCESSFUL"


def test_task_fails_without_another_start_if_the_outage_lasts(own_postgres, database, monkeypatch):
    starts = []
    call = runner._call
    monkeypatch.setattr(runner, "_call", lambda *args: starts.append(1) or call(*args))
    monkeypatch.setattr(runner, "outage_delay", lambda earlier, *_: None if earlier else 0.01)
    result = tasks.query.enqueue()
    own_postgres.kill()
    try:
        with worker():
            assert (outcome(result), starts) == ("FAILED", [1])
    finally:
        own_postgres.start()
    assert result.errors[-1].exception_class is OperationalError


def test_task_waits_only_for_the_database_that_has_raised(database, monkeypatch):
    def fail():
        with connections["default"].wrap_database_errors:
            raise connections["default"].Database.OperationalError

    monkeypatch.setattr(runner, "_aliases_with_errors", lambda: ("analytics",))
    with ThreadPoolExecutor(1) as thread:
        assert runner._failed_databases(thread.submit(fail).exception()) == ("default",)


@pytest.mark.parametrize("down", [{"analytics"}, {"analytics", "default"}])
def test_task_starts_again_when_any_of_its_failed_databases_answers(monkeypatch, down):
    monkeypatch.setattr(
        runner, "_database_error", lambda alias: alias in down and OperationalError()
    )
    monkeypatch.setattr(runner, "db", SimpleNamespace(connections=["analytics", "default"]))
    record = SimpleNamespace(attempts=[Attempt(1, "", 0, databases=("analytics", "default"))])
    assert bool(runner._continued_outage(record, Attempt(2, "", 0))) == ("default" in down)
