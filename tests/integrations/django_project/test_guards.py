"""Idempotency keys and fencing checks in Django's transactions."""

import contextlib
import unittest
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from django import test
from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import OperationalError, connection, connections, transaction
from django.utils import timezone

from fencepost import FenceRefused, Refused
from fencepost.integrations.django import guards
from fencepost.integrations.django.apps import create_tables, tables_are_current
from fencepost.integrations.django.db.database import get_engine
from fencepost.jobs import outbox, this_job
from fencepost.sql import guards as sql_guards
from integrations.django_project.like_site import SERVERS, on_sqlite
from support.servers.databases import wait_for_lock

on_servers = pytest.mark.parametrize("database_url", [*SERVERS, "mysql"], indirect=True)
everywhere = pytest.mark.parametrize("database_url", ["sqlite", *SERVERS, "mysql"], indirect=True)
OLD = SimpleNamespace(fence=2**51, token="old")
NEW = SimpleNamespace(fence=2**51 + 1, token="new")


@pytest.fixture
def guarded(database_url, configure, connect_database):
    configure(FENCEPOST={**settings.FENCEPOST, "GUARDS": ["default"]})
    connect_database(database_url)
    create_tables("default")


def atomically(guard, *args):
    with transaction.atomic():
        return guard(*args)


@everywhere
def test_key_commits_and_rolls_back_with_its_block(guarded, configure):
    with contextlib.suppress(KeyError), transaction.atomic():
        assert guards.once("a")
        raise KeyError
    with transaction.atomic():
        keys = ("a", "a", "A", "a ", "%s 🙂")
        assert [guards.once(key).first for key in keys] == [True, False, True, True, True]
        guards.keep_result("a", "100% paid")
        guards.keep_result("a", "100% paid")
    assert atomically(guards.once, "a") == sql_guards.Once(False, "100% paid")
    for use_tz, zone in ((True, "Asia/Tokyo"), (False, "Asia/Tokyo"), (False, "America/Lima")):
        configure(USE_TZ=use_tz, TIME_ZONE=zone)
        assert guards.forget_done(timezone.now() - timedelta(minutes=30)) == 0
    assert guards.forget_done(timezone.now() + timedelta(minutes=30)) == 4
    assert atomically(guards.once, "a")


@everywhere
def test_gate_refuses_an_older_holder(guarded):
    with transaction.atomic():
        guards.pass_gate("books", NEW)
        transaction.set_rollback(True)
    for lease in (OLD, NEW, NEW):
        atomically(guards.pass_gate, "books", lease)
    for lease in (OLD, SimpleNamespace(fence=NEW.fence, token="twin")):
        with pytest.raises(FenceRefused) as caught:
            atomically(guards.pass_gate, "books", lease)
        assert caught.value.fence == NEW.fence


@on_servers
def test_second_caller_waits_for_the_result_of_the_first(guarded):
    with ThreadPoolExecutor(1) as thread, transaction.atomic():
        guards.once("a")
        second = thread.submit(atomically, guards.once, "a")
        thread.submit(connections.close_all)
        wait_for_lock(get_engine(), second)
        guards.keep_result("a", "paid")
    assert second.result() == sql_guards.Once(False, "paid")


@pytest.mark.parametrize(
    ("database_url", "limit"),
    [
        ("sqlite", "PRAGMA busy_timeout = 0"),
        ("postgres", "SET lock_timeout = 1"),
        ("mariadb", "SET innodb_lock_wait_timeout = 0"),
    ],
    indirect=["database_url"],
)
def test_lock_timeout_has_djangos_type_and_prevents_the_commit(guarded, limit):
    with connection.cursor() as cursor:
        cursor.execute(limit)
    with get_engine().begin() as other, transaction.atomic():
        sql_guards.once(other, "a")
        with pytest.raises(OperationalError):
            guards.once("a")
        with pytest.raises(transaction.TransactionManagementError):
            guards.once("b")


@on_sqlite
def test_job_has_the_same_key_as_with_sqlalchemy(guarded, client):
    queue = client.jobs("shop")

    @queue.job(name="charge")
    def charge():
        with transaction.atomic():
            assert guards.once(this_job())
            guards.keep_result(this_job(), "paid")
        with get_engine().begin() as other:
            results.append(outbox.once(this_job(), other).result)

    results = []
    charge.send()
    queue.worker().run(burst=True)
    assert results == ["paid"]


@on_sqlite
@pytest.mark.parametrize("base", ["TestCase", "TransactionTestCase"])
def test_no_key_or_token_outlives_a_test(guarded, base):
    class Tests(getattr(test, base)):
        serialized_rollback = True

        def test_first(self):
            with pytest.raises(transaction.TransactionManagementError):
                guards.once("a")
            with transaction.atomic(), self.assertNumQueries(3):
                assert guards.once("a")
                guards.pass_gate("books", OLD)
                guards.pass_gate("books", NEW)

        test_second = test_first

    result = unittest.defaultTestLoader.loadTestsFromTestCase(Tests).run(unittest.TestResult())
    assert (result.testsRun, result.errors, result.failures) == (2, [], [])


@on_sqlite
def test_only_a_confirmed_flush_forgets_keys(guarded, monkeypatch):
    atomically(guards.once, "a")
    call_command("migrate", run_syncdb=True, verbosity=0)
    for answer in ("no", "yes"):
        monkeypatch.setattr("builtins.input", lambda _, answer=answer: answer)
        call_command("flush", verbosity=0)
        assert atomically(guards.once, "a").first == (answer == "yes")


def test_tables_need_the_setting_and_a_migration(sqlite_url, configure, connect_database):
    connect_database(sqlite_url)
    assert tables_are_current("default")
    with pytest.raises(ImproperlyConfigured, match="GUARDS"):
        atomically(guards.once, "a")
    for invalid in ("default", True, ["typo"], [["default"]]):
        configure(FENCEPOST={**settings.FENCEPOST, "GUARDS": invalid})
        assert "GUARDS" in checks.run_checks()[0].msg
    configure(FENCEPOST={**settings.FENCEPOST, "GUARDS": ["default"]})
    assert not tables_are_current("default")
    call_command("flush", interactive=False)
    with transaction.atomic():
        with pytest.raises(Refused, match="255"):
            guards.once("")
        assert not transaction.get_rollback()
        with pytest.raises(Refused, match="migrate"):
            guards.once("a")
        assert transaction.get_rollback()


@on_sqlite
def test_mistakes_name_their_cure(guarded, cache):
    mistakes = [
        ("string", guards.once, 7),
        ("string", guards.keep_result, 7, "paid"),
        ("json.dumps", guards.keep_result, "a", {}),
        ("call once", guards.keep_result, "a", "paid"),
        ("datetime", guards.forget_done, timedelta(days=1)),
        ("lock.lease", guards.pass_gate, "books", cache.lock("books")),
        ("django.guards", sql_guards.once, connection, "a"),
        ("django.guards", sql_guards.pass_gate, connections["default"], "books", NEW),
    ]
    for advice, *call in mistakes:
        with pytest.raises(Refused, match=advice):
            atomically(*call)


@pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
def test_each_named_tenant_has_its_own_keys(guarded, monkeypatch):
    for is_first in (True, False):
        for tenant in ("acme", "globex"):
            monkeypatch.setattr(connections["default"], "schema_name", tenant, raising=False)
            with transaction.atomic():
                claim = guards.once("charge:42")
                guards.keep_result("charge:42", tenant)
            assert claim == sql_guards.Once(is_first, None if is_first else tenant)
    for tenant in ("public", "initech"):  # A key of the shared schema counts for all.
        monkeypatch.setattr(connections["default"], "schema_name", tenant)
        with transaction.atomic():
            assert not guards.once("charge:42")
    with transaction.atomic():
        assert guards.forget_done(datetime.now(UTC) + timedelta(days=1)) == 4
