"""A lock whose block has written inside ``atomic()`` is held until the transaction ends."""

import contextlib
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django import test
from django.conf import settings
from django.core.cache import cache
from django.core.management import call_command
from django.db import connection, transaction
from redis.exceptions import LockError
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from fencepost import Refused
from fencepost.integrations.django import get_async_client, get_client
from fencepost.lock import transactions
from integrations.django_project.forum.models import Post
from support.examples import example, twice
from support.until import until_sync

LOCKS = {"native": lambda: get_client().lock("django::1:x"), "cache": lambda: cache.lock("x")}
each_lock = pytest.mark.parametrize("lock", LOCKS.values(), ids=LOCKS)
pytestmark = pytest.mark.usefixtures("table")


@pytest.fixture
def table(request, connect_database):
    connect_database(request.getfixturevalue(getattr(request, "param", "sqlite_url")))
    execute("CREATE TABLE payment (id int)")
    execute("INSERT INTO payment VALUES (1)")


def execute(sql="UPDATE payment SET id = 1"):
    with connection.cursor() as cursor:
        cursor.execute(sql)


def is_held():
    return cache.lock("x").locked()


@each_lock
@pytest.mark.parametrize("commits", [True, False])
def test_lock_is_held_until_the_outermost_block_ends(lock, commits):
    with transaction.atomic():
        with lock():
            execute("SELECT 1")
        assert not is_held()
        for again in LOCKS.values():
            with lock(), transaction.atomic():
                execute()
            with again():
                pass
        assert is_held()
        transaction.on_commit(lambda: is_held() and pytest.fail("a callback found it held"))
        transaction.set_rollback(not commits)
    assert not is_held()


@each_lock
def test_lock_without_a_transaction_is_released_at_once(lock):
    with lock():
        execute()
    with lock(), transaction.atomic():
        execute()
    assert not is_held()


@each_lock
def test_transaction_of_a_test_case_keeps_no_lock(lock):
    class Case(test.TestCase):
        def runTest(self):
            with transaction.atomic(), lock():
                execute()
            assert not is_held()

    result = unittest.TestResult()
    unittest.TestSuite([Case()]).run(result)
    assert result.wasSuccessful(), result.errors + result.failures


def test_async_lock_below_a_sync_view_is_kept():
    async def pay():
        async with get_async_client().lock("django::1:x", wait=0):
            await sync_to_async(execute)()

    with transaction.atomic():
        async_to_sync(pay)()
        async_to_sync(pay)()
        assert is_held()
    until_sync(lambda: not is_held())


@pytest.mark.parametrize("table", ["postgres_url"], indirect=True)
def test_endless_wait_that_blocks_the_holders_row_ends(monkeypatch):
    monkeypatch.setattr(transactions, "_MARK_AFTER", 0.01)
    monkeypatch.setattr(transactions, "_PATIENCE", 0.0)
    both = threading.Barrier(2)

    def holder():
        with contextlib.closing(connection), transaction.atomic():
            with cache.lock("x"):
                execute("INSERT INTO payment VALUES (2)")
            both.wait(60)
            execute()

    with ThreadPoolExecutor(1) as thread:
        done = thread.submit(holder)
        with transaction.atomic():
            execute()
            both.wait(60)
            with pytest.raises(LockError, match="may be waiting for this caller"):
                cache.lock("x").acquire()
        done.result()
    assert not is_held()


def test_get_or_set_may_read_under_a_lock_that_was_taken_again(sqlite_url):
    engine = create_engine(sqlite_url)

    def read():
        with Session(engine) as own:
            return own.scalar(text("SELECT id FROM payment"))

    with Session(engine) as session:
        with get_client().lock("x"):
            session.execute(text("UPDATE payment SET id = 2"))
        with get_client().lock("x", wait=0):
            assert cache.get_or_set("payment", read) == 1
            with pytest.raises(Refused):
                read()
    engine.dispose()


@pytest.mark.parametrize("table", ["postgres_url", "mariadb_url"], indirect=True)
def test_example_of_the_guards_admits_two_requests_in_turn(configure):
    configure(FENCEPOST=settings.FENCEPOST | {"GUARDS": ["default"]})
    call_command("migrate", run_syncdb=True, verbosity=0)
    Post.objects.create(pk=42)
    code = example("django-guards.md", "pass_gate(").replace("state=", "title=")
    before = []

    def record(execute, sql, *details):
        if sql.startswith("UPDATE") and "title" in sql:
            before.append(Post.objects.get().title)
        return execute(sql, *details)

    def request():
        with contextlib.closing(connection), connection.execute_wrapper(record):
            exec(code, {"Invoice": Post, "transaction": transaction})

    twice(request)
    assert before == ["", "sent"]
