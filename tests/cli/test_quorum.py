"""The ``fencepost quorum`` command."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest
from click.testing import CliRunner, Result

from fencepost import ConfigMismatch, Quorum
from fencepost.cli import main
from support.require import require
from support.servers.valkey import ServerProcess, find_binary


@pytest.fixture(scope="module")
def servers() -> Iterator[list[ServerProcess]]:
    require("valkey", find_binary("valkey") is not None)
    with ExitStack() as stack:
        yield [stack.enter_context(ServerProcess("valkey")) for _ in range(3)]


@pytest.fixture
def run(servers: list[ServerProcess], namespace: str) -> Any:
    def invoke(command: str, *options: str, answer: str | None = None, urls: int = 3) -> Result:
        where = [server.url for server in servers[:urls]]
        args = ["quorum", command, *where, "--namespace", namespace, *options]
        return CliRunner().invoke(main, args, input=answer)

    return invoke


def test_init_ends_the_quarantine_after_confirmation(
    run: Any, servers: list[ServerProcess], namespace: str
) -> None:
    result = run("status")
    assert result.exit_code == 1
    assert result.output.count("not voting: quarantined") == 3
    declined = run("init", answer="n\n")
    assert declined.exit_code == 1
    assert run("status").exit_code == 1  # Nothing was changed.
    result = run("init", answer="y\n")
    assert result.exit_code == 0, result.output
    assert result.output.count(": voting, highest fence 1") == 3
    rows = json.loads(run("status", "--json").output)
    assert [row["votes"] for row in rows] == [True] * 3
    with Quorum.from_urls([item.url for item in servers], namespace=namespace) as quorum:
        assert quorum.lock("x").acquire(wait=0).release()


def test_max_ttl_changes_only_on_request(run: Any) -> None:
    assert run("init", "--yes").exit_code == 0
    result = run("init", "--yes", "--max-ttl", "60")
    assert result.exit_code == 1
    assert result.output.count("not voting: set up with max_ttl 30 s") == 3
    assert run("init", "--yes", "--max-ttl", "60", "--force").exit_code == 0
    assert run("status", "--max-ttl", "60").exit_code == 0


def test_printed_command_changes_the_max_ttl_of_one_namespace(
    run: Any, servers: list[ServerProcess], namespace: str
) -> None:
    urls = [server.url for server in servers]
    assert run("init", "--yes").exit_code == 0
    assert run("init", "--yes", "--namespace", "fp").exit_code == 0
    with Quorum.from_urls(urls, namespace=namespace, max_ttl=60, timeout=30) as quorum:
        with pytest.raises(ConfigMismatch) as mismatch:
            quorum.lock("x").acquire(wait=0)
        printed = str(mismatch.value).split("`")[1]
        command = printed.replace("NAMESPACE", namespace).replace("URL...", " ".join(urls))
        assert CliRunner().invoke(main, command.split()[1:], input="y\n").exit_code == 0
        assert quorum.lock("x").acquire(wait=0).release()
    assert run("status", "--namespace", "fp").exit_code == 0  # It still has the default max_ttl.


def test_init_accepts_a_single_server(run: Any) -> None:
    assert run("init", "--yes", urls=1).exit_code == 0


def test_errors_are_reported_without_a_traceback(run: Any, servers: list[ServerProcess]) -> None:
    result = CliRunner().invoke(main, ["quorum", "status", "nonsense://"])
    assert result.exit_code == 1
    assert result.output.startswith("Error: ")
    twice = CliRunner().invoke(main, ["quorum", "status", *[servers[0].url] * 3])
    assert "URLs 1 and 2" in twice.output
