"""Every callback can call every feature inside its own transaction, on the thread that is documented.

A new callback needs a row in ``CALLBACKS``, and a new feature a row in ``FEATURES``.
"""

import asyncio
import contextlib
import itertools
import threading
from concurrent.futures import Future

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.core.cache import cache as backend
from django.db import connection, connections, transaction

from fencepost._core import sync
from fencepost.integrations.django import get_async_client, get_client, guards, outbox
from fencepost.integrations.django.likes import get_async_likes, get_likes
from fencepost.observe import Refresh, WritesSaved
from integrations.django_project.forum.models import Member, Photo, Post
from integrations.django_project.like_site import on_servers
from integrations.django_project.transaction_site import on_postgres, set_hooks, titles, write
from support.until import TIMEOUT, until_sync

pytestmark = pytest.mark.usefixtures("database")
new_key = itertools.count().__next__


def read():
    return Member.objects.count()


def hold_lock(_):
    with get_client().lock("lock"):
        read()


def reserve_lock(_):
    lock = get_client().lock("reserved")
    assert lock.release_reservation(lock.try_reserve(600))


def send_through_the_outbox(_):
    outbox.add(get_client().jobs("idle").task("note").message())


def wait_for(start):
    async def run():
        await start()

    async_to_sync(run)()


def native():
    return get_client().cache("inner")


FEATURES = {
    "miss": lambda _: native().get(new_key(), read),
    "hit": lambda _: native().get("known", read),
    "invalidate": lambda _: native().invalidate(new_key()),
    "write_through": lambda _: native().write_through(new_key(), 1, lambda _: write("")),
    "write_around": lambda _: native().write_around(new_key(), lambda: write("")),
    "write-behind": lambda _: (
        get_client().cache("other", shards=1).behind(len, gate=None).set(1, 1)
    ),
    "get_or_set": lambda _: backend.get_or_set(new_key(), read),
    "lock": hold_lock,
    "reservation": reserve_lock,
    "once": lambda _: guards.once(f"effect:{new_key()}"),
    "send": lambda _: get_client().jobs("idle").task("note").send(),
    "outbox": send_through_the_outbox,
    "status": lambda like: get_likes("posts").status(*like),
    "like": lambda like: get_likes("posts").like(*like),
    "committed like": lambda like: get_likes("posts").like(*like, durability="committed"),
    "async miss": lambda _: wait_for(
        lambda: get_async_client().cache("inner").get(new_key(), sync_to_async(read))
    ),
    "async like": lambda like: wait_for(lambda: get_async_likes("posts").like(*like)),
}
"""Each function receives a post and a member."""

CALLBACKS = {}
"""Each function arranges for ``site.callback`` to be called, and has the thread of that call."""


def callback(*, on_caller):
    def register(function):
        CALLBACKS[function.__name__] = function, on_caller
        return function

    return register


class Site:
    """Calls every feature between two writes of one transaction."""

    def __init__(self, configure):
        configure(FENCEPOST={**settings.FENCEPOST, "GUARDS": ["default"]})
        self.configure = configure
        self.running = contextlib.ExitStack()
        self.thread = Future()
        self._first_call = threading.Lock()
        self._likes = [(Post.objects.create().pk, Member.objects.create().pk) for _ in FEATURES]
        native().set("known", 1)

    def callback(self, *_):
        if self._first_call.acquire(blocking=False):
            try:
                self._call_features()
            except Exception as error:
                self.thread.set_exception(error)
                raise
            self.thread.set_result(threading.current_thread())
        return 1

    def _call_features(self):
        for (name, feature), like in zip(FEATURES.items(), self._likes, strict=True):
            with transaction.atomic():
                write(name)
                feature(like)
                write(name)

    def like_photo(self, durability="behind", **hooks):
        set_hooks(self.configure, **hooks)
        likes = get_likes("photos")
        likes.like(Photo.objects.create().pk, "ann", durability=durability)
        return likes

    def flush_photo(self, **hooks):
        self.running.enter_context(self.like_photo(**hooks).flusher(drain=0))

    def flush_value(self, save_many):
        writer = (
            get_client().cache("behind", shards=1).behind(save_many, gate=None, flush_delay=0.01)
        )
        self.running.enter_context(writer.flusher(drain=0))
        writer.set(1, 1)

    def observe(self, kind):
        def listener(event):
            if isinstance(event, kind) and not connection.in_atomic_block:
                self.callback()
                connections.close_all()  # Its thread may end without another call.

        get_client().observe(listener)

    def run_job(self, queue, handler):
        queue.job(name="job", retries=0)(handler).send()
        self.running.enter_context(queue.worker())


@callback(on_caller=True)
def loader(site):
    get_client().cache("outer").get(1, site.callback)


@callback(on_caller=True)
def bulk_loader(site):
    get_client().cache("outer").get_many([1], lambda _: {1: site.callback()})


@callback(on_caller=True)
def get_or_set(site):
    backend.get_or_set("outer", site.callback)


@callback(on_caller=False)
def background_refresh(site):
    cache = get_client().cache("outer", stale=600)
    cache.get(1, lambda: 0)
    cache.invalidate(1, hard=False)
    cache.get(1, site.callback)


@callback(on_caller=True)
def save(site):
    get_client().cache("outer").write_through(1, 1, site.callback)


@callback(on_caller=False)
def save_many_of_a_flusher(site):
    site.flush_value(site.callback)


@callback(on_caller=True)
def save_many_of_drain(site):
    writer = get_client().cache("behind", shards=1).behind(site.callback, gate=None)
    writer.set(1, 1)
    writer.drain(TIMEOUT)


@callback(on_caller=False)
def on_flush_of_a_flusher(site):
    site.flush_photo(ON_FLUSH=site.callback)


@callback(on_caller=True)
def on_flush_of_a_committed_like(site):
    site.like_photo("committed", ON_FLUSH=site.callback)


@callback(on_caller=True)
def on_flush_of_a_deletion(site):
    hook = site.callback
    site.like_photo("committed", ON_FLUSH=lambda _, added, removed: removed and hook())
    Photo.objects.all().delete()


@callback(on_caller=False)
def on_commit_of_on_flush(site):
    site.flush_photo(ON_FLUSH=lambda *_: transaction.on_commit(site.callback))


@callback(on_caller=False)
def values(site):
    site.flush_photo(VALUES={"weight": lambda photo, user: site.callback()})


@callback(on_caller=False)
def job(site):
    def handler() -> None:
        site.callback()

    site.run_job(get_client().jobs("work"), handler)


@callback(on_caller=False)
def middleware(site):
    queue = get_client().jobs("work")

    @queue.middleware
    def before(job):
        site.callback()
        yield

    def handler() -> None: ...

    site.run_job(queue, handler)


@callback(on_caller=False)
def on_dead(site):
    def handler() -> None:
        raise ValueError

    queue = get_client().jobs("work")
    queue.on_dead(site.callback)
    site.run_job(queue, handler)


@callback(on_caller=True)
def leader(site):
    election = get_client().election("leader")
    election.run(lambda term: (site.callback(), election.stop()))


@callback(on_caller=True)
def listener_of_a_caller(site):
    site.observe(Refresh)
    get_client().cache("outer").get(1, int)


@callback(on_caller=False)
def listener_of_a_flusher(site):
    site.observe(WritesSaved)
    site.flush_value(len)


@callback(on_caller=False)
def plain_loader_of_the_async_api(site):
    asyncio.run(get_async_client().cache("outer").get(1, site.callback))


@callback(on_caller=True)
def async_save_below_async_to_sync(site):
    cache = get_async_client().cache("outer")
    wait_for(lambda: cache.write_through(1, 1, sync_to_async(site.callback)))


@callback(on_caller=False)
def plain_save_many_of_the_async_api(site):
    writer = get_async_client().cache("behind", shards=1).behind(site.callback, gate=None)

    async def save():
        await writer.set(1, 1)
        await writer.drain(TIMEOUT)

    asyncio.run(save())


def play(name, configure):
    """Return the thread on which a callback has called all features."""
    site = Site(configure)
    with site.running:
        CALLBACKS[name][0](site)
        thread = site.thread.result(2 * TIMEOUT)
        until_sync(lambda: len(titles()) >= 2 * len(FEATURES), interval=0.01)
    return thread


@pytest.mark.rotate("database_url", keep=["middleware-mariadb", "leader-mariadb"])
@on_servers
@pytest.mark.parametrize("name", CALLBACKS)
def test_callback_keeps_its_transaction_while_it_calls_each_feature(name, configure):
    thread = play(name, configure)
    assert titles() == [feature for feature in FEATURES for _ in range(2)]
    assert (thread is threading.current_thread()) == CALLBACKS[name][1]


@on_postgres
def test_control_nested_call_that_closes_the_connection(configure, monkeypatch):
    def close_after_every_call(function, args):
        try:
            return function(*args)
        finally:
            connections.close_all()

    monkeypatch.setattr(sync, "_call_from_background", close_after_every_call)
    with pytest.raises(Exception, match=r"closed|atomic block"):
        play("save_many_of_a_flusher", configure)


@on_postgres
@pytest.mark.essential
def test_connection_lasts_for_the_outermost_call_of_a_background_thread():
    """Without a transaction, the connection can still hold a cursor or an advisory lock."""
    drivers = []

    def save_many(batch):
        read()
        before = connection.connection
        native().get(1, read)
        drivers.extend([before, connection.connection])

    writer = get_client().cache("behind", shards=1).behind(save_many, gate=None, flush_delay=0.01)
    with writer.flusher():
        writer.set(1, 1)
        until_sync(lambda: not writer.backlog().values)
    assert drivers[0] is drivers[1]
    assert drivers[0].closed


@on_postgres
def test_end_of_a_flusher_does_not_cancel_the_calls_of_a_callback(configure):
    began, stops = threading.Event(), []

    def notify():
        began.set()
        assert stops[0].wait(TIMEOUT)
        native().set("sent", True)

    site = Site(configure)
    run_in_background = sync.run_in_background

    def spy(work, stopped):
        stops.append(stopped)
        return run_in_background(work, stopped)

    with pytest.MonkeyPatch.context() as patch, site.running:
        patch.setattr("fencepost.journal.flushing.background.run_in_background", spy)
        site.flush_photo(ON_FLUSH=lambda *_: transaction.on_commit(notify))
        assert began.wait(TIMEOUT)
    assert native().peek("sent").value is True


@on_postgres
def test_end_of_a_flusher_cancels_a_wait_of_save_many():
    """The batch stays in the journal, so nothing is lost."""
    client, began = get_client(), threading.Event()

    def save_many(batch):
        began.set()
        with client.lock("busy"):
            write("saved")

    writer = client.cache("behind", shards=1).behind(save_many, gate=None, flush_delay=0.01)
    with client.lock("busy"), writer.flusher(drain=0):
        writer.set(1, 1)
        assert began.wait(TIMEOUT)
    assert (writer.backlog().values, titles()) == (1, [])
