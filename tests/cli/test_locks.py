"""The ``fencepost locks`` command."""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterator
from typing import Any

import pytest
from click.testing import CliRunner, Result

from fencepost import Client
from fencepost._core.keys import lock_keys
from fencepost.cli import main
from fencepost.lock import protocol
from fencepost.lock.protocol import AcquireRequest


@pytest.fixture
def client(server_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    monkeypatch.setattr(protocol, "_STAY_MS", 600_000)  # Keep waiters queued for the whole test.
    # The namespace contains glob characters.
    with Client.from_url(server_url, namespace=f"t[{secrets.token_hex(4)}]*") as client:
        yield client


@pytest.fixture
def run(client: Client, server_url: str) -> Any:
    def one(*words: str, json: bool = False) -> Result:
        where = ["--url", server_url, "--namespace", client.namespace]
        return CliRunner().invoke(main, ["locks", *where, *(["--json"] if json else []), *words])

    return one


def test_lists_lock_holders(client: Client, run: Any) -> None:
    assert run().output == "nobody holds a lock in this namespace\n"
    long = "n" * 500
    leases = [
        client.lock(name, owner=f"owner of {name[:5]}").acquire() for name in ("b", "a{:", long)
    ]
    waiter = AcquireRequest("w", "w", 10.0, 5.0)
    client._server.run(client.lock("b")._place.take(waiter))
    rows = json.loads(run(json=True).output)
    assert [row["name"] for row in rows][:2] == ["a{:", "b"]
    assert rows[2]["name"].startswith("nnnn")
    assert [row["fence"] for row in rows] == [leases[n].fence for n in (1, 0, 2)]
    assert [row["waiters"] for row in rows] == [0, 1, 0]
    assert rows[1]["owner"] == "owner of b"
    assert all(0 < row["remaining"] <= 10 and row["held"] >= 0 for row in rows)
    text = run().output
    assert f"b: owner of b, fence {leases[0].fence}, for " in text
    assert "left, 1 wait" in text
    for lease in leases:
        lease.release()


def test_release_removes_the_holder(client: Client, run: Any) -> None:
    assert run("release", "x").exit_code == 1
    assert json.loads(run("release", "x", json=True).output) is None
    lease = client.lock("x", owner="me").acquire()
    told = run("release", "x")
    assert (told.exit_code, told.output) == (0, f"x is taken from me (fence {lease.fence})\n")
    assert client.lock("x").locked_by() is None
    assert not lease.release()


def test_lists_and_releases_semaphores_and_rwlocks(client: Client, run: Any) -> None:
    semaphore = client.semaphore("s", permits=5, owner="exporter")
    three, one = semaphore.acquire(weight=3), semaphore.acquire()
    readers = [client.rwlock("r", owner="reader").read().acquire() for _ in range(2)]
    writer = client.rwlock("w", owner="editor").write().acquire()
    client._server.run(semaphore._of(2).take(AcquireRequest("w", "w", 10.0, 5.0)))
    rows = json.loads(run(json=True).output)
    assert sorted((row["kind"], row["name"], row["weight"], row["mode"]) for row in rows) == [
        ("rwlock", "r", 1, "read"),
        ("rwlock", "r", 1, "read"),
        ("rwlock", "w", 1, "write"),
        ("semaphore", "s", 1, ""),
        ("semaphore", "s", 3, ""),
    ]
    # Tokens are per name, so two names can have the same token.
    waiters = {(row["name"], row["fence"]): row["waiters"] for row in rows}
    assert waiters == {
        ("s", three.fence): 1,
        ("s", one.fence): 1,
        **{("r", reader.fence): 0 for reader in readers},
        ("w", writer.fence): 0,
    }
    text = run().output
    assert f"s: exporter (3 of a semaphore), fence {three.fence}, for " in text
    assert f"r: reader (reads), fence {readers[0].fence}" in text
    assert f"w: editor (writes), fence {writer.fence}" in text
    told = run("release", "s", "--kind", "semaphore", "--fence", str(one.fence))
    assert told.output == f"s is taken from exporter (fence {one.fence})\n"
    assert run("release", "s", "--kind", "semaphore", "--fence", "7").exit_code == 1
    assert run("release", "w", "--fence", "7").exit_code == 2
    told = run("release", "r", "--kind", "rwlock", json=True)
    assert {row["fence"] for row in json.loads(told.output)} == {one.fence for one in readers}
    assert not readers[0].release()
    assert three.release()
    assert writer.release()


def test_errors_are_reported_without_a_traceback(server_url: str) -> None:
    told = CliRunner().invoke(main, ["locks", "--url", "nonsense://"])
    assert told.exit_code == 1
    assert told.output.startswith("Error: a server URL begins with")
    told = CliRunner().invoke(main, ["locks"], env={"FENCEPOST_URL": ""})
    assert told.exit_code == 2


def test_url_is_required_except_for_help() -> None:
    for words in (["locks", "release", "--help"], ["jobs", "stats", "--help"]):
        told = CliRunner().invoke(main, words, env={"FENCEPOST_URL": None})
        assert (told.exit_code, told.output.startswith("Usage:")) == (0, True)
    for words in (["locks", "release", "x"], ["locks"], ["leaders"], ["top"], ["jobs"]):
        told = CliRunner().invoke(main, words, env={"FENCEPOST_URL": None})
        assert told.exit_code == 2
        assert "say which server: --url, or FENCEPOST_URL" in told.output


def test_common_options_can_follow_the_subcommand(client: Client, server_url: str) -> None:
    lease = client.lock("--json", owner="me").acquire()
    where = [f"--url={server_url}", "--namespace", client.namespace, "--json"]
    told = CliRunner().invoke(main, ["locks", "release", *where, "--", "--json"])
    assert json.loads(told.output)["fence"] == lease.fence
    told = CliRunner().invoke(main, ["jobs", "stats", "mail", *where])
    assert json.loads(told.output)["queue"] == "mail"
    told = CliRunner().invoke(main, ["jobs", "stats", "mail", "--url"])
    assert (told.exit_code, "requires an argument" in told.output) == (2, True)


def test_a_long_name_is_released_as_it_is_shown(client: Client, run: Any) -> None:
    long = "{invoices}" * 50
    leases = [client.lock(long).acquire(), client.semaphore(long, permits=2).acquire()]
    for row in json.loads(run(json=True).output):
        told = run("release", row["name"], "--kind", row["kind"])
        assert (told.exit_code, told.output.split(" is taken from ")[0]) == (0, row["name"])
    assert not any(lease.release() for lease in leases)


def test_foreign_key_does_not_hide_other_locks(client: Client, run: Any, server_url: str) -> None:
    for foreign in ("x", "election:x"):
        client.command("RPUSH", lock_keys(client.namespace, foreign).lock, "theirs")
    where = ["--url", server_url, "--namespace", client.namespace]
    with client.lock("y") as lease, client.election("e", identity="me").lead() as term:
        told = run(json=True)
        leaders = CliRunner().invoke(main, ["leaders", *where])
    assert [row["fence"] for row in json.loads(told.stdout)] == [term.fence, lease.fence]
    assert "x is left out, " in told.stderr
    assert (leaders.exit_code, leaders.stdout[:7]) == (0, "e: me, ")
