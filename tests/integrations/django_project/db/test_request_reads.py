"""Under autocommit, a row that a request read before an edit is not cached after it."""

import contextlib
import random
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from asgiref.sync import async_to_sync
from django.core.signals import request_finished, request_started
from django.db import transaction
from django.http import HttpResponse
from django.test import AsyncClient, Client
from django.urls import path

from fencepost._core.port import run_sync
from fencepost.cache.arguments import DEFAULT_READ
from fencepost.cache.protocol.context import TAG_EPOCH
from fencepost.cache.views import requests
from fencepost.integrations.django import get_async_client, get_client
from fencepost.integrations.django.cache import changes, get_or_set
from fencepost.observe import Refresh
from fencepost.wire.cluster.slots import slot_of
from integrations.django_project.forum.models import Member
from support.releases import PREVIOUS_RELEASE, release_env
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


@pytest.fixture
def lasting_fourth_load(monkeypatch):
    """Keep a value from expiring before a busy machine has read it."""
    monkeypatch.setattr(requests, "_SHORTEST_TTL", 30)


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
@pytest.mark.parametrize(
    "between", [lambda: Member.objects.count(), lambda: None], ids=["query", "nothing"]
)
@pytest.mark.usefixtures("lasting_fourth_load")
def test_loop_has_three_loads_rejected(cache, native, change, between):
    with request_that_has_read():
        elsewhere(CHANGES[change], cache, native)
        for _ in range(3):
            assert stored(cache, native) == (False, False)
            between()
        assert stored(cache, native) == (True, True)


@pytest.mark.usefixtures("lasting_fourth_load")
@pytest.mark.parametrize(("value", "timeout"), [(1, 3600), (None, None)])
@pytest.mark.parametrize("protected", [True, False])
def test_fourth_load_expires_soon(cache, monkeypatch, value, timeout, protected):
    if not protected:
        monkeypatch.setattr(requests.EarlierReads, "max_ttl_ms", lambda *_: None)
    native = get_client().cache("c", ttl=3600, stale=3600, negative_ttl=3600)

    def expires_soon(key):
        names = cache._key(key, None), native._context.entry(key)
        return [0 < get_client().command("PTTL", name) <= 30_000 for name in names]

    with request_that_has_read():
        elsewhere(CHANGES["delete"], cache, native)
        for keys in (["k"], ["k"], ["k"], ["k", "unchanged"]):
            native.get_many(keys, lambda keys: dict.fromkeys(keys, value))
            for key in keys:
                cache.get_or_set(key, lambda: value, timeout)
    assert expires_soon("k") == [protected, protected]
    assert expires_soon("unchanged") == [False, False]


@pytest.mark.parametrize(("age", "ttl_ms"), [(0, 1000), (7, 7000), (45, 30_000)])
def test_ttl_of_a_suspect_load_is_the_age_of_its_request(monkeypatch, age, ttl_ms):
    monkeypatch.setattr(requests, "clock", lambda: age)
    assert requests.EarlierReads(requests.Request(), 0, 0, {"k"}).max_ttl_ms("k") == ttl_ms


def test_request_cannot_store_a_mixed_form(native):
    @native.cached()
    def feed(user, page, size=20):
        return 1

    with request_that_has_read():
        elsewhere(feed.invalidate, 42, 1)
        feed.invalidate(43, 1)  # Its own change does not count.
        assert feed("42", "1") == feed("43", "1") == 1
    assert native.peek(feed.key("42", "1")) is None
    assert native.peek(feed.key("43", "1")) is not None


def test_waiting_uses_up_no_rejection(cache, native):
    with request_that_has_read():
        elsewhere(CHANGES["delete"], cache, native)
        for _ in range(3):
            assert run_sync(native._arrive("k", DEFAULT_READ)) == (None, None)
        assert stored(cache, native) == (False, False)


@pytest.mark.usefixtures("lasting_fourth_load")
def test_async_loop_has_three_loads_rejected(cache, native):
    loads = []

    async def export():
        async_native = get_async_client().cache("c")
        for _ in range(10):
            await cache.aget_or_set("k", lambda: loads.append("django") or 1)
            await async_native.get("k", lambda: loads.append("native") or 1)

    with request_that_has_read():
        elsewhere(CHANGES["delete"], cache, native)
        async_to_sync(export)()
    assert loads == ["django", "native"] * 4


def clear_prefixes(cache, native, *prefixes):
    for prefix in prefixes:
        cache.delete_pattern(f"{prefix}*")
        native.clear(prefix)


@pytest.mark.parametrize("process", ["same", "other"])
@pytest.mark.parametrize(
    ("prefixes", "is_stored"),
    [
        (["cart:"], True),
        (['é "\n1 '], True),
        (["cart:"] * 70, True),
        ([*map(str, range(64))], True),
        (["k"], False),
        (["k", "cart:"], False),
        (["cart:", "k"], False),
        (["", "cart:"], False),
        (["k", *map(str, range(70))], False),
        (["x" * 600], False),
    ],
)
def test_only_a_pattern_that_may_match_rejects(cache, native, prefixes, is_stored, process):
    with request_that_has_read():
        elsewhere(clear_prefixes, cache, native, *prefixes)
        if process == "other":
            requests._notes.clear()
        assert stored(cache, native) == (is_stored, is_stored)


def test_unrelated_pattern_does_not_revive_an_earlier_or_own_one(cache, native):
    elsewhere(clear_prefixes, cache, native, "")
    with request_that_has_read():
        clear_prefixes(cache, native, "k")
        elsewhere(clear_prefixes, cache, native, "cart:")
        assert stored(cache, native) == (True, True)


def test_any_pattern_rejects_in_a_transaction(cache, native):
    with request_that_has_read(), transaction.atomic():
        Member.objects.count()
        elsewhere(clear_prefixes, cache, native, "cart:")
        assert stored(cache, native) == (False, False)


@pytest.mark.parametrize("keys", [(None, None), ("user:{user}", "user:{user}:posts")])
def test_clear_of_a_function_rejects_only_its_own_loads(native, keys):
    @native.cached(key=keys[0])
    def profile(user):
        return 1

    @native.cached(key=keys[1])
    def posts(user):
        return 1

    with request_that_has_read():
        elsewhere(profile.clear)
        assert profile(7) == posts(7) == 1
    assert native.peek(profile.key(7)) is None
    assert native.peek(posts.key(7)) is not None


def test_bulk_load_stores_the_keys_outside_a_cleared_prefix(native):
    with request_that_has_read():
        elsewhere(native.clear, "a")
        native.get_many(["a1", "b1"], lambda keys: dict.fromkeys(keys, 1))
    assert native.peek("a1") is None
    assert native.peek("b1") is not None


EARLIER_CLEAR = """
import sys
from fencepost import Client
from fencepost._core.port import run_sync
from fencepost.integrations.django.cache.protocol import delete_matching

with Client.from_url(sys.argv[1], namespace=sys.argv[2], timeout=60) as client:
    client.cache("c").clear()
    run_sync(delete_matching(client.port, f"{client.namespace}:django:*"))
"""


def test_clear_of_the_previous_release_rejects(cache, native, server_url):
    command = [sys.executable, "-c", EARLIER_CLEAR, server_url, get_client().namespace]
    env = release_env(PREVIOUS_RELEASE)
    with request_that_has_read():
        elsewhere(clear_prefixes, cache, native, "cart:")
        subprocess.run(command, env=env, check=True, timeout=120)
        requests._notes.clear()
        assert stored(cache, native) == (False, False)
        elsewhere(clear_prefixes, cache, native, "cart:")
        assert stored(cache, native) == (False, False)


def test_pattern_covers_every_key_that_redis_matches(cache):
    client = get_client()
    choices = random.Random(1).choices

    def names(count, alphabet, lengths):
        texts = ("".join(choices(alphabet, k=length)) for length in choices(lengths, k=count))
        return [f"{client.namespace}:{text}" for text in texts]

    members = f"{client.namespace}:members"
    keys = set(names(300, "aaé*[]^-\\", range(1, 4)))
    client.command("SADD", members, *keys)
    for pattern in names(400, "aaé**?[]^-\\", range(1, 7)):
        _, found = client.command("SSCAN", members, 0, "MATCH", pattern, "COUNT", 10_000)
        matched = {key.decode() for key in found}
        covered = {key for key in keys if changes.may_match(pattern, key)}
        assert covered >= matched, pattern
        assert covered == matched or "?" in pattern or "[" in pattern, pattern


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
    check_age = get_or_set._check_age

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

    monkeypatch.setattr(get_or_set, "_check_age", record_arrival)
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
