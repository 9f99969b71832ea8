"""A data folder remembers its settings, and its server restarts without losing durability."""

import contextlib
import os
import resource
import signal

import pytest
from click.testing import CliRunner

from fencepost import Client, OutcomeUnknown, Refused
from fencepost._core.commands import parse_map
from fencepost.cli import main
from fencepost.server import installation, start, supervisor
from fencepost.server.launcher import start_for_tests
from server.conftest import assert_stopped
from support.model_likes import ModelLikes


def crash(data):
    with start(data) as server:
        os.kill(server.pid, signal.SIGKILL)
        assert_stopped(data)


def fsync_policy(url):
    with Client.from_url(url, timeout=30) as client:
        return parse_map(client.command("CONFIG", "GET", "appendfsync"))[b"appendfsync"]


def test_server_syncs_each_write_whatever_its_folder_has_recorded(data):
    with start(data):
        (data / installation.RECORD).write_text('{"namespace": "shop", "fsync": "everysec"}')
        crash(data)
    with start(data) as server:
        assert fsync_policy(server.url) == b"always"
    assert installation.read(data).namespace == "shop"


def test_server_for_tests_does_not_wait_for_the_disk(data):
    with start_for_tests(data) as server:
        assert fsync_policy(server.url) == b"everysec"


@pytest.mark.parametrize(
    "tail",
    [bytes(70_000), b"*3\r\n$3\r\nSET\r\n$4\r\nkept\r\n$5\r\nto" + bytes(5)],
    ids=["after a command", "inside a value"],
)
def test_zeros_of_a_power_cut_are_dropped(data, tail):
    with start(data) as server, Client.from_url(server.url, timeout=30) as client:
        client.command("SET", "kept", b"ends with\0")
        crash(data)
    (log,) = [*data.glob("appendonlydir/*.incr.aof"), *data.glob("appendonly.aof")]
    log.write_bytes(log.read_bytes() + tail)
    (data / "format").write_bytes(bytes(2))
    with start(data) as server, Client.from_url(server.url, timeout=30) as client:
        assert client.command("GET", "kept") == b"ends with\0"


def test_zeros_in_the_checksum_of_a_snapshot_stay(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    snapshot = b"REDIS0009\xff" + bytes(8)
    (tmp_path / "appendonly.aof").write_bytes(snapshot)
    supervisor._trim_zeros()
    assert (tmp_path / "appendonly.aof").read_bytes() == snapshot


@pytest.mark.parametrize(("policy", "is_lost"), [(None, False), ("everysec", True)])
def test_write_that_the_disk_rejects_is_not_confirmed(data, policy, is_lost):
    if not hasattr(resource, "prlimit"):
        pytest.skip("needs prlimit")
    with start(data) as server, Client.from_url(server.url, timeout=30) as client:
        if policy:
            client.command("CONFIG", "SET", "appendfsync", policy)
        resource.prlimit(server.pid, resource.RLIMIT_FSIZE, (100_000, 100_000))
        confirmed = False
        with contextlib.suppress(OutcomeUnknown):
            confirmed = client.command("SET", "job", "x" * 200_000) == b"OK"
        with contextlib.suppress(ProcessLookupError):
            os.kill(server.pid, signal.SIGKILL)
        assert_stopped(data)
    with Client.embedded(data, timeout=30) as client:
        assert (confirmed and not client.command("EXISTS", "job")) == is_lost


@pytest.mark.parametrize(
    ("policy", "clean", "warns"),
    [("always", False, False), ("everysec", True, False), ("everysec", False, True)],
)
def test_only_a_crash_without_syncs_is_logged_as_a_possible_loss(
    data, caplog, policy, clean, warns
):
    store = ModelLikes({1: []})
    for run in range(3):
        with Client.embedded(data, timeout=30) as client:
            client.command("CONFIG", "SET", "appendfsync", policy)
            if run != 1:  # A clean run in between must not hide the crash.
                client.likes("posts", store=store).like(1, run)
                client.cache("titles", shards=1).behind(print, gate=None).set("1", "a")
            if run == 0 and not clean:
                crash(data)
        assert_stopped(data)
    assert ("may be lost" in caplog.text) == warns


def test_commands_use_the_folders_server_and_namespace(data):
    runner = CliRunner(env={"FENCEPOST_URL": f"unix://{data}/none", "FENCEPOST_NAMESPACE": None})
    with Client.embedded(data, namespace="shop", timeout=30) as client, client.lock("till"):
        client.jobs("mail").task("send").send()
        assert "till" in runner.invoke(main, ["locks", f"--data={data}"]).output
        assert "mail" in runner.invoke(main, ["jobs", f"--data={data}"]).output
        assert (
            "no queues" in runner.invoke(main, ["jobs", f"--data={data}", "--namespace=b"]).output
        )


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://app:hush@db/app",
        "postgresql://app@site:hush@/?#hush@db/app",
        "mysql+pymysql://db:3306/app?passwd=hush@hush&charset=utf8",
        "redis+sentinel://:hush@db,b/main?sentinel_password=hush",
        "unix:///run/db?password=hush",
    ],
)
def test_secrets_are_masked(url):
    assert "hush" not in installation.masked(url)
    assert "db" in installation.masked(url)


def test_moved_folder_uses_its_own_sqlite_file(tmp_path):
    (old := tmp_path / "old").mkdir()
    installation.update(old, database=installation.stored_database(old, f"sqlite:///{old}/a.db"))
    new = old.rename(tmp_path / "new")
    assert installation.database_url(new) == f"sqlite:///{new}/a.db"


def test_damaged_record_is_reported(tmp_path):
    (tmp_path / installation.RECORD).write_text('{"namespace": 1}')
    with pytest.raises(Refused, match=r"installation\.json"):
        installation.read(tmp_path)
