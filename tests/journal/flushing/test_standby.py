"""One flusher works while the others stand by, and an idle flusher sleeps."""

import asyncio
import contextlib
import gc
import threading

import pytest
import sqlalchemy as sa

from fencepost import AsyncClient, Client, Unavailable
from fencepost.journal.flushing import backpressure, flusher, standby
from fencepost.likes import LikeOptions, SqlLikes
from support.flushers import automatic_flushers_of
from support.servers.valkey import ServerProcess
from support.until import TIMEOUT, until, until_sync
from support.worlds.likes import NEVER, TABLES, add_item, metadata, rows_of


@pytest.fixture
def stack(engine):
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def process(stack, server_url, namespace, engine):
    """Open the like cache with a new client."""

    def process(store=None, url=server_url, **options):
        client = Client.from_url(url, namespace=namespace, timeout=30)
        options = LikeOptions(**{"shards": 2, "flush_delay": 0.01} | options)
        store = store or SqlLikes(engine, **TABLES)
        return stack.enter_context(client).likes("posts", store=store, options=options)

    return process


@pytest.fixture
def patient(monkeypatch):
    """Keep a busy machine from causing a takeover."""
    monkeypatch.setattr(standby, "SILENCE", NEVER)
    monkeypatch.setattr(flusher, "MAX_LAG", NEVER)


def start(stack, source):
    stats = stack.enter_context(source.flusher(drain=0))
    until_sync(lambda: stats.passes > 1)  # The second pass follows the subscription.
    return stats


def like_and_wait(likes, engine, user):
    likes.like(1, user)
    until_sync(lambda: user in rows_of(engine, 1), interval=0.01)


def test_only_the_leader_flushes_until_it_resigns(process, stack, engine, patient):
    writer = process()
    with contextlib.ExitStack() as first:
        start(first, process())
        second = start(stack, process())
        for user in "abcde":
            like_and_wait(writer, engine, user)
        assert second.done.entries == 0
    like_and_wait(writer, engine, "f")


def test_standby_replaces_a_frozen_leader(process, stack, engine):
    frozen = threading.Event()
    thawed = threading.Event()

    class Freezing(SqlLikes):
        def commit(self, *args):
            frozen.set()
            thawed.wait(2 * TIMEOUT)
            return super().commit(*args)

    start(stack, process(Freezing(engine, **TABLES), claim_time=0.1))
    stack.callback(thawed.set)
    process().like(1, "ann")
    assert frozen.wait(TIMEOUT)
    start(stack, process())
    until_sync(lambda: rows_of(engine, 1) == {"ann"}, interval=0.01)


def test_standby_replaces_a_leader_that_died_while_idle(
    process, stack, engine, client, monkeypatch
):
    monkeypatch.setattr(standby, "_LEASE", NEVER)
    likes = process()
    key = standby._leader_key(likes._shards)
    client.command("HSET", key, "token", "dead", "rank", 1, "state", "idle")
    client.command("EXPIRE", key, int(NEVER))
    start(stack, likes)
    like_and_wait(process(), engine, "ann")


def test_standby_joins_a_leader_that_cannot_save(process, stack, engine, patient):
    class Broken(SqlLikes):
        def commit(self, *args):
            raise Unavailable("this process has an old password")

    start(stack, process(Broken(engine, **TABLES), claim_time=0.01))
    start(stack, process())
    like_and_wait(process(), engine, "ann")


def test_change_wakes_a_flusher_that_does_not_poll(process, stack, engine, client, monkeypatch):
    monkeypatch.setattr(standby, "IDLE_POLL", NEVER)
    saved = []
    writes = client.cache("c", shards=16, on_down="raise").behind(
        saved.extend, gate=None, flush_delay=0
    )
    start(stack, writes)
    start(stack, process(shards=16))
    like_and_wait(process(shards=16), engine, "ann")
    writes.set("tea", 3)
    until_sync(lambda: saved)


def calls(server):
    with Client.from_url(server.url) as admin:
        lines = admin.command("INFO", "commandstats").decode().split()
        admin.command("CONFIG", "RESETSTAT")
    return {line.partition(":")[0].removeprefix("cmdstat_") for line in lines}


def test_idle_flusher_reads_no_shard_and_needs_no_channel(process, stack, engine, monkeypatch):
    monkeypatch.setattr(standby, "IDLE_POLL", 0.01)
    server = stack.enter_context(ServerProcess())
    with Client.from_url(server.url) as admin:
        admin.command("ACL", "SETUSER", "default", "resetchannels")
    stats = start(stack, process(url=server.url))
    until_sync(lambda: stats.passes > 5)
    assert not calls(server) & {"zcard", "zrangebyscore"}
    like_and_wait(process(url=server.url), engine, "ann")
    assert calls(server) >= {"zcard", "zrangebyscore"}


@pytest.mark.parametrize(("max_dirty", "polls"), [(500_000, False), (100, True)])
def test_occasional_like_polls_only_if_a_limit_may_be_near(
    process, stack, monkeypatch, max_dirty, polls
):
    monkeypatch.setattr(backpressure, "POLL_INTERVAL", 1e-9)
    monkeypatch.setattr(backpressure, "_FIRST_GAP", 1e12)
    server = stack.enter_context(ServerProcess())
    likes = process(url=server.url, max_dirty=max_dirty)
    likes.preload([1])
    likes.like(1, "ann")
    calls(server)
    likes.like(1, "bob")
    assert ("zrange" in calls(server)) == polls


@pytest.mark.parametrize("has_flusher", [False, True])
def test_missing_flusher_is_logged_once(process, stack, caplog, monkeypatch, has_flusher):
    monkeypatch.setattr(backpressure, "POLL_INTERVAL", 0)
    monkeypatch.setattr(backpressure, "UNATTENDED", -1)
    if has_flusher:
        start(stack, process())
    likes = process(auto_flush=False)
    for user in "abc":
        likes.like(1, user)
    assert caplog.text.count("no flusher is saving them") == (not has_flusher)


@pytest.mark.parametrize(
    ("pool", "options", "advice"),
    [
        (sa.QueuePool, {"auto_flush": False}, "remove auto_flush=False"),
        (sa.StaticPool, {}, "call drain()"),
    ],
    ids=["turned off", "one connection"],
)
@pytest.mark.usefixtures("auto_flush")
def test_missing_flusher_gets_advice_that_applies(
    process, stack, engine, caplog, monkeypatch, pool, options, advice
):
    monkeypatch.setattr(backpressure, "POLL_INTERVAL", 0)
    monkeypatch.setattr(backpressure, "UNATTENDED", -1)
    own = sa.create_engine(engine.url, poolclass=pool)
    stack.callback(own.dispose)
    likes = process(SqlLikes(own, **TABLES), **options)
    for user in "abc":
        likes.like(1, user)
    (warning,) = [text for text in caplog.messages if "no flusher" in text]
    assert warning.endswith(advice)


@pytest.mark.usefixtures("auto_flush")
class TestAutomaticFlusher:
    async def test_like_is_saved(self, open_likes, engine):
        likes = open_likes(client={}, flush_delay=0)
        await likes.like(1, "ann")
        await until(lambda: rows_of(engine, 1) == {"ann"})

    @pytest.mark.parametrize("method", ["status", "likers"])
    def test_reader_saves_what_another_process_left(self, process, engine, method):
        process(auto_flush=False).like(1, "ann")
        reader = process()
        getattr(reader, method)(1)
        until_sync(lambda: rows_of(engine, 1) == {"ann"}, interval=0.01)

    @pytest.mark.parametrize(
        ("options", "saved"),
        [({}, {"ann"}), ({"auto_flush": False}, set())],
    )
    def test_closing_the_client_saves(self, process, stack, engine, options, saved):
        process(flush_delay=NEVER, **options).like(1, "ann")
        stack.close()
        assert rows_of(engine, 1) == saved

    def test_each_event_loop_saves_before_it_ends(self, server_url, namespace, engine):
        client = AsyncClient.from_url(server_url, namespace=namespace, timeout=30)
        options = LikeOptions(shards=2, flush_delay=NEVER)
        likes = client.likes("posts", store=SqlLikes(engine, **TABLES), options=options)
        for user in ("ann", "bob"):
            asyncio.run(likes.like(1, user))
            assert user in rows_of(engine, 1)
        asyncio.run(client.aclose())

    def test_dedicated_flusher_takes_precedence(self, process, stack, engine, patient):
        web = process()
        like_and_wait(web, engine, "ann")
        start(stack, process())
        [automatic] = automatic_flushers_of(web._client)
        users = iter(range(10_000))
        while automatic.flusher.leads:
            like_and_wait(web, engine, f"u{next(users)}")
        flushed = web.stats()["entries"]
        for user in "abc":
            like_and_wait(web, engine, user)
        assert web.stats()["entries"] == flushed

    def test_flusher_ends_with_its_like_cache(self, process, engine):
        process(flush_delay=NEVER).like(1, "ann")
        gc.collect()
        until_sync(lambda: rows_of(engine, 1) == {"ann"}, interval=0.01)

    def test_attached_client_starts_none(self, process, stack, engine, fencepost_attach):
        likes = process()
        fencepost_attach(likes._client)
        likes.like(1, "ann")
        stack.close()
        assert rows_of(engine, 1) == set()

    def test_database_in_memory_gets_none(self, process, stack):
        engine = sa.create_engine("sqlite://")
        stack.callback(engine.dispose)
        metadata.create_all(engine)
        add_item(engine, 1)
        store = SqlLikes(engine, **TABLES)
        store.create_tables()
        likes = process(store)
        likes.like(1, "ann")
        assert not automatic_flushers_of(likes._client)
        assert likes.drain() == 0
