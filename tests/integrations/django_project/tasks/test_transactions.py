"""Without an outbox, a task is sent when its transaction commits."""

import pytest
from django.conf import settings
from django.db import connection, transaction

from fencepost import Refused, Unavailable
from fencepost.integrations.django.tasks import records as deferred
from fencepost.integrations.django.tasks import task_options
from fencepost.integrations.django.tasks.framework import exceptions, task_backends
from fencepost.jobs import protocol
from fencepost.jobs.details import details_key
from integrations.django_project.forum import tasks
from integrations.django_project.forum.models import Member
from integrations.django_project.tasks.declarations import forget_options

pytestmark = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)


@pytest.fixture(autouse=True)
def without_outbox(database, configure):
    configure(FENCEPOST={**settings.FENCEPOST, "OUTBOX": None})
    tasks.calls.clear()
    yield
    forget_options()
    assert not deferred.waiting


def ready():
    return task_backends["default"].queue().count().ready


def test_task_waits_for_the_commit_and_is_dropped_with_its_savepoint(work, client):
    with transaction.atomic():
        kept = tasks.echo.enqueue("kept")
        with transaction.atomic():
            undone = tasks.echo.enqueue("savepoint")
            transaction.set_rollback(True)
        kept.refresh()
        assert (kept.status, ready()) == ("READY", 0)
        with pytest.raises(exceptions.TaskResultDoesNotExist):
            undone.refresh()
        with pytest.raises(Refused, match="max_body"):
            tasks.echo.enqueue("x" * 2**21)
    with transaction.atomic():
        rolled_back = tasks.echo.enqueue("rolled back")
        transaction.set_rollback(True)
    work()
    kept.refresh()
    assert (tasks.calls, kept.return_value) == (["kept"], "kept")
    records = [details_key(client.namespace, each.id) for each in (kept, undone, rolled_back)]
    assert [client.command("EXISTS", key) for key in records] == [1, 0, 0]


def test_without_autocommit_a_task_waits_only_for_a_write():
    transaction.set_autocommit(False)
    tasks.echo.enqueue("nothing to commit")
    for end, expected in (connection.rollback, 1), (connection.commit, 2):
        Member.objects.create()
        tasks.echo.enqueue("after a write")
        assert ready() == 1
        end()
        assert ready() == expected
    transaction.set_autocommit(True)


def test_task_is_not_lost_if_the_driver_commits(work):
    with connection.cursor() as cursor:
        cursor.execute("BEGIN")
    Member.objects.create()
    tasks.echo.enqueue("the last step of a script")
    connection.connection.commit()
    assert not deferred.waiting
    work()
    assert tasks.calls == ["the last step of a script"]


def test_no_failure_at_the_commit_skips_another_task(monkeypatch, work):
    add, failures = protocol.add, [Unavailable("the server is down")]

    async def fail_once(*args):
        if failures:
            raise failures.pop()
        return await add(*args)

    def view(*values, callback=lambda: None):
        with transaction.atomic():
            transaction.on_commit(callback)
            for value in values:
                tasks.echo.enqueue(value)

    monkeypatch.setattr(protocol, "add", fail_once)
    with pytest.raises(Unavailable, match="transaction has committed"):
        view("lost", "after a failed send")
    with pytest.raises(ZeroDivisionError):
        view("after a failed callback", callback=lambda: 1 / 0)
    work()
    assert sorted(tasks.calls) == ["after a failed callback", "after a failed send"]


def test_unreachable_server_raises_at_the_call(configure, tmp_path):
    configure(FENCEPOST={"LOCATION": f"unix://{tmp_path}/none.sock"})
    with transaction.atomic(), pytest.raises(Unavailable):
        tasks.echo.enqueue(1)


def test_result_of_a_duplicate_follows_the_queued_task(work):
    task_options(key=lambda value: value)(tasks.echo)
    with transaction.atomic():
        tasks.echo.enqueue(7)
        duplicate = tasks.echo.enqueue(7)
    work()
    duplicate.refresh()
    assert (tasks.calls, duplicate.return_value) == ([7], 7)
