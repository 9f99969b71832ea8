"""Jobs, tasks and mails of a transaction that outlasts a job's first hold."""

import contextlib

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.core.mail import EmailMessage
from django.db import connection, transaction

from fencepost.integrations.django import get_async_client, get_client
from fencepost.integrations.django.mail import QueuedBackend
from fencepost.integrations.django.tasks.framework import task_backends
from integrations.django_project.forum import tasks
from integrations.django_project.transaction_site import write
from support.worlds.held_jobs import due_times, sender_clock

LOCMEM = "django.core.mail.backends.locmem.EmailBackend"
pytestmark = [
    pytest.mark.usefixtures("database"),
    pytest.mark.filterwarnings("ignore::PendingDeprecationWarning"),
]


@pytest.fixture
def advance(monkeypatch, configure):
    configure(FENCEPOST={**settings.FENCEPOST, "OUTBOX": None, "EMAIL_BACKEND": LOCMEM})
    return sender_clock(monkeypatch)


@contextlib.contextmanager
def begun_by_text():
    with connection.cursor() as cursor:
        cursor.execute("BEGIN")
        yield
        cursor.execute("COMMIT")


@contextlib.contextmanager
def without_autocommit():
    transaction.set_autocommit(False)
    yield
    transaction.commit()
    transaction.set_autocommit(True)


@pytest.mark.parametrize("block", [transaction.atomic, without_autocommit, begun_by_text])
def test_writes_hold_a_native_job(advance, block):
    queue = get_client().jobs("search")
    with block():
        write("first")
        job = queue.task("index").send()
        first = due_times(queue)[job.id]
        for _ in range(3):
            advance(60)
            write("later")
        assert due_times(queue)[job.id] > first + 179
    assert job.status().state == "ready"


@pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
def test_writes_hold_the_job_of_a_coroutine(advance):
    queue = get_client().jobs("search")

    async def import_rows():
        await sync_to_async(write)("first")
        job = await get_async_client().jobs("search").task("index").send()
        first = due_times(queue)[job.id]
        advance(60)
        await sync_to_async(write)("later")
        assert due_times(queue)[job.id] > first + 59

    with transaction.atomic():
        async_to_sync(import_rows)()
    assert queue.count().ready == 1


@pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
@pytest.mark.parametrize(("block", "held"), [(transaction.atomic, 0), (begun_by_text, 2)])
def test_task_and_mail_wait_for_a_long_transaction(advance, block, held):
    queue = task_backends["default"].queue()
    with block():
        write("first")
        tasks.echo.enqueue()
        QueuedBackend().send_messages([EmailMessage("Welcome", to=["ann@example.test"])])
        first = due_times(queue)
        for _ in range(3):
            advance(60)
            write("later")
        assert [due > first[id] + 179 for id, due in due_times(queue).items()] == [True] * held
        assert queue.count().ready == 0
    assert queue.count().ready == 2
