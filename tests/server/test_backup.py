"""Backup and restore of a data folder that is in use."""

import contextlib
import json
import shlex
import sqlite3
import threading
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis
import sqlalchemy as sa
from click.testing import CliRunner

from fencepost import Client, ConfigMismatch, Refused, Unavailable
from fencepost.cli import backup as cli
from fencepost.cli import main
from fencepost.likes import SqlLikes
from fencepost.server import backup as backup_module
from fencepost.server import installation, launcher, start
from fencepost.server.backup import backup
from fencepost.server.restore import restore
from server.conftest import assert_stopped
from server.processes import eventually
from support.require import require
from support.servers.valkey import MATRIX, find_binary

metadata = sa.MetaData()
posts = sa.Table(
    "posts", metadata, sa.Column("id", sa.Integer, primary_key=True), sa.Column("total", sa.Integer)
)
rows = sa.Table(
    "likes",
    metadata,
    sa.Column("activity_id", sa.Integer, primary_key=True),
    sa.Column("user_id", sa.String, primary_key=True),
    sa.Column("liked_at", sa.DateTime),
)


@contextlib.contextmanager
def application(data):
    """Run an application with the folder layout of ``fencepost serve``, and yield its likes."""
    with start(data / "server"), Client.embedded(data / "server", timeout=30) as client:
        engine = sa.create_engine(f"sqlite:///{data}/app.sqlite3?timeout=30")
        with engine.begin() as connection:
            connection.exec_driver_sql("PRAGMA journal_mode = WAL")
            metadata.create_all(connection)
            connection.exec_driver_sql("INSERT OR IGNORE INTO posts VALUES (1, 0)")
        store = SqlLikes(engine, item=posts.c.id, count=posts.c.total, likes=rows)
        store.create_tables()
        yield client.likes("posts", store=store)
    engine.dispose()  # Until the client is closed, a background load can open a connection.
    assert_stopped(data / "server")


def connect(data):
    return contextlib.closing(
        sqlite3.connect(data / "app.sqlite3", timeout=0, isolation_level=None)
    )


def likers(data):
    """Return the users who like the post, after checking that cache, rows and count agree."""
    with application(data) as likes, connect(data) as db:
        shown = likes.status(1).count
        likes.drain()
        users = {user for (user,) in db.execute("SELECT user_id FROM likes")}
        assert shown == len(users) == db.execute("SELECT total FROM posts").fetchone()[0]
    return users


@pytest.fixture
def archive(data):
    """A backup with one like in SQL and one in the journal. A third like follows the backup."""
    path = data.parent / "backup.zip"
    with application(data) as likes:
        installation.update(data, namespace="shop")
        installation.update(data / "server", namespace="inner")
        (data / "secret").write_text("session key")
        likes.like(1, "flushed")
        likes.like(1, "unliked")
        likes.drain()
        likes.unlike(1, "unliked")
        likes.like(1, "pending")
        backup(data, path)
        likes.like(1, "later")
    return path


def test_restore_into_a_new_folder(data, archive):
    copy = data.with_name("copy")
    assert restore(archive, copy) is None
    assert likers(copy) == {"flushed", "pending"}
    assert (copy / "secret").read_text() == "session key"
    assert installation.read(copy).namespace == "shop"
    assert installation.read(copy / "server").namespace == "inner"
    assert {path.stat().st_mode & 0o077 for path in (archive, copy, copy / "secret")} == {0}


def test_existing_data_is_replaced_only_with_force_and_is_kept(data, archive):
    with pytest.raises(Refused, match="--force"):
        restore(archive, data)
    previous = restore(archive, data, force=True)
    assert likers(data) == {"flushed", "pending"}
    assert likers(previous) == {"flushed", "pending", "later"}


@pytest.mark.parametrize("configured", [False, True])
def test_unreadable_snapshot_changes_nothing_and_sql_alone_is_offered(data, archive, configured):
    with zipfile.ZipFile(archive) as file:
        contents = {name: file.read(name) for name in file.namelist()}
    contents["server/appendonly.aof"] = b"REDIS0099\xfa\x09redis-ver\x0699.0.0"
    with zipfile.ZipFile(archive, "w") as file:
        for name, content in contents.items():
            file.writestr(name, content)
    runner = CliRunner(env={"FENCEPOST_SERVER": str(find_binary("valkey")) if configured else None})
    result = runner.invoke(cli.restore, [str(archive), f"--data={data}-new"])
    assert result.exit_code == 1
    assert all(text in result.output for text in ("Redis 99.0", "--sql-only", "not reached SQL"))
    assert not Path(f"{data}-new").exists()
    result = runner.invoke(cli.restore, [str(archive), f"--data={data}", "--force", "--sql-only"])
    assert result.exit_code == 0, result.output
    assert likers(data) == {"flushed", "unliked"}


def test_corrupt_database_can_be_replaced(data, archive):
    (data / "app.sqlite3").write_bytes(b"garbage" * 1000)
    restore(archive, data, force=True)
    assert likers(data) == {"flushed", "pending"}


def test_folder_in_use_is_not_replaced(data, archive, monkeypatch):
    monkeypatch.setattr(launcher, "STOP_GRACE", 0)
    with start(data / "server"), pytest.raises(Refused, match=r"server .* in use"):
        restore(archive, data, force=True)
    assert_stopped(data / "server")
    monkeypatch.setattr(launcher, "STOP_GRACE", 30)
    with connect(data) as db:
        db.execute("SELECT * FROM posts").fetchall()
        with pytest.raises(Refused, match="sqlite3 is in use"):
            restore(archive, data, force=True)
    assert "later" in likers(data)


def test_interrupted_restore_blocks_start_until_it_is_repeated(data, archive, monkeypatch):
    other = data.parent / "other"  # A command without --data would replace this site's likes.
    monkeypatch.setenv("FENCEPOST_DATA", str(other))
    with application(other) as likes:
        likes.like(1, "neighbour")
    rename = Path.rename

    def fail_at_snapshot(path, target):
        if path.name == "appendonly.aof":
            raise OSError("disk failure")
        return rename(path, target)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", fail_at_snapshot)
        with pytest.raises(Unavailable):
            restore(archive, data, force=True)
    with pytest.raises(Refused, match="restore") as refusal:
        start(data / "server")
    _, *printed = shlex.split(str(refusal.value).split("`")[1])
    arguments = [str(archive) if word == "ARCHIVE" else word for word in printed]
    result = CliRunner().invoke(main, arguments)
    assert result.exit_code == 0, result.output
    assert likers(data) == {"flushed", "pending"}
    assert likers(other) == {"neighbour"}


def test_invalid_backups_change_nothing(data, archive):
    content = archive.read_bytes()
    for damaged in (b"", content[:-100], content[:400] + bytes(8) + content[408:]):
        archive.write_bytes(damaged)
        with pytest.raises(Refused, match="damaged"):
            restore(archive, data, force=True)
    for version, error in ((1, Refused), (2, ConfigMismatch)):
        names = ["appendonly.aof", "../outside.db"]
        with zipfile.ZipFile(archive, "w") as file:
            file.writestr("manifest.json", json.dumps({"format": version, "files": names}))
            for name in names:
                file.writestr(name, "")
        with pytest.raises(error):
            restore(archive, data, force=True)
    assert "later" in likers(data)


def test_backup_under_traffic_has_every_acknowledged_like(data):
    acknowledged, stop = [], threading.Event()

    def like_until_stopped():
        while not stop.is_set():
            user = str(len(acknowledged))
            likes.like(1, user)
            acknowledged.append(user)

    with application(data) as likes, likes.flusher(), ThreadPoolExecutor() as pool:
        traffic = pool.submit(like_until_stopped)
        try:
            eventually(lambda: len(acknowledged) > 300, "likes arrive")
            expected = len(acknowledged)
            backup(data, data.parent / "backup.zip")
        finally:
            stop.set()
        traffic.result()
    restore(data.parent / "backup.zip", data, force=True)
    restored = likers(data)
    assert len(restored) >= expected
    assert restored == set(acknowledged[: len(restored)])


@pytest.mark.parametrize("locked", [True, False], ids=["with_write_lock", "negative_control"])
def test_nothing_commits_between_the_two_snapshots(data, monkeypatch, locked):
    """A row that moves from SQL to the server in that gap, as outbox rows do, would be in neither."""
    bgsave = redis.Redis.bgsave

    def bgsave_then_delete(self, **options):
        bgsave(self, **options)
        with connect(data) as db, contextlib.suppress(sqlite3.OperationalError):
            db.execute("DELETE FROM posts")

    monkeypatch.setattr(redis.Redis, "bgsave", bgsave_then_delete)
    if not locked:
        monkeypatch.setattr(backup_module, "_lock_for_writing", lambda connection: None)
    with application(data):
        backup(data, data.parent / "backup.zip")
    restore(data.parent / "backup.zip", data, force=True)
    with connect(data) as db:
        assert bool(db.execute("SELECT * FROM posts").fetchall()) == locked


@pytest.mark.parametrize("name", MATRIX)
def test_commands_on_a_library_folder_during_an_aof_rewrite(data, monkeypatch, name):
    require(name, find_binary(name) is not None)
    monkeypatch.setenv("FENCEPOST_SERVER", str(find_binary(name)))
    runner = CliRunner(env={"FENCEPOST_URL": None, "FENCEPOST_DATABASE": None})
    args = [str(data.parent / "backup.zip"), "--data", str(data)]
    assert runner.invoke(cli.backup, args).exit_code == 1
    assert not data.exists()
    with Client.embedded(data, timeout=30) as client:
        client.command("SET", "key", "before")
        client.command("BGREWRITEAOF")
        result = runner.invoke(cli.backup, args)
        assert result.exit_code == 0, result.output
        client.command("SET", "key", "after")
        assert "exists" in runner.invoke(cli.backup, args).output
    assert_stopped(data)
    assert runner.invoke(cli.restore, [*args, "--force"]).exit_code == 0
    for starts in (1, 2):  # The first start converts the snapshot to the server's own layout.
        with Client.embedded(data, timeout=30) as client:
            assert client.command("GET", "key") == b"before"
            assert client.command("INCR", "starts") == starts
        assert_stopped(data)


@pytest.mark.parametrize("variable", ["FENCEPOST_URL", "FENCEPOST_DATABASE"])
def test_backup_that_would_miss_external_data_is_rejected(data, variable):
    env = {"FENCEPOST_URL": None, variable: f"unix://{data}/external"}
    result = CliRunner(env=env).invoke(cli.backup, [str(data / "b.zip"), "--data", str(data)])
    assert result.exit_code == 1
    assert variable in result.output


@pytest.mark.parametrize("databases", [[], ["app.sqlite3"]], ids=["without SQL", "with SQL"])
def test_sql_part_is_offered_only_if_the_backup_has_one(tmp_path, monkeypatch, databases):
    archive, names = tmp_path / "backup.zip", [backup_module.SNAPSHOT, *databases]
    with zipfile.ZipFile(archive, "w") as files:
        files.writestr(backup_module.MANIFEST, json.dumps({"format": 1, "files": names}))
        for name in names:
            files.writestr(name, "")
    monkeypatch.setenv("FENCEPOST_SERVER", str(tmp_path / "missing"))
    result = CliRunner().invoke(main, ["restore", str(archive), "--data", str(tmp_path / "data")])
    assert "cannot read the Redis data" in result.output
    assert ("--sql-only" in result.output) == bool(databases)
