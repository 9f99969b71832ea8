"""Write-behind under backpressure, in a Django transaction."""

import contextlib
import contextvars
import sqlite3

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import OperationalError, connection, transaction

from fencepost import Overloaded, Refused
from fencepost._core.port import run_sync
from fencepost._transactions import django as atomic
from fencepost.cache import pacing
from fencepost.cache.protocol import flush
from fencepost.integrations.django import get_async_client, get_client
from fencepost.integrations.django.likes import get_likes
from integrations.django_project.forum.models import Photo
from integrations.django_project.like_site import on_every_database, on_servers, on_sqlite
from integrations.django_project.transaction_site import (
    as_a_test_case,
    failing_request,
    on_postgres,
    second_database,
    set_hooks,
    titles,
    write,
)
from support.backlog import FILLER, pressed, values_in
from support.until import until_sync

pytestmark = pytest.mark.usefixtures("database")


def save_many(batch):
    for value in values_in(batch):
        write(value)


def new_writer(pending=30, save_many=save_many, **options):
    return pressed(get_client().cache("drafts", shards=1), save_many, pending, **options)


@on_every_database
@pytest.mark.parametrize("pending", [30, 38])
def test_request_saves_after_its_rollback(pending):
    writer = new_writer(pending)
    with failing_request():
        write("half-done")
        writer.set("key", "value")
        assert titles() == ["half-done"]
    assert (titles(), writer.backlog().values) == (["value"], pending)


@on_sqlite
def test_control_save_in_the_transaction(monkeypatch):
    monkeypatch.setattr(atomic, "of_context", lambda _: [])
    writer = new_writer()
    with failing_request():
        writer.set("key", "value")
    assert (writer.drain(), titles()) == (0, [])


@on_sqlite
@pytest.mark.essential
def test_later_save_has_the_context_of_its_write_and_may_be_durable():
    tenant = contextvars.ContextVar("tenant")
    writer = new_writer(save_many=transaction.atomic(durable=True)(lambda _: write(tenant.get())))
    with transaction.atomic():
        token = tenant.set("acme")
        writer.set("key", "value")
        tenant.reset(token)
    assert titles() == ["acme"]


@on_every_database
def test_import_without_a_flusher_is_rejected_and_loses_nothing():
    writer, accepted = new_writer(), []
    with failing_request():
        with pytest.raises(Overloaded):  # noqa: PT012
            for key in range(10_000):
                writer.set(key, str(key))
                accepted.append(str(key))
        assert titles() == []
    assert (writer.drain(), sorted(titles())) == (0, sorted(accepted))


@on_servers
def test_import_waits_for_a_flusher_and_loses_nothing_in_a_rollback(monkeypatch):
    monkeypatch.setattr(pacing, "FLUSHER_WAIT", 60)
    writer = new_writer(36, batch_items=1)
    with writer.flusher(drain=60):
        until_sync(lambda: writer.stats()["saved"])
        with failing_request():
            for key in range(60):
                writer.set(key, str(key))
    assert set(titles()) == set(map(str, range(60)))


@on_sqlite
@pytest.mark.parametrize("aliases", [("default", "other"), ("other", "default")])
def test_request_saves_after_the_transactions_of_all_databases(tmp_path, aliases):
    with second_database(tmp_path) as other:
        writer = new_writer(save_many=lambda _: (write("a"), other("INSERT INTO notes VALUES (1)")))
        with failing_request(aliases[0]), failing_request(aliases[1]):
            writer.set("key", "value")
        assert (titles(), other("SELECT * FROM notes")) == (["a"], ["1"])


@on_sqlite
def test_value_stays_pending_in_a_manual_transaction():
    writer = new_writer()
    transaction.set_autocommit(False)
    writer.set("key", "value")
    transaction.rollback()
    transaction.set_autocommit(True)
    assert (writer.drain(), titles()) == (0, ["value"])


@on_sqlite
def test_value_of_the_async_api_stays_pending_in_the_transaction_of_its_sync_caller():
    cache = get_async_client().cache("drafts", shards=1)
    writer = pressed(cache, sync_to_async(save_many), call=async_to_sync)
    with failing_request():
        async_to_sync(writer.set)("key", "in a transaction")
    async_to_sync(writer.set)("other", "outside")
    assert titles() == ["outside"]
    assert (async_to_sync(writer.drain)(), titles()) == (0, ["outside", "in a transaction"])


@on_postgres
def test_hook_saves_after_the_transaction_of_its_flush(configure):
    states = []
    writer = new_writer(save_many=lambda _: states.append(connection.in_atomic_block))
    set_hooks(configure, ON_FLUSH=lambda *_: writer.set("key", "value"))
    get_likes("photos").like(Photo.objects.create().pk, "ann", durability="committed")
    assert states == [False]


@on_sqlite
def test_transaction_of_a_test_case_does_not_count():
    writer = new_writer()
    with as_a_test_case(), transaction.atomic():
        writer.set("key", "value")
        assert (titles(), writer.drain()) == (["value"], 0)


@on_sqlite
def test_drain_is_refused_in_a_transaction_and_a_flusher_leaves_its_values(caplog):
    writer = get_client().cache("drafts", shards=1).behind(save_many, gate=None, flush_delay=20)
    with failing_request():
        with writer.flusher():
            writer.set("key", "value")
        with pytest.raises(Refused, match="inside a transaction"):
            writer.drain()
    assert "1 items are still in the journal" in caplog.text
    assert (writer.drain(), titles()) == (0, ["value"])


@on_sqlite
def test_request_near_the_limit_waits_for_a_flusher_but_saves_only_afterwards(monkeypatch):
    """Otherwise concurrent requests would fill the backlog together."""
    waits = []

    async def wait_in_vain(_):
        waits.append(titles())
        return False

    monkeypatch.setattr(pacing.Pacer, "_wait_for_flusher", wait_in_vain)
    writer = new_writer(36)
    with failing_request():
        writer.set("key", "value")
    assert (waits, titles()) == ([[]], ["value"])


@on_sqlite
@pytest.mark.parametrize("recognized", [True, False], ids=["recognized", "control"])
def test_lock_of_an_import_makes_no_dead_letter(tmp_path, monkeypatch, recognized):
    """Between the parts of an import, other values are saved, which seems to blame this one."""
    monkeypatch.setattr(flush, "OUTAGE_GRACE", 0.0)
    if not recognized:
        monkeypatch.setattr(flush, "_is_locked", lambda _: False)
    importer, saver = (sqlite3.connect(tmp_path / "locked.db", timeout=0) for _ in range(2))

    def save_many(batch):
        if values_in(batch):
            with connection.wrap_database_errors:
                saver.execute("BEGIN IMMEDIATE")

    writer = get_client().cache("drafts", shards=1).behind(save_many, gate=None, tries=1)
    with contextlib.closing(importer), contextlib.closing(saver):
        importer.execute("BEGIN IMMEDIATE")
        writer.set("key", "value")
        for key in "key", "other", "key":
            writer.set("other", FILLER)
            with contextlib.suppress(OperationalError):
                run_sync(writer._journal.flush(0, [key]))
    assert len(writer.dead_letters()) == (0 if recognized else 1)
