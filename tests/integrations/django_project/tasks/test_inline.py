"""Inline jobs share the transaction of a ``TestCase``."""

import contextlib
import unittest

import pytest
from asgiref.sync import sync_to_async
from django import test
from django.conf import settings
from django.db import DatabaseError, connection, transaction

from fencepost.integrations.django import get_async_client, outbox
from fencepost.integrations.django.tasks.framework import task_backends
from fencepost.jobs import Cancel
from fencepost.testing import AsyncDueJobs, DueJobs, inline
from fencepost.testing.django import FencepostTestMixin
from integrations.django_project.forum import tasks
from integrations.django_project.forum.models import Member
from integrations.django_project.like_site import on_every_database, on_sqlite

pytestmark = pytest.mark.usefixtures("database")


def run(method, base=test.TestCase):
    """Run a function as the only test of a Django test class."""
    case = type("Case", (FencepostTestMixin, base), {"test": method})
    result = unittest.defaultTestLoader.loadTestsFromTestCase(case).run(unittest.TestResult())
    assert result.wasSuccessful(), "".join(text for _, text in result.errors + result.failures)
    assert result.testsRun == 1
    assert not Member.objects.exists()


def queue(name="default"):
    return task_backends["default"].queue(name)


def run_due(name="default"):
    return DueJobs(queue(name), inline=True).run_due()


@on_every_database
@pytest.mark.parametrize("alias", ["default", None], ids=["outbox", "direct"])
def test_sync_and_async_tasks_share_the_tests_rows(configure, alias):
    configure(FENCEPOST={**settings.FENCEPOST, "OUTBOX": alias})

    @run
    def _(self):
        Member.objects.create()
        tasks.join.enqueue()
        assert run_due() == 1
        count = tasks.count_members.enqueue()
        assert run_due() == 1
        count.refresh()
        assert count.return_value == Member.objects.count() == 2


@on_sqlite
@pytest.mark.parametrize(
    ("alias", "options"),
    [("default", {"inline": True}), (None, {"inline": True}), (None, {"concurrency": 1})],
    ids=["outbox", "direct", "concurrency=1"],
)
def test_tasks_run_in_the_order_in_which_they_were_enqueued(configure, alias, options):
    configure(FENCEPOST={**settings.FENCEPOST, "OUTBOX": alias})

    @run
    def _(self):
        steps = []

        @queue().middleware
        def note(job):
            steps.append(job.id)
            yield
            steps.append(job.id)

        ids = [tasks.echo.enqueue(n).id for n in range(12)]
        DueJobs(queue(), **options).run_due()
        assert steps[::2] == steps[1::2] == ids


@on_sqlite
def test_outbox_rows_are_delivered_once_and_to_their_own_queue():
    @run
    def _(self):
        with transaction.atomic():
            tasks.echo.enqueue("rolled back")
            transaction.set_rollback(True)
        tasks.forward.using(queue_name="default").enqueue("a")
        tasks.forward.enqueue("b")
        assert DueJobs(queue()).run_due() == 0  # The control.
        assert [run_due(), run_due(), run_due("mail"), run_due()] == [2, 0, 1, 1]


@on_sqlite
def test_delayed_outbox_row_waits_and_a_failed_job_keeps_its_writes():
    @run
    def _(self):
        @queue().job(retries=0)
        def join_and_fail() -> None:
            with transaction.atomic(durable=True):
                Member.objects.create()
            raise KeyError

        outbox.add(join_and_fail.after(hours=1).message())
        assert run_due() == 0
        with pytest.raises(KeyError):
            DueJobs(queue(), inline=True).advance(hours=2)
        assert Member.objects.count() == 1


def fail_statements(self):
    counts = []
    queue().on_dead(lambda job: counts.append(Member.objects.count()))

    @queue().job(retries=0)
    def duplicate(pk: int) -> None:
        Member.objects.create(pk=pk)

    tasks.query.enqueue("SELECT * FROM missing")
    duplicate.send(Member.objects.create().pk)
    with pytest.raises(DatabaseError):
        run_due()
    assert counts == [1, 1], "on_dead could not query"


@on_every_database
def test_on_dead_can_query_after_a_failed_statement():
    run(fail_statements)


@on_sqlite
def test_failed_statement_breaks_on_dead_without_the_savepoint(monkeypatch):
    monkeypatch.setattr(inline, "keeping_transactions_usable", contextlib.nullcontext)
    with pytest.raises(AssertionError, match="on_dead could not query"):
        run(fail_statements)


@on_sqlite
def test_task_keeps_the_tests_query_log():
    @run
    def _(self):
        tasks.query.enqueue()
        with self.assertNumQueries(3):  # The test's query, the savepoint and the task's query.
            connection.cursor().execute("SELECT 1")
            run_due()


@on_sqlite
def test_test_without_a_database_runs_tasks():
    def method(self):
        tasks.echo.enqueue()
        assert run_due() == 1

    run(method, test.SimpleTestCase)


@on_every_database
def test_async_test_shares_its_rows_with_both_apis():
    @run
    async def _(self):
        native = get_async_client().jobs("native")

        @native.job()
        def join() -> None:
            Member.objects.create()

        @native.job()
        async def join_async() -> None:
            await Member.objects.acreate()

        await sync_to_async(outbox.add)(join.message())
        await join_async.send()
        await tasks.join.aenqueue()
        assert await AsyncDueJobs(native, inline=True).run_due() == 2
        assert await sync_to_async(run_due)() == 1
        count = await tasks.count_members.aenqueue()
        await sync_to_async(run_due)()
        await count.arefresh()
        assert count.return_value == 3


@on_every_database
@pytest.mark.parametrize("cancels", [False, True], ids=["returns", "cancels"])
def test_caught_database_error_fails_the_test_unless_it_is_in_atomic(cancels):
    @run
    def _(self):
        @queue().job(retries=0)
        def join_twice(atomic: bool) -> None:
            pk = Member.objects.create().pk
            block = transaction.atomic if atomic else contextlib.nullcontext
            with contextlib.suppress(DatabaseError), block():
                Member.objects.create(pk=pk)
            if cancels:
                raise Cancel("duplicate")

        join_twice.send(atomic=False)
        with self.assertRaisesMessage(AssertionError, "transaction.atomic()"):
            run_due()
        join_twice.send(atomic=True)
        assert run_due() == Member.objects.count() == 1
