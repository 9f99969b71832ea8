"""A data folder remembers its settings, and its server restarts without losing durability."""

import os
import signal

import pytest
from click.testing import CliRunner

from fencepost import Client, Refused
from fencepost.cli import main
from fencepost.likes import LikeOptions
from fencepost.server import installation, start
from fencepost.testing.models.likes import ModelLikes
from server.conftest import assert_stopped


def crash(data):
    with start(data) as server:
        os.kill(server.pid, signal.SIGKILL)
        assert_stopped(data)


@pytest.mark.parametrize("durable", [True, False])
def test_fsync_policy_survives_a_crash(data, durable):
    options = LikeOptions(shards=1, replicas=0, replicated="aof") if durable else LikeOptions()
    with Client.embedded(data, timeout=30) as client:
        client.likes("posts", store=ModelLikes({1: []}), options=options).check()
        crash(data)
    with Client.embedded(data, timeout=30) as client:
        assert ("always" in str(client.command("CONFIG", "GET", "appendfsync"))) == durable


@pytest.mark.parametrize("clean", [True, False])
def test_only_a_crash_is_logged_as_a_possible_loss(data, caplog, clean):
    store = ModelLikes({1: []})
    for run in range(3):
        with Client.embedded(data, timeout=30) as client:
            client.command("PING")
            if run != 1:  # A clean run in between must not hide the crash.
                client.likes("posts", store=store).like(1, run)
                client.cache("titles", shards=1, on_down="raise").behind(print, gate=None).set(
                    "1", "a"
                )
            if run == 0 and not clean:
                crash(data)
        assert_stopped(data)
    assert ("may be lost" in caplog.text) != clean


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
    (tmp_path / installation.RECORD).write_text('{"fsync": "no"}')
    with pytest.raises(Refused, match=r"installation\.json"):
        installation.read(tmp_path)
