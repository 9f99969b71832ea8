"""``write_through`` and ``write_around`` with a ``save`` that joins the caller's ``atomic()``."""

import asyncio
import contextlib

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core.cache import cache as django_cache
from django.db import connection, transaction

from fencepost import Client, RefreshRejected
from fencepost._transactions import Watch
from fencepost._transactions import django as atomic
from fencepost.cache import Loaded, NearOptions
from fencepost.integrations.django import get_async_client, get_client
from fencepost.integrations.django.likes import get_likes
from integrations.django_project.forum.models import Member, Photo
from integrations.django_project.like_site import on_every_database, on_sqlite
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
from support.servers.valkey import ServerProcess
from support.until import until_sync

pytestmark = pytest.mark.usefixtures("database")


class Notes:
    """One cache, whose writes use the sync API or go through ``async_to_sync``."""

    def __init__(self, api):
        self.cache = get_client().cache("notes")
        self._async = get_async_client().cache("notes") if api == "async" else None

    def _call(self, method, *args, save):
        if self._async is None:
            return getattr(self.cache, method)(*args, save)
        return async_to_sync(getattr(self._async, method))(*args, sync_to_async(save))

    def through(self, value, save=write, key=1):
        return self._call("write_through", key, value, save=save)

    def around(self, save):
        return self._call("write_around", 1, save=save)

    def cached(self, key=1):
        entry = self.cache.peek(key)
        return entry and entry.value

    def load_elsewhere(self, value):
        assert elsewhere(lambda: self.cache.get(1, lambda: value)) == value

    def accepts_revision(self, revision, key=1):
        with contextlib.suppress(RefreshRejected):
            return self.cache.set(key, Loaded("any", revision=revision)).published
        return False


@pytest.fixture(params=["sync", "async"])
def notes(request, database):
    return Notes(request.param)


def save_revision(value="new"):
    write(value)
    return Loaded(value, revision=2)


@pytest.mark.rotate("notes")
@on_every_database
@pytest.mark.parametrize("block", [transaction.atomic, failing_request])
def test_value_of_an_open_transaction_is_never_cached(notes, block):
    with block():
        assert notes.through("new").reason == "uncommitted"
        assert notes.cached() is None
        notes.load_elsewhere("old")
    assert notes.cached() is None


@on_sqlite
@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_transaction_without_autocommit(notes, end):
    transaction.set_autocommit(False)
    try:
        for _ in range(2):
            assert notes.through("new", save_revision).reason == "uncommitted"
            notes.cache.set(1, Loaded("any", revision=2))
            getattr(transaction, end)()
            assert notes.cached() is None
    finally:
        transaction.set_autocommit(True)


@on_every_database
def test_transaction_that_opens_a_new_threads_connection():
    def script():
        Watch(
            port
        ).stop()  # This thread has now searched for transactions, and found no connection.
        transaction.set_autocommit(False)
        watch = Watch(port)
        write("new")
        found = watch.stop()
        transaction.rollback()
        return [each.is_open for each in found]

    port = get_client().port
    elsewhere(script)  # The first run imports modules, which causes another search.
    assert elsewhere(script) == [False]


@on_sqlite
def test_invalidation_is_repeated_although_a_callback_fails(notes):
    with pytest.raises(ZeroDivisionError), transaction.atomic():  # noqa: PT012
        transaction.on_commit(lambda: 1 / 0)
        notes.cache.invalidate(1)
        notes.load_elsewhere("old")
    assert notes.cached() is None


@on_sqlite
def test_interruption_after_a_rollback_skips_no_other_work(monkeypatch):
    client, later_work = get_client(), []
    caches = [client.cache("first"), client.cache("second")]
    interruptions = [KeyboardInterrupt]

    def send(calls, *args, send=client.port.all):
        if interruptions:
            raise interruptions.pop()
        return send(calls, *args)

    def request():
        with failing_request():
            for cache in caches:
                cache.write_through(1, "undone", write)
                cache.set(1, "old")
            atomic.outside_transactions(lambda: later_work.append("done"))
            monkeypatch.setattr(client.port, "all", send)

    with pytest.raises(KeyboardInterrupt):
        request()
    until_sync(lambda: not client._health.failing)
    assert ([cache.peek(1) for cache in caches], later_work) == ([None, None], ["done"])


@on_sqlite
def test_control_that_ignores_the_transaction(notes, monkeypatch):
    monkeypatch.setattr(Watch, "stop", lambda watch: setattr(watch, "has_sent_write", True) or [])
    with failing_request():
        notes.through("undone")
    assert notes.cached() == "undone"


@on_sqlite
@pytest.mark.parametrize("method", ["around", "through", "failing"])
def test_old_value_that_is_loaded_before_the_commit_is_removed(notes, method):
    seen = []
    with transaction.atomic():
        transaction.on_commit(lambda: seen.append(notes.cached()))
        if method == "around":
            notes.around(lambda: write("new"))
        elif method == "through":
            notes.through("new")
            elsewhere(lambda: notes.cache.invalidate(1))
        else:
            with pytest.raises(ZeroDivisionError):
                notes.through("new", lambda value: write(value) or 1 / 0)
        notes.load_elsewhere("old")
        assert elsewhere(notes.cached) == "old"
    assert seen == [None]


@on_sqlite
@pytest.mark.parametrize("commits", [True, False])
@pytest.mark.parametrize("method", ["around", "through"])
def test_revision_reaches_the_server_only_after_the_commit(notes, method, commits):
    with transaction.atomic() if commits else failing_request():
        transaction.on_commit(lambda: None)
        if method == "around":
            assert notes.around(save_revision).reason == "around"
        else:
            assert notes.through("new", save_revision).reason == "uncommitted"
    assert notes.cached() is None
    assert notes.accepts_revision(1) != commits


@on_sqlite
def test_commit_counts_although_a_callback_of_the_request_fails(notes):
    with pytest.raises(ZeroDivisionError), transaction.atomic():  # noqa: PT012
        transaction.on_commit(lambda: 1 / 0)
        notes.through("new", save_revision)
    assert not notes.accepts_revision(1)


@on_sqlite
@pytest.mark.parametrize("has_written", [True, False])
def test_save_that_only_reads_may_rely_on_an_earlier_write(notes, has_written):
    with failing_request():
        if has_written:
            write("order")
        result = notes.through("new", lambda value: Loaded(value, revision=Member.objects.count()))
    assert (result.published, notes.cached()) == ((False, None) if has_written else (True, "new"))


@on_sqlite
def test_transaction_of_a_test_case_does_not_count(notes):
    with as_a_test_case(), transaction.atomic():
        assert notes.through("new", save_revision).published


@on_sqlite
@pytest.mark.parametrize("failing", [None, "default", "other"])
def test_save_in_two_databases_needs_both_commits(notes, tmp_path, failing):
    def request(alias):
        return failing_request(alias) if alias == failing else transaction.atomic(alias)

    with second_database(tmp_path) as other, request("default"), request("other"):
        notes.through("new", lambda _: (other("INSERT INTO notes VALUES (1)"), save_revision())[1])
    assert notes.accepts_revision(1) == bool(failing)


@on_sqlite
def test_concurrent_saves_of_one_transaction_are_all_followed():
    cache = get_async_client().cache("notes")

    async def write_both():
        first_ended = asyncio.Event()
        second_began = asyncio.Event()

        async def first(value):
            await second_began.wait()
            await sync_to_async(write)(value)

        async def second(value):
            second_began.set()
            await first_ended.wait()
            await sync_to_async(write)(value)

        tasks = [asyncio.ensure_future(cache.write_through(1, "a", first))]
        tasks.append(asyncio.ensure_future(cache.write_through(2, "b", second)))
        await tasks[0]
        first_ended.set()
        await tasks[1]

    with failing_request():
        async_to_sync(write_both)()
    assert [Notes("sync").cached(key) for key in (1, 2)] == [None, None]


@on_sqlite
def test_near_cache_forgets_a_value_that_was_rolled_back():
    cache = get_client().cache("notes", near=NearOptions(ttl=600))
    with failing_request():
        cache.write_through(1, "undone", write)
        until_sync(
            lambda: (
                elsewhere(lambda: cache.get(1, lambda: "early"))
                and cache.stats()["near"]["entries"]
            )
        )
    assert cache.get(1, lambda: "old") == "old"


@on_postgres
@pytest.mark.parametrize("fails", [False, True])
def test_write_in_a_hook_follows_the_transaction_of_the_flush(configure, fails):
    notes = Notes("sync")

    def on_flush(*_):
        notes.through("new")
        assert not fails

    set_hooks(configure, ON_FLUSH=on_flush)
    likes = get_likes("photos")
    likes.like(Photo.objects.create().pk, "ann")
    likes.drain(0.1 if fails else 30)
    assert (titles(), notes.cached()) == (([], None) if fails else (["new"], None))


@on_sqlite
def test_transaction_adds_one_round_trip_for_all_its_writes(monkeypatch):
    client = get_client()
    cache = client.cache("notes")
    cache.write_through(0, "first", write)
    trips = []
    for name in "run", "all":
        send = getattr(client.port, f"_{name}")
        monkeypatch.setattr(
            client.port, f"_{name}", lambda *args, send=send: trips.append(1) or send(*args)
        )
    monkeypatch.setattr(cache, "_shard_check_due", lambda: False)

    def count(block):
        trips.clear()
        with block:
            for key in range(5):
                cache.write_through(key, "new", write)
        return len(trips)

    assert (count(contextlib.nullcontext()), count(transaction.atomic())) == (10, 11)


@on_sqlite
def test_removal_is_owed_if_the_server_fails_before_the_rollback():
    with ServerProcess("valkey") as server, Client.from_url(server.url) as client:
        cache = client.cache("notes")
        with failing_request():
            cache.write_through(1, "undone", write)
            client.command("CONFIG", "SET", "min-replicas-to-write", 1)
        assert cache.get(1, lambda: "old") == "old"
        client.command("CONFIG", "SET", "min-replicas-to-write", 0)
        until_sync(lambda: not client._health.failing)
        assert cache.peek(1) is None


@on_sqlite
def test_rollback_to_a_manual_savepoint_undoes_only_the_later_writes(notes):
    create_savepoint = getattr(transaction, "savepoint_create", None) or transaction.savepoint
    with transaction.atomic():
        notes.through("kept", save_revision)
        savepoint = create_savepoint()
        notes.through("undone", save_revision, key=2)
        transaction.savepoint_rollback(savepoint)
        notes.through("later", save_revision, key=3)
    assert [notes.accepts_revision(1, key) for key in (1, 2, 3)] == [False, True, False]


@on_sqlite
def test_import_adds_one_callback_and_one_wrapper_until_its_end():
    """Django scans the callbacks in each rollback to a savepoint, and nests the wrappers."""
    notes, wrappers = Notes("sync"), [*connection.execute_wrappers]
    with transaction.atomic():
        for key in range(10):
            with transaction.atomic():
                notes.through("new", key=key)
        assert len(connection.run_on_commit) == 1
        assert len(connection.execute_wrappers) == len(wrappers) + 1
    assert connection.execute_wrappers == wrappers


@on_sqlite
@pytest.mark.parametrize("commits", [True, False])
def test_write_of_a_client_that_closes_in_the_transaction(server_url, namespace, commits, caplog):
    notes = Notes("sync")
    with (
        transaction.atomic() if commits else failing_request(),
        Client.from_url(server_url, namespace=namespace) as own,
    ):
        own.cache("notes").write_through(1, "new", write)
        notes.load_elsewhere("old")
    assert (notes.cached(), caplog.text) == (None, "")


@on_sqlite
@pytest.mark.parametrize("in_callback", [False, True])
@pytest.mark.parametrize("path", ["my-post", "news:local", None])
def test_key_filled_in_by_hand_reaches_a_function_after_the_commit(path, in_callback):
    cache, versions = get_client().cache("pages", beta=0), iter(["old", "new"])
    page = cache.cached("page:{path}")(lambda path: next(versions))
    with transaction.atomic():
        write("new")
        if in_callback:
            transaction.on_commit(lambda: cache.invalidate(f"page:{path}"))
        else:
            cache.invalidate(f"page:{path}")
        assert elsewhere(lambda: page(path) and cache.peek(page.key(path)).value) == "old"
    assert page(path) == "new"


@on_sqlite
@pytest.mark.parametrize("delete", ["delete", "adelete"])
def test_django_cache_repeats_a_delete_although_a_callback_fails(delete):
    with pytest.raises(ZeroDivisionError), transaction.atomic():  # noqa: PT012
        transaction.on_commit(lambda: 1 / 0)
        for key in "loaded", "set":
            django_cache.delete(key) if delete == "delete" else async_to_sync(django_cache.adelete)(
                key
            )
        elsewhere(lambda: django_cache.get_or_set("loaded", lambda: "old"))
        django_cache.set("set", "new")
        assert django_cache.get("loaded") == "old"
    assert django_cache.get_many(["loaded", "set"]) == {"set": "new"}


@on_sqlite
@pytest.mark.parametrize("api", ["sync", "async"])
def test_transaction_reads_its_write_although_another_request_has_cached_the_old_value(api):
    notes = Notes(api)
    get = notes.cache.get if api == "sync" else async_to_sync(notes._async.get)
    with transaction.atomic():
        notes.through("new")
        notes.load_elsewhere("old")
        assert get(1, lambda: "new") == "new"
        assert elsewhere(notes.cached) == "old"
