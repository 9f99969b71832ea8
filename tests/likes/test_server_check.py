"""Likes are committed on a server that could lose them, and refuse one that could evict them."""

import contextlib
import contextvars
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from fencepost import AsyncClient, Client, FencepostError, Refused
from fencepost.likes import SqlLikes
from fencepost.likes.engine import durability
from fencepost.testing import ScratchServer
from support.servers.cluster import ClusterProcess
from support.servers.sentinels import SentinelDeployment
from support.servers.valkey import ServerProcess
from support.until import until_sync

SLOWER = "shows no append-only file"


def store_on(engine, **options):
    tables = sa.MetaData()
    posts = sa.Table("posts", tables, sa.Column("id", sa.Integer, primary_key=True))
    rows = sa.Table(
        "likes",
        tables,
        sa.Column("post_id", sa.ForeignKey("posts.id"), primary_key=True),
        sa.Column("user_id", sa.Integer, primary_key=True),
    )
    tables.create_all(engine)
    return SqlLikes(engine, item=posts.c.id, count=None, likes=rows, liked_at=None, **options)


@pytest.fixture
def store(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/site.db")
    store = store_on(engine)
    with engine.begin() as connection:
        connection.exec_driver_sql("INSERT INTO posts VALUES (1)")
    store.create_tables()
    yield store
    engine.dispose()


@pytest.fixture
def stock_server():
    with ServerProcess(exempt=False, port=0) as server:
        yield server


@contextlib.contextmanager
def open_likes(url, store, namespace="fp", **options):
    with Client.from_url(url, namespace=namespace, timeout=30, health=0.01) as client:
        yield client, client.likes("posts", store=store, shards=1, **options)


def saved(store):
    with store.engine.connect() as connection:
        return set(connection.scalars(sa.text("SELECT user_id FROM likes")))


def test_like_is_committed_until_the_server_has_an_append_only_file(stock_server, store, caplog):
    with open_likes(stock_server.url, store) as (client, likes):
        assert likes.like(1, 7).changed
        assert likes.like(1, 8).count == 2
        assert likes.unlike(1, 7).changed
        assert saved(store) == {8}
        assert caplog.text.count(SLOWER) == 1
        likes.check()
        assert caplog.text.count(SLOWER) == 2
        assert likes.like(1, 9, durability="behind").changed
        assert saved(store) == {8}

        client.command("CONFIG", "SET", "appendonly", "yes")
        users = iter(range(10, 10_000))
        until_sync(lambda: likes.like(1, user := next(users)) and user not in saved(store))
        likes.check()
        assert caplog.text.count(SLOWER) == 2


@pytest.mark.anyio
async def test_async_like_is_committed_too(stock_server, store):
    engine = create_async_engine(store.engine.url.set(drivername="sqlite+aiosqlite"))
    async with AsyncClient.from_url(stock_server.url, timeout=30) as client:
        likes = client.likes("posts", store=store, shards=1)
        await likes.like(1, 7)
        assert saved(store) == {7}
        async with engine.begin() as connection:
            await connection.exec_driver_sql("INSERT INTO posts VALUES (2)")
            await likes.like(1, 8)
            assert saved(store) == {7}
        assert saved(store) == {7, 8}
    await engine.dispose()


@pytest.mark.parametrize("end", [Session.commit, Session.rollback])
@pytest.mark.parametrize("statement", ["INSERT INTO posts VALUES (2)", "BEGIN IMMEDIATE"])
def test_like_is_saved_when_a_blocking_transaction_ends(stock_server, store, statement, end):
    with open_likes(stock_server.url, store) as (_, likes), Session(store.engine) as session:
        session.execute(sa.text("SELECT id FROM posts")).all()
        likes.like(1, 7)
        assert saved(store) == {7}
        session.execute(sa.text(statement))
        assert likes.like(1, 8).count == 2
        assert saved(store) == {7}
        end(session)
        assert saved(store) == {7, 8}


@pytest.mark.parametrize("database_url", ["postgres", "mariadb"], indirect=True)
@pytest.mark.parametrize("locked", [1, 2])
def test_passed_transaction_delays_only_a_like_that_it_blocks(stock_server, database_url, locked):
    engine = sa.create_engine(database_url)
    store = store_on(engine)
    store.create_tables()
    with engine.begin() as connection:
        connection.exec_driver_sql("INSERT INTO posts VALUES (1), (2)")
    with open_likes(stock_server.url, store) as (_, likes), Session(engine) as session:
        likes.like(1, 7)
        with ThreadPoolExecutor(1) as dependency:
            lock = sa.text(f"UPDATE posts SET id = id WHERE id = {locked}")
            dependency.submit(contextvars.Context().run, session.execute, lock).result()
        assert likes.like(1, 8).count == 2
        assert saved(store) == ({7} if locked == 1 else {7, 8})
        session.rollback()
        assert saved(store) == {7, 8}
    engine.dispose()


def test_control_commit_waits_for_the_callers_transaction(stock_server, store, monkeypatch):
    monkeypatch.setattr(durability, "_may_block", lambda _: False)
    with (
        open_likes(stock_server.url, store, commit_wait=0.2) as (_, likes),
        Session(store.engine) as session,
    ):
        likes.status(1, 7)
        session.execute(sa.text("INSERT INTO posts VALUES (2)"))
        with pytest.raises(FencepostError):
            likes.like(1, 7)


@pytest.mark.parametrize("level", ["committed", "behind"])
def test_chosen_durability_is_kept_without_a_warning(stock_server, store, level, caplog):
    with open_likes(stock_server.url, store, durability=level) as (_, likes):
        likes.check()
        assert likes.like(1, 7).changed
        assert bool(saved(store)) == (level == "committed")
    assert SLOWER not in caplog.text


def test_server_that_hides_its_persistence_counts_as_having_none(store):
    with ServerProcess(exempt=False, aof="no", port=0) as server:
        with redis.Redis(port=server.port) as admin:
            admin.execute_command("ACL", "SETUSER", "default", "-info")
        with open_likes(server.url, store) as (_, likes):
            likes.like(1, 7)
            assert saved(store) == {7}


def test_temporary_server_of_the_test_helpers_is_exempt(store):
    with ScratchServer() as server, open_likes(server.url, store) as (_, likes):
        assert likes.like(1, 7).changed
        assert not saved(store)


def test_shared_server_of_the_test_helpers_is_exempt(stock_server, store, monkeypatch):
    from fencepost.testing.shared import SharedServer

    monkeypatch.setenv("FENCEPOST_TEST_URL", stock_server.url)
    with (
        SharedServer() as shared,
        open_likes(stock_server.url, store, shared.namespace_for("fp")) as (_, likes),
    ):
        assert likes.like(1, 7).changed
        assert not saved(store)


def assert_commits_after_failover(url, store, primary, fail_over):
    """The primary has an append-only file, and its replica has none."""
    with redis.Redis(port=primary.port) as admin:
        admin.config_set("appendonly", "yes")
    with open_likes(url, store) as (_, likes):
        likes.like(1, 7)
        assert not saved(store)
        fail_over()

        def is_accepted():
            with contextlib.suppress(FencepostError):
                return likes.like(1, 8).liked
            return False

        until_sync(is_accepted)
        assert 8 in saved(store)


@pytest.fixture
def stock_settings(monkeypatch):
    monkeypatch.setattr("support.servers.valkey.TEST_CONFIG", "conf")


@pytest.mark.usefixtures("stock_settings")
def test_like_is_committed_after_a_sentinel_failover(store):
    with SentinelDeployment(stable=True) as servers:
        with redis.Redis(port=servers.pair.replica.port) as admin:
            admin.config_set("appendonly", "no")
        assert_commits_after_failover(servers.url, store, servers.primary, servers.kill_primary)


@pytest.mark.usefixtures("stock_settings")
def test_like_is_committed_after_a_cluster_failover(store):
    with ClusterProcess(1, replicas=True) as cluster:

        def fail_over():
            cluster.execute(1, "CLUSTER", "FAILOVER", "TAKEOVER")
            until_sync(lambda: b"role:slave" in cluster.raw(0, "INFO", "replication"))

        assert_commits_after_failover(cluster.url, store, cluster.nodes[0], fail_over)


def test_allkeys_refuses_new_likes_and_still_saves_the_pending_ones(store):
    with ServerProcess() as server, open_likes(server.url, store) as (client, running):
        running.like(1, 7)
        client.command("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")

        def is_refused():
            with contextlib.suppress(Refused):
                return not running.like(1, 7)
            return True

        until_sync(is_refused)
        with open_likes(server.url, store) as (_, started):
            for call in (started.check, lambda: started.like(1, 8, durability="committed")):
                with pytest.raises(Refused, match="allkeys-lru"):
                    call()
            started.check(on_down="log")
            assert started.backlog().items == 1
            assert started.drain(30) == 0
            assert started.status(1, 7).liked


def test_hook_sends_its_job_and_a_user_is_forgotten_under_allkeys(store):
    with ServerProcess() as server, open_likes(server.url, store) as (client, earlier):
        earlier.like(1, 7)
        client.command("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        with Client.from_url(server.url, timeout=30) as later:
            queue = later.jobs("mail")
            hooked = store_on(store.engine, on_flush=lambda *_: queue.task("notify").send())
            likes = later.likes("posts", store=hooked, shards=1)
            assert likes.drain(5) == 0
            assert likes.forget_user(7) == 1
            assert queue.count().ready == 2


def test_like_of_a_job_is_committed_without_an_append_only_file(stock_server, store):
    with open_likes(stock_server.url, store) as (client, likes):
        queue = client.jobs("imports")

        @queue.job(retries=0)
        def import_like():
            likes.like(1, 7)

        import_like.send()
        queue.worker().run(burst=True)
        assert saved(store) == {7}
