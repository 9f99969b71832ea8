"""The ``fencepost top`` command."""

from __future__ import annotations

import io
import json
import re
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result
from rich.console import Console

from fencepost import Client
from fencepost._core.port import run_sync
from fencepost.cli import main
from fencepost.cli.top import table
from fencepost.hotkeys import HotKeysOptions
from fencepost.hotkeys.meter import Report, Row
from fencepost.hotkeys.protocol import tracker_context
from support.servers.valkey import ServerProcess


@pytest.fixture
def run(client: Client, server_url: str) -> Any:
    def invoke(*args: str) -> Result:
        where = ["--url", server_url, "--namespace", client.namespace]
        return CliRunner().invoke(main, ["top", *where, *args])

    return invoke


def submit_report(client: Client) -> Any:
    rows = (Row("cache:p:[red]x\x1b[2J", 5000, 1000), Row("likes:a:7", 40, 40))
    options = HotKeysOptions(interval=60.0)
    return run_sync(
        tracker_context(client.namespace).merge(client.port, "a", Report(3, rows), options, 9)
    )


def test_no_reporting_process(client: Client, run: Any) -> None:
    assert client.namespace in run("--once").output
    assert json.loads(run("--json").output)["keys"] == []


def test_no_traffic(client: Client, run: Any) -> None:
    options = HotKeysOptions(interval=60.0)
    run_sync(tracker_context(client.namespace).merge(client.port, "a", Report(3, ()), options, 9))
    assert client.namespace in run("--once").output


def test_text_snapshot(client: Client, run: Any) -> None:
    submit_report(client)
    lines = run("--once").output.splitlines()
    assert lines[0].startswith(
        "cache:p:[red]x\\x1b[2J: 5,000 (+3) calls/s, 4,000 reads, 1,000 writes, hot for "
    )
    assert lines[1] == "likes:a:7: 40 (+3) calls/s, 0 reads, 40 writes"
    assert len(run("--once", "-n", "1").output.splitlines()) == 1
    assert len(run("-n", "1").output.splitlines()) == 1  # Piped output is a snapshot too.


def test_json_snapshot(client: Client, run: Any) -> None:
    at = submit_report(client).at
    shown = json.loads(run("--once", "--json").output)
    assert shown["processes"] == 1
    assert shown["keys"][0] == {
        "name": "cache:p:[red]x\x1b[2J",
        "estimate": 5000,
        "error": 3,
        "reads": 4000,
        "writes": 1000,
        "since": at,
        "hot": True,
    }
    assert shown["keys"][1]["since"] is None


def test_table_escapes_markup_and_control_characters(client: Client) -> None:
    console = Console(width=100, record=True, file=io.StringIO())
    console.print(table(submit_report(client), "fp"))
    text = console.export_text()
    assert "processes: 1" in text
    assert "cache:p:[red]x\\x1b[2J" in text
    assert "5,003" in text


def test_unreachable_server_prints_one_line(tmp_path: Path) -> None:
    result = CliRunner().invoke(main, ["top", "--url", f"unix://{tmp_path}/s", "--once"])
    assert result.exit_code == 1
    assert result.output.startswith("Error: ")
    assert len(result.output.splitlines()) == 1


def test_server_option_reads_lfu_counters() -> None:
    with ServerProcess("valkey") as server, Client.from_url(server.url) as client:
        args = ["top", "--url", server.url, "--server", "--every", "0.1"]
        result = CliRunner().invoke(main, args)
        assert result.exit_code == 1
        assert "maxmemory-policy is noeviction" in result.output
        client.command("CONFIG", "SET", "maxmemory-policy", "allkeys-lfu")
        client.cache("products").get("k", lambda: 1)
        shown = CliRunner().invoke(main, args).output.splitlines()
        assert any(re.fullmatch(r"\{fp:cache:products:k\}:v: counter \d+", line) for line in shown)
        assert len(json.loads(CliRunner().invoke(main, [*args, "--json"]).output)) == len(shown)
