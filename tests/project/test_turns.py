"""Which long cases a run with a budget selects."""

import json
import os
import shutil
import subprocess

import pytest

from support import durations, turns
from support.require import require

PLUGINS = ["-pno:asyncio", "-pno:django", "-pno:valkey", "-pno:fencepost", "-pno:anyio"]
SUITE = """
import pytest

@pytest.mark.parametrize("case", "abc")
def test_long(case): ...

@pytest.mark.example
@pytest.mark.parametrize("case", "ab")
def test_block(case): ...

@pytest.mark.parametrize("case", "ab")
def test_example(case): ...

@pytest.mark.essential
@pytest.mark.parametrize("case", "ab")
def test_essential(case): ...

@pytest.mark.parametrize("case", "ab")
def test_new(case): ...
"""
CONFTEST = """
import pytest
from support.durations import mark_extended

@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    mark_extended(items)
"""
LONG_CASES = {f"test_long[{case}]" for case in "abc"}
OTHER_KINDS = ("block", "example", "essential", "new")
OTHER_CASES = {f"test_{kind}[{case}]" for kind in OTHER_KINDS for case in "ab"}


@pytest.fixture
def select(pytester, monkeypatch):
    pytester.makeini("[pytest]\nmarkers =\n extended\n essential\n example")
    pytester.makeconftest(CONFTEST)
    pytester.makepyfile(test_one=SUITE)
    recorded = {name: 5 for name in LONG_CASES | OTHER_CASES if "new" not in name}
    file = pytester.makefile(".json", durations=json.dumps({"test_one.py": recorded}))
    monkeypatch.setattr(durations, "FILE", file)

    def select(*options):
        result = pytester.inline_run("--collect-only", *PLUGINS, *options, plugins=[turns])
        return {item.name for item in result.getcall("pytest_collection_finish").session.items}

    return select


def test_only_long_cases_take_turns(select):
    selections = [select("--budget=5", f"--turn={turn}") for turn in range(3)]
    assert all(selected >= OTHER_CASES for selected in selections)
    assert sorted(name for each in selections for name in each - OTHER_CASES) == sorted(LONG_CASES)


def test_run_without_a_budget_has_every_case(select):
    assert select() == LONG_CASES | OTHER_CASES


def test_contract_runs_outside_the_budget(select, monkeypatch):
    monkeypatch.setattr(turns, "WHOLE", ("test_one.py",))
    assert select("--budget=0", "--turn=0") == LONG_CASES | OTHER_CASES


def test_list_of_contracts_names_existing_tests(pytestconfig):
    assert all((pytestconfig.rootpath / path).exists() for path in turns.WHOLE)


def test_last_commit_decides_the_turn(select, pytester):
    require("git", shutil.which("git") is not None)
    script = "git init; git -c user.name=t -c user.email=t@example.com commit --allow-empty -m turn"
    for turn in (100_000, 100_001):
        date = f"{turn * turns.SECONDS_PER_TURN} +0000"
        env = {"PATH": os.environ["PATH"], "GIT_COMMITTER_DATE": date}
        subprocess.run(["sh", "-ec", script], cwd=pytester.path, env=env, check=True)
        assert select("--budget=5") == select("--budget=5", f"--turn={turn}")


@pytest.mark.parametrize("count", [300, 600])
def test_turns_keep_to_the_budget_and_reach_every_case(count):
    tests = {f"t{n}": {(n, case): 0.5 + n % 7 for case in range(1 + n % 3)} for n in range(count)}
    seconds = {case: each for cases in tests.values() for case, each in cases.items()}
    chosen = [turns.cases_of_turn(tests, 400, turn) for turn in range(3 * turns.LONGEST_PERIOD)]
    assert 300 < sum(seconds[case] for cases in chosen for case in cases) / len(chosen) <= 410
    assert set().union(*chosen) == seconds.keys()
