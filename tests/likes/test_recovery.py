"""What a starting process does about lost data, a restored database and a newer format."""

import contextlib
import dataclasses
import logging
import sqlite3
import threading

import pytest

from fencepost import Client
from fencepost.errors import ConfigMismatch
from fencepost.journal.protocol import Incident
from fencepost.likes import LikeStatus, SqlLikes
from fencepost.likes.engine import reader
from fencepost.likes.scripts import SCRIPTS
from support.servers.valkey import ServerProcess
from support.worlds.likes import TABLES, add_item, rows_of


def incidents(caplog):
    warnings = [r.getMessage() for r in caplog.records if r.levelno >= logging.WARNING]
    return [incident for line in warnings for incident in Incident if incident.value in line]


@contextlib.contextmanager
def restored_afterwards(engine):
    with (
        contextlib.closing(sqlite3.connect(engine.url.database)) as live,
        contextlib.closing(sqlite3.connect(":memory:")) as backup,
    ):
        live.backup(backup)
        yield
        backup.backup(live)


async def test_ordinary_restart_keeps_the_cache_and_logs_nothing(open_likes, caplog):
    first = open_likes()
    await first.like(1, "ann", durability="committed")
    await first.like(1, "ann", durability="committed")  # This claims a token and commits nothing.
    second = open_likes()
    await second.check()
    assert await second.status(1, "ann") == LikeStatus(True, 1)
    assert (second.api.stats()["cold_loads"], incidents(caplog)) == (0, [])


async def test_each_loss_of_the_journal_is_logged_once(open_likes, client, namespace, caplog):
    await open_likes().check()
    likes = open_likes()
    for losses in (1, 2):
        client.command("DEL", *client.command("KEYS", f"{{{namespace}:*"))
        await likes.check()
        assert incidents(caplog) == [Incident.DATA_MISSING] * losses


@pytest.mark.parametrize(
    ("fsync", "expected"), [("always", []), ("everysec", [Incident.SERVER_CHANGED])]
)
def test_server_restart_warns_unless_every_write_was_synced(engine, caplog, fsync, expected):
    def start_application():
        with Client.from_url(server.url, timeout=30) as client:
            client.likes("posts", store=SqlLikes(engine, **TABLES)).check()
            # Make sure that the epoch records survive. The restart resets this setting.
            client.command("CONFIG", "SET", "appendfsync", "always")
            client.command("SET", "synced", 1)

    with ServerProcess("valkey", aof=fsync) as server:
        start_application()
        server.restart()
        start_application()
    assert incidents(caplog) == expected


@pytest.mark.parametrize("survives", [True, False])
def test_process_warns_after_a_restart_only_if_its_change_is_lost(engine, caplog, survives):
    with ServerProcess("valkey") as server, Client.from_url(server.url, timeout=30) as client:
        likes = client.likes("posts", store=SqlLikes(engine, **TABLES))
        likes.check()
        client.command("SAVE")
        likes.like(1, "ann")
        if survives:
            client.command("SAVE")
        server.restart()
        earlier = set(threading.enumerate())
        likes.check()
        for thread in set(threading.enumerate()) - earlier:
            if thread.name == "fencepost-spawn":  # It checks the acknowledged changes.
                thread.join()
    assert incidents(caplog) == []
    assert ("1 acknowledged changes to 1 items are lost" in caplog.text) != survives


async def like_then_restore(likes, engine):
    await likes.preload([1])  # A background load could otherwise flush after the restore.
    await likes.like(1, "ann")
    await likes.drain()
    with restored_afterwards(engine):
        await likes.like(1, "bob")
        await likes.drain()
        await likes.like(1, "cy")


async def test_restart_after_a_restore_discards_the_cache_and_keeps_the_journal(
    open_likes, engine, caplog
):
    await like_then_restore(open_likes(), engine)
    likes = open_likes()
    assert await likes.status(1, "bob") == LikeStatus(False, 2)
    assert (await likes.like(1, "bob")).changed
    await likes.drain()
    assert rows_of(engine, 1) == {"ann", "bob", "cy"}
    await open_likes().check()
    assert incidents(caplog) == [Incident.SOURCE_RESTORED]


async def test_read_flushes_after_a_restore_although_a_slow_statement_used_up_its_wait(
    open_likes, engine, monkeypatch
):
    await like_then_restore(open_likes(), engine)
    monkeypatch.setattr(reader, "_FLUSHER_WAIT", 0)
    monkeypatch.setattr(reader, "_LOCK_WAIT", 0)
    assert await open_likes().status(1, "bob") == LikeStatus(False, 2)


async def test_control_a_restore_goes_unnoticed_without_the_fencing_token(open_likes, engine):
    await like_then_restore(open_likes(), engine)
    store = SqlLikes(engine, **TABLES)
    store.committed_fence = None
    assert await open_likes(store).status(1, "bob") == LikeStatus(True, 3)


async def test_restore_detected_in_one_shard_discards_all_shards(open_likes, engine):
    before, items = open_likes(shards=4), range(1, 20)
    await before.check()
    add_item(engine, 2)
    with restored_afterwards(engine):
        await before.like(1, "ann", durability="committed")
        await before.delete_item(2)
        for item in items[2:]:
            add_item(engine, item)
        await before.status_many(items)
    likes = open_likes(shards=4)
    await likes.check()
    assert await likes.status_many(items) == dict.fromkeys((1, 2), LikeStatus(False, 0))


async def test_invalidate_all_handles_a_restore_that_a_later_flush_has_hidden(open_likes, engine):
    running = open_likes()
    await like_then_restore(running, engine)
    await running.drain()
    await running.unlike(1, "ann")
    assert await running.status(1, "bob") == LikeStatus(True, 2)  # The cache is stale.
    await open_likes().invalidate_all()
    assert await running.status(1, "bob") == LikeStatus(False, 1)
    assert rows_of(engine, 1) == {"cy"}


@pytest.mark.parametrize("name", ["*", "[a]", "H", "é:H:\\"])
def test_invalidate_all_affects_only_its_own_like_cache(client, engine, name):
    own, other = (
        client.likes(cache_name, store=SqlLikes(engine, **TABLES)) for cache_name in (name, "a")
    )
    for _ in range(2):
        assert own.preload([1]) == other.preload([1])
        own.invalidate_all()
    assert (own.stats()["cold_loads"], other.stats()["cold_loads"]) == (2, 1)


async def test_newer_journal_format_is_rejected_and_left_untouched(
    open_likes, client, engine, namespace
):
    def dump():
        return {
            key: client.command("DUMP", key) for key in client.command("KEYS", f"{{{namespace}:*")
        }

    running = open_likes(shards=1)
    await running.like(1, "ann")
    shard = running.api._shards[0]
    epoch = shard.store.epoch(shard.shard_id)
    client.command("HSET", shard.keys.epoch_record, "v", 3, "e", epoch + 1)
    before = dump()
    likes = open_likes(shards=1, on_down="raise")
    for operation in (
        likes.check,
        likes.drain,
        likes.repair,
        likes.invalidate_all,
        running.drain,
        lambda: running.like(1, "bob"),
        lambda: likes.status(1),
        lambda: likes.likers(1),
        lambda: likes.liked_by("ann", pending=True),
        lambda: likes.invalidate(1),
        lambda: likes.delete_item(1),
        lambda: likes.forget_user("ann"),
    ):
        with pytest.raises(ConfigMismatch, match="format '3'"):
            await operation()
    assert (dump(), rows_of(engine, 1), shard.store.epoch(shard.shard_id)) == (before, set(), epoch)


async def test_journal_without_a_format_field_keeps_its_pending_likes(open_likes, client, engine):
    running = open_likes(shards=1)
    await running.like(1, "ann")
    record = running.api._shards[0].keys.epoch_record
    likes = open_likes(shards=1)
    assert client.command("HDEL", record, "v") == 1
    assert (await likes.like(1, "bob")).count == 2
    assert await likes.status(1, "ann") == LikeStatus(True, 2)
    assert await likes.drain() == 0
    assert (rows_of(engine, 1), client.command("HGET", record, "v")) == ({"ann", "bob"}, b"2")


def restricted(old, new):
    """Emulate a managed server by changing what the scripts ask it."""
    scripts = {name: getattr(SCRIPTS, name) for name in ("look", "begin", "claim")}
    assert all(old in script.plain for script in scripts.values())
    changed = {name: s.with_text(s.plain.replace(old, new)) for name, s in scripts.items()}
    return dataclasses.replace(SCRIPTS, **changed)


@pytest.mark.parametrize("missing", ["'INFO'", "'run_id:(%S+)'", "'master_replid:(%S+)'"])
def test_journal_works_when_scripts_cannot_identify_the_server(make_lab, missing):
    lab = make_lab(scripts=restricted(missing, "'ABSENT'"))
    item = lab.item("ann")
    lab.like(item, "bob")
    lab.assert_likers(item, {"ann", "bob"})
