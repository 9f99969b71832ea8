"""Write-behind under backpressure, in a Django transaction."""

import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import connection, transaction

from fencepost import OutcomeUnknown
from fencepost._transactions import django as atomic
from fencepost.cache import pacing
from fencepost.integrations.django import get_async_client, get_client
from fencepost.integrations.django.likes import get_likes
from integrations.django_project.forum.models import Photo
from integrations.django_project.like_site import SERVERS, on_every_database, on_servers, on_sqlite
from integrations.django_project.transaction_site import (
    as_a_test_case,
    elsewhere,
    failing_request,
    on_postgres,
    second_database,
    set_hooks,
    titles,
    write,
)
from support.backlog import pressed, values_in
from support.until import until_sync

pytestmark = pytest.mark.usefixtures("database")
LAST_RESORT = "no flusher makes room"


def save_many(batch):
    for value in values_in(batch):
        write(value)


def new_writer(pending=30, save_many=save_many, **options):
    return pressed(get_client().cache("drafts", shards=1), save_many, pending, **options)


@on_every_database
@pytest.mark.parametrize("pending", [30, 38])
def test_request_saves_after_its_rollback(pending, caplog):
    writer = new_writer(pending)
    with failing_request():
        write("half-done")
        writer.set("key", "value")
        assert titles() == ["half-done"]
    assert (titles(), writer.backlog().values) == (["value"], pending)
    assert LAST_RESORT not in caplog.text


@on_sqlite
def test_control_save_in_the_transaction(monkeypatch):
    monkeypatch.setattr(atomic, "of_caller", lambda _: [])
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


@pytest.mark.parametrize(
    "database_url", [pytest.param("sqlite", marks=pytest.mark.essential), *SERVERS], indirect=True
)
@pytest.mark.parametrize("accepted", [0, 2], ids=["request", "import"])
def test_rejected_value_does_not_break_the_transaction(accepted, caplog):
    writer = new_writer(36)
    with transaction.atomic():
        write("order")
        for _ in range(accepted):
            writer.set("filler0", "filler")
        writer.set("key", None)
    assert titles() == ["order"]
    assert (LAST_RESORT in caplog.text) == bool(accepted)


@on_sqlite
def test_control_last_resort_without_a_savepoint(monkeypatch):
    monkeypatch.setattr(atomic, "savepoints", lambda: lambda save: save)
    writer = new_writer(36)
    with transaction.atomic():
        write("order")
        for value in "filler", "filler", None:
            writer.set("filler0", value)
    assert titles() == []


@on_every_database
def test_import_without_a_flusher_saves_its_own_keys_only_when_there_is_no_room(caplog):
    batches = []
    writer = new_writer(save_many=lambda batch: batches.append([entry.key for entry in batch]))
    with transaction.atomic():
        for key in range(50):
            writer.set(key, "value")
        assert batches == [[str(key)] for key in range(5, 50)]
    assert caplog.text.count(LAST_RESORT) == 1


@on_servers
def test_import_waits_for_a_flusher_and_loses_nothing_in_a_rollback(monkeypatch, caplog):
    monkeypatch.setattr(pacing, "FLUSHER_WAIT", 60)
    writer = new_writer(36, batch_items=1)
    with writer.flusher(drain=60):
        until_sync(lambda: writer.stats()["saved"])
        with failing_request():
            for key in range(60):
                writer.set(key, str(key))
    assert set(titles()) == set(map(str, range(60)))
    assert LAST_RESORT not in caplog.text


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
def test_transaction_of_a_test_case_does_not_count(caplog):
    writer = new_writer()
    with as_a_test_case(), transaction.atomic():
        writer.set("key", "value")
        assert (titles(), writer.drain()) == (["value"], 0)
    assert "inside atomic()" not in caplog.text


@on_sqlite
def test_drain_in_a_transaction_warns_once_and_still_saves(caplog):
    writer = get_client().cache("drafts", shards=1).behind(save_many, gate=None)
    writer.drain()
    assert "inside atomic()" not in caplog.text
    with transaction.atomic():
        writer.set("key", "value")
        assert (writer.drain(), writer.drain(), titles()) == (0, 0, ["value"])
    assert caplog.text.count("inside atomic()") == 1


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


@on_postgres
def test_concurrent_imports_take_turns_and_save_on_their_own_threads(monkeypatch):
    running, saves = threading.Lock(), []

    def save_many(batch):
        is_alone = running.acquire(blocking=False)
        write("")
        saves.extend((entry.value == threading.get_ident(), is_alone) for entry in batch)
        if is_alone:
            running.release()

    def run_import(name):
        with transaction.atomic():
            for key in range(20):
                writer.set(f"{name}{key}", threading.get_ident())

    monkeypatch.setattr(pacing.Pacer, "_postpone", lambda *_: False)
    writer = new_writer(36, save_many)
    with ThreadPoolExecutor(3) as threads:
        list(threads.map(lambda name: elsewhere(lambda: run_import(name)), "abc"))
    assert set(saves) == {(True, True)}


@on_sqlite
def test_lost_acknowledgement_does_not_undo_the_last_resort(monkeypatch):
    monkeypatch.setattr(pacing.Pacer, "_postpone", lambda *_: False)
    writer, port = new_writer(36), get_client().port
    send = port._all

    def lose_reply(calls, *options):
        replies = send(calls, *options)
        if calls and calls[0].verb == "ack":
            raise OutcomeUnknown("the reply was lost")
        return replies

    monkeypatch.setattr(port, "_all", lose_reply)
    with transaction.atomic():
        writer.set("key", "value")
    assert (titles(), writer.backlog().values, writer.stats()["saved"]) == (["value"], 36, 0)
