"""Output, replay and exit codes of ``fencepost explore``."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING

import pytest
from click.testing import CliRunner, Result

from fencepost.cli import main
from support.require import require
from support.servers.valkey import find_binary

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

SCENARIOS = """
from __future__ import annotations

from beside import LIMIT
from fencepost.port import command
from fencepost.testing import Scenario


async def adds(io):
    seen = await io.run(command("GET", "n"))
    await io.run(command("SET", "n", int(seen or 0) + 1))


async def increments(io):
    await io.run(command("INCR", "n"))


def counter(actor):
    def final(view):
        return None if view.value("n") == "2" else f"n is {view.value('n')}"

    return Scenario(actors={"a": actor, "b": actor}, final=final)


def reads_then_writes() -> Scenario:
    return counter(adds)


one_step = counter(increments)
"""


SPAWNS = """
from __future__ import annotations

from fencepost.port import command
from fencepost.testing import Scenario


async def child(io):
    await io.run(command("INCR", "n"))


async def parent(io):
    await io.wait(io.spawn(child(io)))


spawns = Scenario(actors={"a": parent, "b": child})
"""


@pytest.fixture
def run(tmp_path: Path) -> Callable[..., Result]:
    require("valkey", find_binary("valkey") is not None)
    (tmp_path / "beside.py").write_text("LIMIT = 1\n")
    (tmp_path / "counters.py").write_text(SCENARIOS)

    def start(*options: str) -> Result:
        return CliRunner().invoke(main, ["explore", str(tmp_path / "counters.py"), *options])

    return start


def test_finding_replays_from_printed_command(run: Callable[..., Result]) -> None:
    result = run()
    assert result.exit_code == 1
    assert "✓ one_step" in result.output
    assert "✗ reads_then_writes" in result.output
    schedule = re.search("--only reads_then_writes --replay '(.*)'", result.output)
    assert schedule
    again = run("--only", "reads_then_writes", "--replay", schedule[1])
    assert again.exit_code == 1
    assert "n is 1" in again.output
    right = run("--only", "reads_then_writes", "--replay", "a.get a.set b.get b.set")
    assert right.exit_code == 0
    assert "no violation" in right.output


def test_exits_0_without_violation(run: Callable[..., Result]) -> None:
    result = run("--only", "one_step", "--json")
    assert result.exit_code == 0
    report = json.loads(result.output)
    assert (report["wrong"], report["bounded_by"]) == ("", "")
    assert report["states"] > 3


def test_reexecution_finds_and_replays_violation(run: Callable[..., Result]) -> None:
    result = run("--only", "reads_then_writes", "--search", "re-execution")
    assert result.exit_code == 1
    again = re.search(
        "--only reads_then_writes --search re-execution --replay '(.*)'", result.output
    )
    assert again
    live = run("--only", "reads_then_writes", "--search", "re-execution", "--replay", again[1])
    assert live.exit_code == 1
    assert "n is 1" in live.output
    every = run("--only", "one_step", "--search", "every-schedule", "--json")
    assert json.loads(every.output)["schedules"] == 2


def test_spawning_scenario_suggests_reexecution(tmp_path: Path) -> None:
    require("valkey", find_binary("valkey") is not None)
    (tmp_path / "spawns.py").write_text(SPAWNS)
    result = CliRunner().invoke(main, ["explore", str(tmp_path / "spawns.py")])
    assert result.exit_code == 1
    assert "spawns: a spawned a protocol" in result.output
    assert "--search re-execution" in result.output
    args = ["explore", str(tmp_path / "spawns.py"), "--search", "re-execution"]
    assert CliRunner().invoke(main, args).exit_code == 0


def test_preemption_bound_is_reported(run: Callable[..., Result]) -> None:
    result = run("--only", "reads_then_writes", "--preemptions", "0")
    assert result.exit_code == 0, result.output
    assert "at most 0 preemptions" in result.output
    assert run("--only", "reads_then_writes", "--preemptions", "1").exit_code == 1


def test_progress_goes_to_stderr(
    run: Callable[..., Result], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fencepost.cli.explore._LOG_INTERVAL", 0.0)
    result = run("--only", "one_step", "--limit", "500")
    assert re.search(
        r"one_step: graph, \d+ states, \d% of the bound, [\d,]+ transitions/s", result.stderr
    )
    assert "of the bound" not in result.stdout
    assert run("--only", "one_step", "--json").stderr == ""


def test_scenarios_are_listed(run: Callable[..., Result]) -> None:
    assert run("--list").output.split() == ["reads_then_writes", "one_step"]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (("--only", "x"), "reads_then_writes, one_step"),
        (("--replay", "a.get"), "choose with --only"),
        (("--only", "one_step", "--replay", "a.get"), "a.get cannot"),
    ],
)
def test_invalid_arguments_are_rejected(
    run: Callable[..., Result], options: tuple[str, ...], expected: str
) -> None:
    result = run(*options)
    assert result.exit_code in (1, 2)
    assert expected in result.output


def test_a_file_without_scenarios_is_refused(tmp_path: Path) -> None:
    (tmp_path / "nothing.py").write_text("x = 1\n")
    result = CliRunner().invoke(main, ["explore", str(tmp_path / "nothing.py")])
    assert result.exit_code == 1
    assert "no scenario" in result.output


def test_replay_json_has_native_values(run):
    document = json.loads(run("--only", "one_step", "--replay", "a.* b.*", "--json").stdout)
    assert document["result_values"] == {"a": None, "b": None}
    assert document["key_values"] == {"n": "2"}


def test_names_and_messages_are_printed_as_text(run, tmp_path):
    scenario = r'SCENARIOS = {"[/x]\x1b": Scenario(actors={}, final=lambda view: "bad\x07")}'
    (tmp_path / "counters.py").write_text(SCENARIOS + scenario)
    output = run().output
    assert r"[/x]\x1b" in output
    assert r"bad\x07" in output
    assert not set(output) & {"\x1b", "\x07"}


def test_factory_is_found_if_scenario_is_imported_for_type_checkers(
    run: Callable[..., Result], tmp_path: Path
) -> None:
    source = SCENARIOS.replace("from __future__ import annotations", "")
    source = source.replace(
        "from fencepost.testing import Scenario", "from fencepost import testing"
    )
    (tmp_path / "counters.py").write_text(source.replace("Scenario(", "testing.Scenario("))
    assert "reads_then_writes" in run().output
