"""The integration while its server is stopped or stalled."""

import pickle
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from asgiref.sync import async_to_sync
from django.contrib.sessions.backends.cache import SessionStore
from django.contrib.sessions.middleware import SessionMiddleware
from django.db import transaction
from django.http import HttpResponse
from django.test import RequestFactory

from fencepost import OutcomeUnknown, ServerError, Unavailable
from fencepost.integrations.django import get_async_client, get_client, get_redis_connection, outbox
from fencepost.integrations.django.cache import sessions
from fencepost.integrations.django.clients import get_guard
from fencepost.integrations.django.likes import get_likes
from fencepost.wire.aio.pool import AsyncPool
from fencepost.wire.sync.pool import Pool
from integrations.django_project.forum import tasks
from integrations.django_project.like_site import liked_post, members
from support.servers.valkey import ServerProcess
from support.until import until_sync


@pytest.fixture
def own_server(configure):
    with ServerProcess("valkey") as server:
        configure(
            FENCEPOST={"LOCATION": server.unix_url},
            SESSION_ENGINE="django.contrib.sessions.backends.cache",
        )
        yield server


@pytest.fixture
def senders(monkeypatch):
    """The thread of each attempt to reach a server."""
    threads = []
    for owner, name in ((Pool, "try_acquire"), (AsyncPool, "acquire")):
        method = getattr(owner, name)

        def spy(*args, original=method):
            threads.append(threading.current_thread())
            return original(*args)

        monkeypatch.setattr(owner, name, spy)
    return threads


async def test_only_the_probe_contacts_a_server_that_is_down(own_server, cache, senders):
    own_server.kill()
    with pytest.raises(redis.ConnectionError):
        cache.get("k")
    assert threading.current_thread() in senders  # Negative control: the first call does try.
    senders.clear()
    for call in (
        lambda: cache.get_or_set("k", list),
        lambda: cache.set_many({"a": 1, "b": 2}),
        lambda: cache.sadd("k", 1),
        cache.lock("k").acquire,
        tasks.echo.enqueue,
        lambda: tasks.echo.get_result("id"),
        get_redis_connection().ping,
    ):
        with pytest.raises(redis.ConnectionError) as caught:
            call()
        assert isinstance(pickle.loads(pickle.dumps(caught.value)), Unavailable)
    with pytest.raises(redis.ConnectionError):
        await cache.aget("k")
    assert threading.current_thread() not in senders
    own_server.restart()
    until_sync(lambda: get_guard().rejection("") is None)
    assert await cache.aset("k", 1)


def test_waiting_lock_fails_when_the_server_stops(own_server, cache):
    assert cache.lock("k", timeout=600).acquire()
    with ThreadPoolExecutor(1) as thread:
        waiter = thread.submit(cache.lock("k").acquire)
        until_sync(lambda: get_client().command("PUBSUB", "CHANNELS"))
        own_server.kill()
        assert isinstance(waiter.exception(60), redis.ConnectionError)


def test_timeouts_and_error_replies_match_redis_py(own_server, cache, make_cache):
    cache.set("k", "text")
    with pytest.raises(redis.ResponseError) as caught:
        cache.sadd("k", 1)
    assert (isinstance(caught.value, ServerError), caught.value.code) == (True, "WRONGTYPE")
    impatient = make_cache(OPTIONS={"SOCKET_TIMEOUT": 0.3})
    raw = get_redis_connection()
    raw.ping()
    own_server.pause()
    with pytest.raises(redis.TimeoutError) as caught:
        impatient.get("k")
    assert isinstance(caught.value, Unavailable | OutcomeUnknown)
    with pytest.raises(redis.TimeoutError, match="is down"):
        impatient.get("k")
    with pytest.raises(redis.TimeoutError, match="is down"):
        raw.ping()
    own_server.resume()
    raw.connection_pool.disconnect()


@pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
def test_replicated_like_follows_the_breaker(own_server, database):
    likes, post, [ann] = get_likes("posts"), liked_post(), members(1)
    likes.preload([post.pk])
    own_server.kill()
    with pytest.raises(redis.ConnectionError):
        likes.like(post.pk, ann.pk)
    with pytest.raises(redis.ConnectionError, match="is down"):
        likes.like(post.pk, ann.pk, durability="replicated")


def test_request_waits_out_a_stall(own_server, cache):
    cache.set("k", 1)
    own_server.pause()
    threading.Timer(2.5, own_server.resume).start()  # This exceeds a client's default timeout.
    assert cache.incr("k") == 2


@pytest.mark.parametrize("protected", [True, False])
def test_outage_keeps_the_session_cookie(own_server, monkeypatch, protected):
    if not protected:
        monkeypatch.setattr(sessions, "is_session", lambda key: False)
    own_server.kill()
    request = RequestFactory().get("/")
    request.COOKIES["sessionid"] = "a" * 32
    site = SessionMiddleware(lambda request: HttpResponse(request.session.get("user", "")))
    assert ("sessionid" not in site(request).cookies) == protected


@pytest.mark.parametrize("is_async", [False, True])
def test_new_session_fails_at_once(own_server, make_cache, is_async):
    cache, session = make_cache(OPTIONS={"IGNORE_EXCEPTIONS": True}), SessionStore()
    own_server.kill()
    with pytest.raises(Unavailable):
        async_to_sync(session.acreate)() if is_async else session.create()
    assert cache.add("k", 1) is False


def test_unread_session_does_not_overwrite_the_real_one(own_server, cache):
    own_server.kill()
    session = SessionStore("a" * 32)
    session["theme"] = "dark"
    own_server.restart()
    until_sync(lambda: get_guard().rejection("") is None)
    cache.set(session.cache_key, {"user": "ann"})
    with pytest.raises(Unavailable, match="could not read"):
        session.save()
    assert cache.get(session.cache_key) == {"user": "ann"}
    session.cycle_key()  # A login still works.
    session.save()
    assert type(cache.get(session.cache_key)) is dict


@pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
def test_enqueue_in_a_transaction_does_not_contact_the_server(database, senders):
    with transaction.atomic():
        result = tasks.echo.enqueue(1)
        assert threading.current_thread() not in senders
        transaction.get_connection().run_on_commit.clear()  # The process dies after the commit.
    outbox.relay().once()
    assert tasks.echo.get_result(result.id).args == [1]


@pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
def test_enqueue_outside_a_transaction_falls_back_to_the_outbox(own_server, database, work):
    assert not outbox.contains(tasks.echo.enqueue(0).id)
    own_server.kill()
    results = [tasks.echo.enqueue(1), async_to_sync(tasks.echo.aenqueue)(2)]
    own_server.restart()
    until_sync(lambda: get_guard().rejection("") is None)
    work()
    assert [tasks.echo.get_result(result.id).return_value for result in results] == [1, 2]
    own_server.kill()
    transaction.get_connection().cursor().execute("DROP TABLE fencepost_outbox")
    with pytest.raises(redis.ConnectionError):
        tasks.echo.enqueue(3)


def test_async_views_under_wsgi_reuse_connections(own_server, cache):
    def connections():
        info = get_client().command("INFO", "stats")
        return int(info.partition(b"total_connections_received:")[2].split()[0])

    def opened_by(view):
        before = connections()
        with ThreadPoolExecutor(1) as thread:
            for _ in range(10):
                thread.submit(async_to_sync(view)).result()
        return connections() - before

    async def view():
        await cache.aset_many({"a": 1, "b": 2})
        assert await cache.aget("a") == 1
        assert await get_async_client().cache("native").peek("k") is None

    assert opened_by(view) <= 3
