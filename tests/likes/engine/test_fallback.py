"""Reads that the cache cannot answer, because a flush is stuck or Redis is down."""

import socket
import threading
from pathlib import Path
from urllib.parse import urlparse

import pytest
import redis
import sqlalchemy as sa

from fencepost import (
    ClientClosed,
    ConfigMismatch,
    FencepostError,
    OutcomeUnknown,
    Overloaded,
    Refused,
    Unavailable,
    UnknownItem,
)
from fencepost.likes import LikeOptions, LikeStatus, SqlLikes
from fencepost.likes.engine import reader
from fencepost.likes.protocol import layout
from fencepost.wire import health
from support.servers.valkey import ServerProcess
from support.until import until
from support.worlds.likes import TABLES, add_item, rows_of

REJECT_FLUSHES = """CREATE TRIGGER broken BEFORE UPDATE OF fence ON fencepost_fence
    BEGIN SELECT RAISE(ABORT, 'broken'); END"""


def run(engine, statement):
    with engine.begin() as connection:
        connection.exec_driver_sql(statement)


@pytest.fixture
def own_server():
    with ServerProcess("valkey") as server:
        yield server


async def change(likes, engine):
    """Save a like of each of two items, and leave three changes of item 1 pending."""
    add_item(engine, 2)
    for item in (1, 2):
        await likes.like(item, "old", durability="committed")
    await likes.unlike(1, "old")
    await likes.like(1, "ann")
    await likes.like(1, "bob")


async def test_pending_changes_are_read_while_the_database_rejects_flushes(open_likes, engine):
    likes = open_likes()
    await change(likes, engine)
    run(engine, REJECT_FLUSHES)
    await likes.invalidate_all()

    assert await likes.status(1, "ann") == LikeStatus(True, 2)
    assert await likes.status(1) == LikeStatus(False, 2)
    page = await likes.status_many([2, 9, 1, 2], "old")
    assert [*page.items()] == [(2, LikeStatus(True, 1)), (1, LikeStatus(False, 2))]
    assert rows_of(engine, 1) == {"old"}
    with pytest.raises(Unavailable, match="broken"):
        await likes.like(1, "cy")


async def test_control_read_fails_without_the_fallback(open_likes, engine, monkeypatch):
    monkeypatch.setattr(reader, "_MAX_PENDING", 2)
    likes = open_likes()
    await change(likes, engine)
    run(engine, REJECT_FLUSHES)
    await likes.invalidate_all()
    with pytest.raises(Unavailable, match="broken"):
        await likes.status(1, "ann")


async def test_change_flushed_after_the_journal_was_read_counts_once(open_likes, engine):
    class FlushesFirst(SqlLikes):
        def statuses(self, request):
            if len(request.pairs) > 2:  # Only the fallback asks about the pending users.
                run(engine, "DROP TRIGGER broken")
                run(engine, "INSERT INTO activities_likes (activity_id, user_id) VALUES (1, 'ann')")
                run(engine, "UPDATE activities SET like_count = 2 WHERE id = 1")
            return super().statuses(request)

    likes = open_likes(FlushesFirst(engine, **TABLES), memory=0)
    await change(likes, engine)
    run(engine, REJECT_FLUSHES)
    await likes.invalidate_all()
    assert await likes.status(1, "bob") == LikeStatus(True, 2)
    assert rows_of(engine, 1) == {"old", "ann"}


async def test_reads_work_after_a_restart_while_the_database_is_read_only(
    open_likes, engine, own_server
):
    likes = open_likes(url=own_server.url, shards=1)
    await likes.like(1, "ann", durability="committed")
    sa.event.listen(engine, "connect", lambda db, _: db.execute("PRAGMA query_only = ON"))
    engine.dispose()
    own_server.restart(empty=True)
    assert await likes.status(1, "ann") == LikeStatus(True, 1)
    assert await likes.status_many([1, 9]) == {1: LikeStatus(False, 1)}


async def test_drifted_count_includes_the_viewer_in_an_outage_too(open_likes, engine, own_server):
    run(engine, "INSERT INTO activities_likes (activity_id, user_id) VALUES (1, 'ann')")
    likes = open_likes(url=own_server.url, on_down="load", trust_count=True)
    assert await likes.status(1, "ann") == LikeStatus(True, 1)
    own_server.kill()
    assert await likes.status(1, "ann") == LikeStatus(True, 1)
    assert await likes.status(1, "bob") == LikeStatus(False, 0)


@pytest.mark.parametrize(
    "waits", [pytest.param(True, marks=pytest.mark.essential), False], ids=["protected", "control"]
)
async def test_first_like_after_an_outage_shows_in_the_next_read(
    open_likes, own_server, monkeypatch, waits
):
    may_recover = threading.Event()
    recover = health.Health._recover
    wait_for_recovery = health.Health.wait_for_recovery

    def recover_late(self, *args):
        if may_recover.is_set():
            recover(self, *args)

    async def allow_and_wait(self, *args):
        if waits:
            may_recover.set()
            await wait_for_recovery(self, *args)

    monkeypatch.setattr(health, "_RECOVERY_WAIT", 60)
    monkeypatch.setattr(health.Health, "_recover", recover_late)
    monkeypatch.setattr(health.Health, "wait_for_recovery", allow_and_wait)
    monkeypatch.setattr(health.Health, "grace", 0.1)
    likes = open_likes(url=own_server.url, on_down="load", retry_invalidations=True)
    await likes.check()
    own_server.kill()
    await likes.invalidate(2)  # The outage lasts until this has been repeated.
    own_server.restart(empty=True)

    assert (await likes.like(1, "ann")).changed
    assert (await likes.status(1, "ann")).liked is waits
    may_recover.set()


async def test_owed_invalidations_are_repeated_together(open_likes, own_server, monkeypatch):
    dropped = []
    drop = layout.drop

    async def drop_and_count(io, items, *rest):
        await drop(io, items, *rest)
        dropped.append(len(items))

    monkeypatch.setattr(layout, "drop", drop_and_count)
    monkeypatch.setattr(health.Health, "grace", 0.1)
    likes = open_likes(url=own_server.url, retry_invalidations=True)
    await likes.check()
    own_server.kill()
    for item in range(50):
        await likes.invalidate(item)
    own_server.restart(empty=True)
    await until(lambda: dropped)
    assert dropped[0] == 50


async def test_failed_snapshot_is_not_repeated(open_likes, engine):
    reads = []

    class Down(SqlLikes):
        def snapshot(self, *request):
            reads.append(request)
            raise Unavailable("the database is down")

    with pytest.raises(Unavailable, match="the database is down"):
        await open_likes(Down(engine, **TABLES)).status(1, "ann")
    assert len(reads) == 1


async def test_store_without_batched_snapshots_never_guesses_a_count(open_likes, engine):
    class Separate(SqlLikes):
        def snapshot(self, *request):
            return super().snapshot(*request)

    likes = open_likes(Separate(engine, **TABLES))
    await change(likes, engine)
    run(engine, REJECT_FLUSHES)
    await likes.invalidate_all()
    with pytest.raises((Unavailable, Overloaded), match="broken"):
        await likes.status(1, "ann")


async def test_on_down_load_reads_sql_until_redis_is_back(open_likes, engine, own_server, caplog):
    likes = open_likes(url=own_server.url, on_down="load", client={"reconnect_timeout": 0.01})
    await change(likes, engine)
    own_server.kill()

    for _ in range(2):  # The answers are the same before and after the outage is known.
        assert await likes.status(1, "old") == LikeStatus(True, 1)
        assert await likes.status_many([9, 2], "ann") == {2: LikeStatus(False, 1)}
        assert (await likes.likers(1)).items == ["old"]
        assert sorted((await likes.liked_by("old", pending=True)).items) == [1, 2]
        with pytest.raises(UnknownItem):
            await likes.status(9)
    assert likes.api._client._health.failing
    assert caplog.text.count("reading SQL without the pending changes") == 1
    with pytest.raises(Unavailable):
        await likes.like(2, "ann")

    own_server.start()
    await likes.like(2, "ann")
    assert await likes.status(2, "ann") == LikeStatus(True, 2)
    assert rows_of(engine, 2) == {"old"}


async def test_reads_can_raise_while_redis_is_down(open_likes, engine, own_server):
    likes = open_likes(url=own_server.url, on_down="raise", client={"reconnect_timeout": 0.01})
    await change(likes, engine)
    own_server.kill()
    for read in (lambda: likes.status(1), lambda: likes.status_many([1]), lambda: likes.likers(1)):
        with pytest.raises((Unavailable, OutcomeUnknown)):
            await read()


@pytest.mark.parametrize("url", ["redis+cluster://{}", "redis+sentinel://{}/primary"])
async def test_process_that_starts_during_an_outage_reads_sql(open_likes, url):
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        url = url.format(f"127.0.0.1:{refusing.getsockname()[1]}")
        likes = open_likes(url=url, on_down="load", client={"reconnect_timeout": 0.01})
        assert await likes.status_many([1], "ann") == {1: LikeStatus(False, 0)}


async def test_closed_client_does_not_fall_back(open_likes):
    likes = open_likes(on_down="load")
    client = likes.api._client
    await client.aclose() if hasattr(client, "aclose") else client.close()
    with pytest.raises(ClientClosed):
        await likes.status(1)


def test_on_down_is_validated():
    with pytest.raises(Refused, match="on_down"):
        LikeOptions(on_down="sql")


async def test_invalidation_in_an_outage_is_applied_when_the_server_returns(
    open_likes, engine, own_server
):
    settings = {"reconnect_timeout": 0.01}
    likes = open_likes(url=own_server.url, client=settings)
    without_retries = open_likes(url=own_server.url, client=settings, retry_invalidations=False)
    await likes.preload([1])
    path = Path(urlparse(own_server.url).path)
    with redis.Redis.from_url(own_server.url, single_connection_client=True) as admin:
        path.rename(path.with_name("hidden"))  # The server keeps its data and its identity.
        try:
            admin.client_kill_filter(_type="normal")
            run(engine, "INSERT INTO activities_likes (activity_id, user_id) VALUES (1, 'ann')")
            run(engine, "UPDATE activities SET like_count = 1")
            await likes.invalidate(1)
            with pytest.raises(Unavailable):
                await without_retries.invalidate(1)
        finally:
            path.with_name("hidden").rename(path)
    await until(lambda: not likes.api._client._health.failing)
    assert await likes.status(1, "ann") == LikeStatus(True, 1)


UNUSABLE = {
    "OOM": ("CONFIG", "SET", "maxmemory", "1"),
    "NOREPLICAS": ("CONFIG", "SET", "min-replicas-to-write", "1"),
    "'evalsha'": ("ACL", "SETUSER", "default", "-@scripting"),
    "access a key": ("ACL", "SETUSER", "default", "resetkeys"),
}


async def assert_reads_show_anns_like(likes):
    for _ in range(2):
        assert await likes.status_many([1, 9], "ann") == {1: LikeStatus(True, 1)}
        assert (await likes.likers(1)).items == ["ann"]
        assert (await likes.liked_by("ann", pending=True)).items == [1]
        with pytest.raises(Refused, match="must be"):
            await likes.status(1.5)


@pytest.mark.parametrize("reason", UNUSABLE)
async def test_reads_use_sql_whatever_makes_the_server_unusable(
    open_likes, engine, own_server, caplog, reason
):
    run(engine, "INSERT INTO activities_likes (activity_id, user_id) VALUES (1, 'ann')")
    run(engine, "UPDATE activities SET like_count = 1")
    with redis.Redis.from_url(own_server.url) as admin:
        admin.execute_command(*UNUSABLE[reason])
    likes = open_likes(url=own_server.url, on_down="load")
    await assert_reads_show_anns_like(likes)
    assert reason in caplog.text or reason == "OOM"  # A full server still opens shards.
    with pytest.raises(FencepostError, match=reason):
        await likes.like(1, "bob")


async def test_reads_use_sql_while_another_server_has_the_database(
    open_likes, engine, own_server, caplog, monkeypatch
):
    monkeypatch.setattr(reader, "REFUSAL_PAUSE", 3600)
    await open_likes().like(1, "ann", durability="committed")
    likes = open_likes(url=own_server.url, on_down="load")
    await assert_reads_show_anns_like(likes)
    assert caplog.text.count("processes of another server") == 1

    with redis.Redis.from_url(own_server.url) as admin:
        admin.config_resetstat()
        await likes.status(1)
        assert "cmdstat_evalsha" not in admin.info("commandstats")  # No page repeats the checks.
    strict = open_likes(url=own_server.url, on_down="raise")
    for call in (likes.check, lambda: likes.like(1, "bob"), lambda: strict.status(1)):
        with pytest.raises(ConfigMismatch):
            await call()


async def test_reads_use_sql_with_a_wrong_number_of_shards(open_likes):
    await open_likes().like(1, "ann", durability="committed")
    await assert_reads_show_anns_like(open_likes(shards=3, on_down="load"))


async def test_pending_changes_are_read_from_a_server_with_unsafe_settings(open_likes, own_server):
    await open_likes(url=own_server.url).like(1, "ann")
    with redis.Redis.from_url(own_server.url) as admin:
        admin.config_set("maxmemory-policy", "allkeys-lru")
    await assert_reads_show_anns_like(open_likes(url=own_server.url, on_down="load"))
