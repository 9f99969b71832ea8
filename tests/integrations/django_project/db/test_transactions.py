"""Rows that are uncommitted or outdated stay out of the cache."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from asgiref.sync import async_to_sync
from django.core.cache.backends.base import BaseCache
from django.db import connection, connections, transaction

from fencepost._transactions import django as atomic
from fencepost._transactions.base import UNKNOWN
from fencepost.integrations.django import get_async_client, get_client
from fencepost.integrations.django.cache import get_or_set
from fencepost.integrations.django.db.transactions import open_transaction
from integrations.django_project.forum.models import Member
from support.until import until_sync

sqlite_only = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
count = Member.objects.count


def in_another_request(function):
    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(function)
        thread.submit(connections.close_all)
    return result.result()


@pytest.fixture
def readers(cache):
    """Functions that read the number of members through each kind of cache."""
    native, async_native = get_client().cache("c"), get_async_client().cache("c")

    async def read_natively():
        return await async_native.get("async", Member.objects.acount)

    return [
        lambda: cache.get_or_set("sync", count),
        lambda: len(cache.get_or_set("lazy", Member.objects.all)),
        lambda: async_to_sync(cache.aget_or_set)("async", Member.objects.acount),
        lambda: len(cache.get_or_set("rows", Member.objects.all())),
        lambda: len(async_to_sync(cache.aget_or_set)("async-rows", [Member.objects.all()])[0]),
        lambda: native.get("sync", count),
        async_to_sync(read_natively),
    ]


@sqlite_only
def test_rolled_back_rows_are_not_cached_but_read_only_requests_are(database, cache, readers):
    with transaction.atomic():
        Member.objects.create()
        assert [read() for read in readers] == [1] * len(readers)
        BaseCache.get_or_set(cache, "control", count)
        cache.get_or_set("no-query", lambda: 7)
        transaction.set_rollback(True)
    assert cache.get_many(["control", "no-query"]) == {"control": 1, "no-query": 7}
    with transaction.atomic():
        assert [read() for read in readers] == [0] * len(readers)
    Member.objects.create()
    assert [read() for read in readers] == [0] * len(readers)


@pytest.mark.parametrize("by_pattern", [False, True])
def test_old_snapshot_is_not_cached(database, cache, readers, by_pattern):
    def write():
        Member.objects.create()
        keys = ["sync", "lazy", "async", "rows", "async-rows"]
        cache.clear() if by_pattern else cache.delete_many(keys)
        get_client().cache("c").invalidate("sync", "async")

    with connection.cursor() as cursor:
        cursor.execute(
            {
                "sqlite": "PRAGMA journal_mode=WAL",
                "postgresql": "SET default_transaction_isolation = 'repeatable read'",
                "mysql": "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ",
            }[connection.vendor]
        )
    with transaction.atomic():
        count()
        in_another_request(write)
        assert [read() for read in readers] == [0] * len(readers)
        BaseCache.get_or_set(cache, "control", count)
    assert ([read() for read in readers], cache.get("control")) == ([1] * len(readers), 0)


@sqlite_only
def test_delete_before_the_commit_revokes_only_loaded_values(database, cache):
    with transaction.atomic():
        Member.objects.create()
        cache.delete_many(["count", "mutex"])
        in_another_request(lambda: (cache.get_or_set("count", count), cache.add("mutex", 0)))
        assert cache.get("count") == 0
    assert cache.get_many(["count", "mutex"]) == {"mutex": 0}


@sqlite_only
@pytest.mark.parametrize("how", ["clear", "aclear", "delete_pattern", "control"])
def test_pattern_before_the_commit_revokes_only_loaded_values(database, cache, how):
    delete = {
        "clear": cache.clear,
        "aclear": async_to_sync(cache.aclear),
        "delete_pattern": lambda: cache.delete_pattern("c*"),
        "control": lambda: in_another_request(cache.clear),
    }[how]
    with transaction.atomic():
        Member.objects.create()
        delete()
        cache.set("code", 7)
        in_another_request(lambda: (cache.get_or_set("count", count), cache.add("cart", 1)))
        assert cache.get("count") == 0
    assert cache.get_many(["code", "cart"]) == {"code": 7, "cart": 1}
    assert cache.get("count") == (0 if how == "control" else None)


@sqlite_only
@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK", "commit", "rollback"])
def test_cache_works_after_a_textual_transaction(database, cache, end):
    with connection.cursor() as cursor:
        cursor.execute("BEGIN")
        Member.objects.create()
        cache.get_or_set("inside", count)
        cursor.execute(end) if end.isupper() else getattr(connection.connection, end)()
    cache.delete("after")
    cache.get_or_set("after", count)
    assert cache.get_many(["inside", "after"]) == {"after": int(end.upper() == "COMMIT")}


@sqlite_only
@pytest.mark.parametrize(("end", "cached"), [("COMMIT", 1), ("ROLLBACK", None)])
def test_loader_with_a_textual_transaction(database, cache, end, cached):
    def load():
        with connection.cursor() as cursor:
            cursor.execute("BEGIN")
            Member.objects.create()
            value = count()
            cursor.execute(end)
        return value

    cache.get_or_set("count", load)
    assert cache.get("count") == cached


@sqlite_only
def test_committed_writes_and_test_cases_fill_the_cache(database, cache):
    cache.get_or_set("created", lambda: Member.objects.get_or_create(pk=1)[1])
    block = transaction.atomic()
    block._from_testcase = True
    with block:
        Member.objects.create()
        cache.get_or_set("count", count)
    assert cache.get_many(["created", "count"]) == {"created": True, "count": 2}


@sqlite_only
def test_async_methods_store_lazy_querysets(database, cache):
    member = Member.objects.create()
    async_to_sync(cache.aset)("a", Member.objects.all())
    async_to_sync(cache.aadd)("b", Member.objects.all())
    async_to_sync(cache.aset_many)({"c": Member.objects.all()})
    async_to_sync(cache.aget_or_set)("d", Member.objects.all)
    assert [list(cache.get(key)) for key in "abcd"] == [[member]] * 4


@pytest.mark.parametrize("database_url", ["postgres", "mariadb"], indirect=True)
@pytest.mark.parametrize("queries", [False, True])
def test_value_read_before_an_invalidation_is_not_stored(database, cache, queries):
    native = get_client().cache("c")

    def render():
        if queries:
            count()
        return earlier

    with transaction.atomic():
        earlier = count()
        in_another_request(lambda: (cache.delete("count"), native.invalidate("count")))
        for key in ("count", "unchanged"):
            assert cache.get_or_set(key, render) == native.get(key, render) == 0
    assert cache.get("count") is native.peek("count") is None
    assert cache.get("unchanged") == native.peek("unchanged").value == 0


@pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
@pytest.mark.parametrize("writes", [False, True])
def test_outdated_waiters_share_a_load_unless_it_wrote(database, make_cache, monkeypatch, writes):
    cache = make_cache(OPTIONS={"lease": 3600})
    arrivals = []
    loads = []
    check_age = get_or_set._check_age

    async def record_arrival(*args):
        arrivals.append(proof := await check_age(*args))
        # A slow round trip can leave the order of this arrival and the next load in doubt.
        return proof and proof._replace(at=proof.at - 30)

    def report():
        loads.append(Member.objects.create() if writes else count())
        return "report"

    def first_load():
        requests.extend(threads.submit(in_another_request, request) for _ in range(4))
        until_sync(lambda: len(arrivals) == 4)
        cache.delete("k")

    @transaction.atomic
    def request():
        count()
        return cache.get_or_set("k", report)

    monkeypatch.setattr(get_or_set, "_check_age", record_arrival)
    requests = []
    with ThreadPoolExecutor(4) as threads:
        cache.get_or_set("k", first_load)
    assert [each.result() for each in requests] == ["report"] * 4
    assert len(loads) == (4 if writes else 1)
    assert cache.get("k") is None


@sqlite_only
def test_long_transaction_caches_loads_that_do_not_query_it(database, cache):
    with transaction.atomic():
        count()
        open_transaction(connection).began -= 3600
        cache.get_or_set("rate", lambda: 7)
        cache.get_or_set("count", count)
        assert cache.get_many(["rate", "count"]) == {"rate": 7}
        assert get_client().cache("c").entry("rate", lambda: 7).published


@sqlite_only
def test_counter_can_be_reset_in_a_transaction(database, cache):
    with transaction.atomic():
        count()
        cache.delete("tries")
        cache.get_or_set("tries", 0)
        assert cache.incr("tries") == 1


@sqlite_only
def test_writing_request_does_not_wait_for_a_load_that_is_never_stored(
    database, make_cache, caplog
):
    cache = make_cache(OPTIONS={"lease": 3600})
    get_or_set._warned.clear()
    with transaction.atomic():
        Member.objects.create()
        cache.get_or_set("k", count)
        # The inner call meets the marker of the outer one, as a concurrent request would.
        assert cache.get_or_set("k", lambda: cache.get_or_set("k", count)) == 1
    assert caplog.text.count("did not store") == 1


@sqlite_only
def test_warning_names_the_table_and_its_advice_fills_the_cache(database, readers, caplog):
    get_or_set._warned.clear()
    with transaction.atomic():
        Member.objects.create()
        assert {read() for read in readers} == {1}
    messages = [message for message in caplog.messages if "did not store" in message]
    assert len(messages) == 3  # Django's cache, and the native cache of each API.
    for message in messages:
        assert f"(the table {Member._meta.db_table})" in message
        assert message.endswith("make the change after them")
    with transaction.atomic():
        assert {read() for read in readers} == {1}
        Member.objects.create()
    assert ({read() for read in readers}, count()) == ({1}, 2)


@sqlite_only
def test_warning_about_a_transaction_from_before_the_import(database, cache, caplog):
    get_or_set._warned.clear()
    with transaction.atomic():
        atomic.get_or_begin(connection).began = UNKNOWN
        cache.get_or_set("k", count)
    assert "to INSTALLED_APPS" in caplog.text


@sqlite_only
def test_page_is_not_built_again_from_a_part_of_the_same_commit(database, cache):
    def page():
        return cache.get_or_set("page", lambda: cache.get_or_set("part", count))

    with transaction.atomic():
        Member.objects.create()
        cache.delete("page")
        transaction.on_commit(page)  # It runs between the hooks of two separate deletions.
        cache.delete("part")
        assert in_another_request(page) == 0
    assert page() == 1
