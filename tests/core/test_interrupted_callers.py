"""An interrupted caller never strands the others.

Each row is a place where one caller leads, holds a turn or owes an invalidation. Its first caller is
interrupted at its first wait, then in a fresh round at its second, and so on until it finishes. Other
callers join it wherever they can, and one more follows it. Leases and timeouts outlast the test, so no
expiry can rescue them.
"""

import asyncio
import contextlib
import itertools
import threading
import time
import types
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from functools import cached_property, partial

import pytest
import sqlalchemy as sa

from fencepost import AsyncClient, Client
from fencepost._core import group_commit
from fencepost._core.port import run_sync
from fencepost.cache.engine.limiter import SyncLimiter
from fencepost.cache.engine.singleflight import AsyncFlights
from fencepost.errors import OutcomeUnknown, Unavailable
from fencepost.integrations.django.cache import serializer
from fencepost.integrations.django.cache.extras import DualLock
from fencepost.integrations.django.cache.get_or_set import get_or_load
from fencepost.journal.flushing.backpressure import Level
from fencepost.likes import LikeOptions, SqlLikes
from fencepost.likes.engine import writer
from fencepost.likes.protocol import committer
from fencepost.local import LocalCache
from fencepost.wire.cluster.hedge import Hedge
from fencepost.wire.replication import ReplicationRequirement
from fencepost.wire.sync.connection import Connection
from support.flushers import hold_automatic_flushers  # noqa: F401
from support.until import TIMEOUT, until_sync

LONG = 600
CONDITION_WAIT = threading.Condition.wait
EVENT_WAIT = threading.Event.wait
tables = sa.MetaData()
posts = sa.Table("posts", tables, sa.Column("id", sa.Integer, primary_key=True))
post_likes = sa.Table(
    "post_likes",
    tables,
    sa.Column("post_id", sa.ForeignKey("posts.id"), primary_key=True),
    sa.Column("user_id", sa.Integer, primary_key=True),
)


class Interruption(BaseException):
    """Stands for ``gevent.Timeout``, ``GreenletExit``, ``KeyboardInterrupt`` and ``SystemExit``."""


class Caller(threading.Thread):
    """A thread that makes one call, and is interrupted at its wait number ``interrupt_at``."""

    def __init__(self, call, interrupt_at=None, join_me=lambda: None):
        super().__init__(daemon=True)
        self.call = call
        self.interrupt_at = interrupt_at
        self.join_me = join_me
        self.waits = 0
        self.is_blocked = False
        self.outcome = Future()

    def run(self):
        try:
            self.outcome.set_result(self.call())
        except BaseException as error:
            self.outcome.set_exception(error)

    def must_stop(self):
        self.waits += 1
        return self.waits == self.interrupt_at


def wait(*_, blocks=False):
    """Count a wait of the current caller. With ``blocks``, it waits for another caller."""
    if isinstance(caller := threading.current_thread(), Caller):
        caller.is_blocked |= blocks
        if caller.must_stop():
            raise Interruption


def let_others_join():
    if isinstance(caller := threading.current_thread(), Caller):
        interrupt_at, waits = caller.interrupt_at, caller.waits
        caller.interrupt_at = None  # The test's own waits do not count.
        if interrupt_at is not None:
            caller.join_me()
        caller.interrupt_at = interrupt_at
        caller.waits = waits


def load(*_):
    let_others_join()
    wait()
    return "new"


def write_after_a_wait(*args, write=Connection._write):
    wait()
    write(*args)


async def aload():
    await asyncio.sleep(0)
    return "new"


@pytest.fixture(autouse=True)
def _count_waits(monkeypatch):
    def before(owner, name, hook):
        original = getattr(owner, name)

        def replacement(*args, **kwargs):
            hook(*args, **kwargs)
            return original(*args, **kwargs)

        monkeypatch.setattr(owner, name, replacement)

    # Thread.start() waits for an event too, but without a timeout.
    before(threading.Event, "wait", lambda _, timeout=None: wait(blocks=timeout is not None))
    before(time, "sleep", partial(wait, blocks=True))
    before(Connection, "_read", wait)
    before(group_commit.GroupCommit, "_wait_for_callers", lambda _: let_others_join())
    monkeypatch.setattr(group_commit._Linger, "wait", lambda *_: 1e-9)  # Every batch lingers.
    monkeypatch.setattr(committer, "TURN_MS", LONG * 1000)


class Site:
    """The clients and the database of one row. Each round uses new keys and items."""

    def __init__(self, url, namespace, sqlite_url, monkeypatch):
        self.stack = contextlib.ExitStack()
        self.monkeypatch = monkeypatch
        self._url = url
        self._options = {"namespace": namespace}
        self._sqlite_url = sqlite_url
        self.client = self.stack.enter_context(Client.from_url(url, **self._options))
        self.cache = self.client.cache("c", ttl=LONG, lease=LONG, load_timeout=LONG)

    @cached_property
    def store(self):
        engine = sa.create_engine(self._sqlite_url)
        self.stack.callback(engine.dispose)
        sa.event.listen(engine, "connect", lambda db, _: db.execute("PRAGMA synchronous = OFF"))
        tables.create_all(engine)
        with engine.begin() as connection:
            connection.execute(posts.insert(), [{"id": n} for n in range(500)])
        store = SqlLikes(engine, item=posts.c.id, likes=post_likes, count=None, liked_at=None)
        store.create_tables()
        sa.event.listen(engine, "before_cursor_execute", wait)
        return store

    @cached_property
    def likes(self):
        options = LikeOptions(shards=1, max_loads=1, commit_wait=LONG, load_timeout=LONG)
        likes = self.client.likes("posts", store=self.store, options=options)
        likes.like(0, 0, durability="committed")  # It runs the checks of a first call.
        return likes

    @cached_property
    def loop(self):
        loop = asyncio.new_event_loop()
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        self.stack.callback(loop.close)
        self.stack.callback(thread.join)
        self.stack.callback(loop.call_soon_threadsafe, loop.stop)
        return loop

    @cached_property
    def aclient(self):
        client = AsyncClient.from_url(self._url, **self._options)
        self.run(lambda: client.cache("c", ttl=LONG).peek("connect"))
        self.stack.callback(self.run, client.aclose)
        return client

    @cached_property
    def acache(self):
        return self.aclient.cache("c", ttl=LONG, lease=LONG, load_timeout=LONG)

    def run(self, call):
        """Await ``call()`` on the event loop. Each suspension is a wait of the current caller."""
        caller = threading.current_thread()

        @types.coroutine
        def counting(steps):
            resume = partial(steps.send, None)
            while True:
                try:
                    step = resume()
                except StopIteration as stop:
                    return stop.value
                if isinstance(caller, Caller) and caller.must_stop():
                    asyncio.current_task().cancel()
                try:
                    resume = partial(steps.send, (yield step))
                except asyncio.CancelledError as error:
                    resume = partial(steps.throw, error)

        async def main():
            try:
                return await counting(call().__await__())
            except asyncio.CancelledError:
                return Interruption

        done = threading.Lock()  # Unlike an event, it is not counted as a wait.
        done.acquire()
        future = asyncio.run_coroutine_threadsafe(main(), self.loop)
        future.add_done_callback(lambda _: done.release())
        assert done.acquire(timeout=TIMEOUT)
        if (outcome := future.result()) is Interruption:
            raise Interruption
        return outcome

    def after_retries(self, client, read):
        until_sync(lambda: not client._health.failing, "nothing is owed")
        return read()


@dataclass
class Round:
    """The calls of one round. The others return ``answer``, or raise ``error`` if they had joined."""

    first: Callable
    other: Callable
    answer: object
    error: type[Exception] | tuple = ()


def page_of_likes(site, n):
    status = partial(site.likes.status, n)
    return Round(partial(status, 1), lambda: status(2).count, 0)


def page_that_opens_its_shard(site, n):
    site.likes._engine.shards.epochs[0] = None
    return page_of_likes(site, n)


def like_of_an_uncached_item(site, n):
    like = partial(site.likes.like, n)
    return Round(partial(like, 1), lambda: like(2).liked, True)


def committed_like(site, n, min_sharing=1000):
    site.monkeypatch.setattr(writer, "_MIN_SHARING_CALLERS", min_sharing)
    site.likes.preload([n])
    like = partial(site.likes.like, n, durability="committed")
    return Round(partial(like, 1), lambda: like(2).liked, True, OutcomeUnknown)


def committers_turn(site, n):
    return committed_like(site, n, min_sharing=1)


def deleted_item(site, n):
    site.likes.preload([n])
    is_deleted = []

    def remove():
        with contextlib.closing(site.store.engine.raw_connection()) as connection:
            connection.cursor().execute("DELETE FROM posts WHERE id = ?", (n,))
            connection.commit()
        is_deleted.append(True)
        wait()

    def other():
        until_sync(lambda: not (is_deleted and site.likes.status_many([n], 1)), "it is uncached")

    return Round(partial(site.likes.delete_item, n, remove), other, None)


def wait_for_replicas(site, n):
    key = f"{site.client.namespace}:barrier"
    barrier = site.client._barrier(ReplicationRequirement(0, "memory", LONG), key)
    barrier.ready(key)
    confirm = partial(barrier.confirm, *barrier._verified, key)
    return Round(confirm, confirm, None)


def write_behind(site, n):
    cache = site.client.cache(f"w{n}", ttl=LONG, shards=1, on_down="raise")
    return cache.behind(lambda _: wait(), gate=None)


def first_write_behind(site, n):
    writes = write_behind(site, n)
    return Round(partial(writes.set, "a", 1), lambda: writes.set("b", 2) > 0, True)


def paced_write_behind(site, n):
    writes = write_behind(site, n)
    writes.set("a", 0)
    writes._backpressure.level = Level.JOIN
    writes._backpressure.next_poll = float("inf")
    return Round(partial(writes.set, "a", 1), lambda: writes.set("b", 2) > 0, True)


def cache_miss(site, n):
    get = partial(site.cache.get, n, load)
    return Round(get, get, "new")


def async_cache_miss(site, n):
    get = partial(site.run, partial(site.acache.get, n, aload))
    return Round(get, get, "new")


def permit_of_a_load(site, n):
    options = {"lease": LONG, "load_timeout": LONG, "max_loads": 1, "max_loads_total": 1}
    cache = site.client.cache(f"p{n}", ttl=LONG, **options)
    get = partial(cache.get, "k", load)
    return Round(get, get, "new")


def slot_of_a_load(site, n):
    """A slot is released to the first of two waiters just as that one is interrupted."""
    limiter = SyncLimiter(1, LONG)
    limiter.acquire()
    queued = []

    def wait_for_slot(condition, timeout=None):
        if timeout is None or timeout < LONG / 2:
            return CONDITION_WAIT(condition, timeout)
        queued.append(condition)
        is_woken = CONDITION_WAIT(condition, timeout)
        wait()
        return is_woken

    def take_turn():
        limiter.acquire()
        limiter.release()

    def queue_and_release():
        until_sync(lambda: queued and queued[0]._waiters)
        second.start()
        until_sync(lambda: len(queued) == 2 and queued[1]._waiters)
        limiter.release()

    site.monkeypatch.setattr(threading.Condition, "wait", wait_for_slot)
    site.monkeypatch.setattr(threading.Event, "wait", EVENT_WAIT)
    second = Caller(take_turn)
    threading.Thread(target=queue_and_release, daemon=True).start()
    return Round(take_turn, partial(second.outcome.result, TIMEOUT), None)


def local_cache_miss(site, n):
    get = partial(LocalCache(10, takeover_after=LONG).get_or_load, n, load)
    return Round(get, get, "new")


def django_key(site, n):
    """Return a key, and replace the serializer, which needs Django's settings."""
    site.monkeypatch.setattr(serializer, "dumps", lambda _, value, __: value.encode())
    site.monkeypatch.setattr(
        serializer, "loads", lambda _, data, default: data.decode() if data else default
    )
    return f"{site.client.namespace}:django:{n}"


def django_get_or_set(site, n):
    key = django_key(site, n)

    def get():
        return run_sync(get_or_load(site.client.port, key, load, 60_000, LONG))

    return Round(get, get, "new")


def django_aget_or_set(site, n):
    key = django_key(site, n)
    arguments = site.aclient.port, key, aload, 60_000, LONG, asyncio.CancelledError
    get = partial(site.run, partial(get_or_load, *arguments))
    return Round(get, get, "new")


def invalidation(site, n):
    site.monkeypatch.setattr(Connection, "_write", write_after_a_wait)
    site.cache.set(n, "old")
    peek = partial(site.after_retries, site.client, partial(site.cache.peek, n))
    return Round(partial(site.cache.invalidate, n), peek, None)


def async_invalidation_of_a_tag(site, n):
    site.cache.set(n, "old", tags=[f"t{n}"])
    peek = partial(site.after_retries, site.aclient, partial(site.cache.peek, n))
    return Round(partial(site.run, partial(site.acache.invalidate_tags, f"t{n}")), peek, None)


def clear_beside_a_reader_of_another_key(site, n):
    cache = site.client.cache("strict", ttl=LONG, on_down="raise")
    cache.set("other", "cached")
    site.client._health._start = lambda: None  # The retry takes long, as on a large server.
    site.stack.callback(vars(site.client._health).pop, "_start", None)
    return Round(partial(cache.clear, "x:"), partial(cache.get, "other", load), "cached")


def start_of_the_retries(site, n):
    site.cache.set(n, "old")
    site.client._health._thread.stop()
    peek = partial(site.after_retries, site.client, partial(site.cache.peek, n))
    return Round(partial(site.cache._owe_key, str(n), None, Unavailable("down")), peek, None)


def lock(site, n):
    def hold():
        with site.client.lock(f"l{n}", ttl=LONG, wait=LONG):
            return load()

    return Round(hold, hold, "new")


class ThreadLock:
    """The part of redis-py's lock that ``DualLock`` uses."""

    name = timeout = None

    def __init__(self):
        self._lock = threading.Lock()
        self.release = self._lock.release

    def acquire(self):
        wait()
        return self._lock.acquire(blocking=False)

    def owned(self):
        wait()
        return True


def lock_of_two_django_backends(site, n):
    def hold():
        with both:
            return True

    both = DualLock(ThreadLock(), ThreadLock())
    return Round(hold, hold, True)


def task_of_an_async_batch(site, n):
    """The batch's own task is cancelled, before it has started or during its work."""

    async def work(batch):
        await asyncio.sleep(0)
        return batch

    async def cancel_task():
        joined = asyncio.ensure_future(group.join(1, LONG))
        for _ in range(n):
            await asyncio.sleep(0)
        if (task := group._loops[loop].task) is None:
            return None
        task.cancel()
        await asyncio.wait([task])
        assert await group.join(2, LONG) == 2
        with contextlib.suppress(group_commit.Interrupted, group_commit.NotStarted):
            await joined
        return Interruption

    def first():
        if asyncio.run_coroutine_threadsafe(cancel_task(), loop).result(TIMEOUT):
            raise Interruption

    loop = site.loop
    group = group_commit.AsyncGroupCommit(work, 10)
    return Round(first, partial(site.run, partial(group.join, 3, LONG)), 3)


ROWS = [
    page_of_likes,
    page_that_opens_its_shard,
    like_of_an_uncached_item,
    committed_like,
    committers_turn,
    deleted_item,
    wait_for_replicas,
    first_write_behind,
    paced_write_behind,
    cache_miss,
    async_cache_miss,
    permit_of_a_load,
    slot_of_a_load,
    local_cache_miss,
    django_get_or_set,
    django_aget_or_set,
    invalidation,
    async_invalidation_of_a_tag,
    clear_beside_a_reader_of_another_key,
    start_of_the_retries,
    lock,
    lock_of_two_django_backends,
    task_of_an_async_batch,
]


@pytest.fixture
def site(server_url, namespace, sqlite_url, monkeypatch):
    site = Site(server_url, namespace, sqlite_url, monkeypatch)
    with site.stack:
        yield site


def play(calls, n):
    """Interrupt the first caller at its wait number ``n``. Return whether it had that many."""
    joined = []

    def join_me():
        other = Caller(calls.other)
        joined.append(other)
        other.start()
        until_sync(lambda: other.is_blocked or other.outcome.done(), "another caller has joined")

    first = Caller(calls.first, n, join_me)
    first.start()
    error = first.outcome.exception(TIMEOUT)
    assert error is None or isinstance(error, Interruption), f"wait {n}: {error!r}"
    later = Caller(calls.other)
    for other in joined:
        until_sync(other.outcome.done, f"a caller that had joined returns after wait {n}")
        with contextlib.suppress(calls.error):
            assert other.outcome.result() == calls.answer, f"wait {n}"
    later.start()
    until_sync(later.outcome.done, f"a later caller returns after wait {n}")
    assert later.outcome.result() == calls.answer, f"wait {n}"
    return error is not None


def interrupt_at_each_wait(site, row):
    for n in itertools.count(1):
        if not play(row(site, n), n):
            break
    assert n > 1, "the first caller never waited"


@pytest.mark.parametrize("row", ROWS)
def test_interrupted_caller_strands_no_other(site, row):
    interrupt_at_each_wait(site, row)


async def test_load_in_an_interrupted_callers_own_task_releases_its_leases():
    released = asyncio.Queue()
    flights = AsyncFlights(released.put)

    async def interrupted(state):
        state.leases = ("lease",)
        raise Interruption

    with pytest.raises(Interruption):
        await flights.share("k", interrupted, None, inline=True)
    await flights.aclose()
    assert released.get_nowait().leases == ("lease",)


def test_hedge_ends_if_its_caller_is_interrupted_while_its_thread_starts():
    started = []

    def spawn(work):
        started.append(work)
        raise Interruption

    port = types.SimpleNamespace(spawn=spawn, sleep=lambda _: pytest.fail("it keeps probing"))
    with pytest.raises(Interruption):
        run_sync(Hedge(port, None, None).__aenter__())
    run_sync(started[0])


def test_control_read_that_is_not_repeated_fails_the_others(site, monkeypatch):
    monkeypatch.setattr(
        group_commit.GroupCommit, "repeatable", property(lambda _: False, lambda *_: None), False
    )
    with pytest.raises(group_commit.Interrupted):
        interrupt_at_each_wait(site, first_write_behind)


def test_control_invalidation_that_is_not_owed_is_lost(site):
    site.client._health.if_interrupted = contextlib.nullcontext
    with pytest.raises(AssertionError, match="wait 1"):
        interrupt_at_each_wait(site, invalidation)
