"""The ``fencepost leaders`` command."""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterator
from typing import Any

import pytest
from click.testing import CliRunner, Result

from fencepost import Client
from fencepost.cli import main


@pytest.fixture
def client(server_url: str) -> Iterator[Client]:
    # The namespace contains glob characters.
    with Client.from_url(server_url, namespace=f"t[{secrets.token_hex(4)}]*") as client:
        yield client


@pytest.fixture
def run(client: Client, server_url: str) -> Any:
    def make(command: str = "leaders", json: bool = False) -> Result:
        where = ["--url", server_url, "--namespace", client.namespace]
        return CliRunner().invoke(main, [command, *where, *(["--json"] if json else [])])

    return make


def test_lists_leaders(client: Client, run: Any) -> None:
    assert client.namespace in run().output
    assert json.loads(run(json=True).output) == []
    nightly = client.election("nightly", identity="db1", metadata={"version": "3", "port": "80"})
    escaped = client.election("a{:", identity="db2", ttl=600, renew_deadline=400)
    long = client.election("n" * 500, identity="db3")
    with (
        nightly.lead() as term,
        escaped.lead() as other,
        long.lead(),
        client.lock("no election", owner="me"),
    ):
        rows = json.loads(run(json=True).output)
        assert [row["identity"] for row in rows] == ["db2", "db1", "db3"]
        assert [row["name"] for row in rows][:2] == ["a{:", "nightly"]
        assert rows[2]["name"].startswith("nnnn")
        assert [row["fence"] for row in rows][:2] == [other.fence, term.fence]
        assert [row["ttl"] for row in rows] == [600, 15, 15]  # Each leader reports its own ttl.
        assert rows[1]["metadata"] == {"version": "3", "port": "80"}
        for row in rows:
            assert row["since"] <= row["until"]
            assert 0 < row["remaining"] <= row["ttl"]
        text = run().output
        assert f"nightly: db1, fence {term.fence}, since 20" in text
        assert "s, port=80, version=3\n" in text
        # The lock listing shows the identity instead of the encoded metadata.
        assert f"election:nightly: db1, fence {term.fence}" in run("locks").output
    assert client.namespace in run().output


def test_plain_lock_holder_is_listed(client: Client, run: Any) -> None:
    with client.lock("election:x", owner="maintenance"):
        [row] = json.loads(run(json=True).output)
        assert (row["name"], row["identity"], row["metadata"]) == ("x", "maintenance", {})


def test_errors_are_reported_without_a_traceback() -> None:
    result = CliRunner().invoke(main, ["leaders", "--url", "nonsense://"])
    assert result.exit_code == 1
    assert result.output.startswith("Error: ")
