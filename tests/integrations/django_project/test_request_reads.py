"""Under autocommit, a row that a request read before an edit is not cached after it."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest
from asgiref.sync import async_to_sync
from django.core.signals import request_finished, request_started
from django.http import HttpResponse
from django.test import AsyncClient, Client
from django.urls import path

from fencepost.cache import requests
from fencepost.cache.protocol.context import TAG_EPOCH
from fencepost.integrations.django import get_async_client, get_client
from fencepost.integrations.django.cache import changes, protocol
from fencepost.observe import Refresh
from fencepost.wire.cluster.slots import slot_of
from integrations.django_project.forum.models import Member
from support.servers.cluster import ClusterProcess
from support.until import until_sync

pytestmark = [
    pytest.mark.parametrize("database_url", ["sqlite"], indirect=True),
    pytest.mark.usefixtures("database"),
]
CHANGES = {
    "delete": lambda cache, native: (cache.delete("k"), native.invalidate("k")),
    "clear": lambda cache, native: (cache.clear(), native.clear()),
    "expire": lambda cache, native: (cache.touch("k", 0), native.invalidate_tags("t")),
    "set": lambda cache, native: (cache.set("k", 0, 0.001), native.set("k", 0, ttl=0.001)),
}


@pytest.fixture
def native(cache):
    return get_client().cache("c")


@contextlib.contextmanager
def request_that_has_read():
    request_started.send(None)
    try:
        Member.objects.count()
        yield
    finally:
        request_finished.send(None)


def elsewhere(function, *args):
    with ThreadPoolExecutor(1) as thread:
        thread.submit(function, *args).result()


def stored(cache, native):
    """Load through both caches, and return whether each has stored the value."""
    until_sync(lambda: not cache.has_key("k") and native.peek("k") is None)
    assert cache.get_or_set("k", lambda: 1) == native.get("k", lambda: 1, tags=["t"]) == 1
    return cache.has_key("k"), native.peek("k") is not None


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("process", ["same", "other"])
def test_only_a_change_after_the_first_query_rejects(cache, native, change, process):
    with request_that_has_read():
        elsewhere(CHANGES[change], cache, native)
        if process == "other":
            requests._notes.clear()
        assert stored(cache, native) == (False, False)
    elsewhere(CHANGES[change], cache, native)
    with request_that_has_read():
        assert stored(cache, native) == (True, True)
    assert cache.stats() == {"published": 1, "unpublished": 1, "rejected_invalidated": 0}


@pytest.mark.parametrize("change", CHANGES)
def test_own_change_never_rejects_but_a_later_one_does(cache, native, change):
    with request_that_has_read():
        CHANGES[change](cache, native)
        assert stored(cache, native) == (True, True)
        elsewhere(CHANGES[change], cache, native)
        assert stored(cache, native) == (False, False)


def test_control_outside_a_request(cache, native):
    with request_that_has_read():
        pass
    Member.objects.count()
    elsewhere(CHANGES["delete"], cache, native)
    assert stored(cache, native) == (True, True)


@pytest.mark.parametrize("change", ["delete", "clear"])
def test_only_a_loop_that_keeps_querying_caches_again(cache, native, change):
    with request_that_has_read():
        elsewhere(CHANGES[change], cache, native)
        for _ in range(3):
            assert stored(cache, native) == stored(cache, native) == (False, False)
            Member.objects.count()
        assert stored(cache, native) == (True, True)


@pytest.mark.extended
def test_failed_node_does_not_stop_the_caching_on_another(configure, make_cache):
    with ClusterProcess(2, timeout=3_600_000) as cluster:  # The other node keeps serving.
        configure(FENCEPOST={"LOCATION": cluster.url})
        cache = make_cache()
        failed = cluster.owner(slot_of(changes.of_namespace(cache._key("k", None))))

        def fails(*names):
            return any(cluster.owner(slot_of(name)) == failed for name in names)

        names = [*map(str, range(100))]
        caches = (get_client().cache(name, on_down="load") for name in names)
        native = next(each for each in caches if fails(each._context.tag_meta(TAG_EPOCH)))
        key = next(
            name for name in names if not fails(cache._key(name, None), native._context.entry(name))
        )
        cache.get(key)
        cluster.nodes[failed].kill()
        with request_that_has_read():
            assert cache.get_or_set(key, lambda: 1) == cache.get(key) == 1
            assert native.entry(key, lambda: 1).published


def test_long_request_caches_unchanged_keys(cache):
    with request_that_has_read():
        requests.current.get().first_query -= 3600
        assert stored(cache, get_client().cache("c", remember=25)) == (True, True)


@pytest.mark.parametrize("server", ["wsgi", "asgi"])
@pytest.mark.parametrize("author", ["request", "other"])
def test_async_view(configure, cache, native, server, author):
    async def view(request):
        async_native = get_async_client().cache("c")
        members = await Member.objects.acount()
        if author == "request":
            await cache.adelete("k")
            await async_native.invalidate("k")
        else:
            elsewhere(CHANGES["delete"], cache, native)
        await async_native.get("k", lambda: members)
        return HttpResponse(await cache.aget_or_set("k", lambda: members))

    async def get_async():
        return await AsyncClient().get("/")

    configure(ROOT_URLCONF=(path("", view),))
    response = Client().get("/") if server == "wsgi" else async_to_sync(get_async)()
    assert response.content == b"0"
    assert cache.has_key("k") == bool(native.peek("k")) == (author == "request")


def test_outdated_waiters_share_one_load(make_cache, monkeypatch):
    cache = make_cache(OPTIONS={"lease": 3600})
    arrivals = []
    loads = []
    waiters = []
    check_age = protocol._check_age

    async def record_arrival(*args):
        arrivals.append(proof := await check_age(*args))
        # A slow round trip can leave the order of this arrival and the next load in doubt.
        return proof and proof._replace(at=proof.at - 30)

    def wait():
        with request_that_has_read():
            return cache.get_or_set("k", lambda: loads.append(1) or "page")

    def first_load():
        waiters.extend(threads.submit(wait) for _ in range(3))
        until_sync(lambda: len(arrivals) == 3)
        cache.delete("k")

    monkeypatch.setattr(protocol, "_check_age", record_arrival)
    with ThreadPoolExecutor(3) as threads:
        cache.get_or_set("k", first_load)
    assert [each.result() for each in waiters] == ["page"] * 3
    assert (len(loads), cache.get("k")) == (1, None)


def test_rejected_values_are_counted_and_reported(cache, caplog):
    events = []
    get_client().observe(events.append)
    for _ in range(4):
        assert cache.get_or_set("k", lambda: cache.delete("k") or "own") == "own"
    assert cache.get_or_set("k", lambda: cache.set("k", "newer") and "own") == "newer"
    assert cache.stats()["rejected_invalidated"] == 5
    assert [event.verdict for event in events if isinstance(event, Refresh)] == ["rejected"] * 5
    assert caplog.text.count("keeps being invalidated") == 1
