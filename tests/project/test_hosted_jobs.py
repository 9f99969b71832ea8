"""The hosted workflow's jobs together run each long test once, and the newest dependencies weekly."""

import json
import os
import re
import shutil
import subprocess

import pytest

from support import shards
from support.releases import ROOT
from support.require import require

PLUGINS = ["-pno:asyncio", "-pno:django", "-pno:valkey", "-pno:fencepost", "-pno:anyio"]
OPTIONS = ["ARGS=--durations=40", "--max-worker-restart=0"]


@pytest.fixture
def ci(tmp_path):
    """Run ``.ci/run``, and return the words of its call of make that runs tests."""
    folder = tmp_path / ".ci"
    folder.mkdir()
    shutil.copy(ROOT / ".ci/run", folder)
    programs = {"install-servers": "", "test-versions": "", "nproc": "echo 2", "make": 'echo "$*"'}
    programs["timeout"] = 'echo "timeout $*" >&2; shift 4; exec "$@"'  # macOS has none.
    for name, script in programs.items():
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)
    env = {**os.environ, "PATH": f"{folder}{os.pathsep}{os.environ['PATH']}"}

    def run(*part):
        command = ["bash", folder / "run", *part]
        output = subprocess.check_output(command, stdin=subprocess.DEVNULL, env=env, text=True)
        (call,) = re.findall(r"^test.*", output, re.MULTILINE)
        return call.split()

    return run


def test_three_jobs_partition_the_long_tests(ci, pytester):
    workflow = (ROOT / ".github/workflows/ci.yml").read_text(encoding="utf-8")
    parts = json.loads(re.search(r"inputs\.parts \|\| '(.*)'", workflow)[1])
    pytester.makepyfile(**{f"test_{number}": "def test_it(): ..." for number in range(12)})

    def select(*options):
        result = pytester.inline_run("--collect-only", *PLUGINS, *options, plugins=[shards])
        return [item.nodeid for item in result.getcall("pytest_collection_finish").session.items]

    calls = [ci(part) for part in parts if part.startswith("long")]
    assert [call[0] for call in calls] == ["test-extended"] * 3
    jobs = [select(call[-1]) for call in calls]
    assert all(jobs)
    assert sorted(name for job in jobs for name in job) == sorted(select())


def test_each_weekly_part_is_known_and_has_its_script():
    workflow = (ROOT / ".github/workflows/weekly.yml").read_text(encoding="utf-8")
    script = (ROOT / ".ci/run").read_text(encoding="utf-8")
    accepted = re.search(r"\$part =~ (\S+)", script)[1]
    for part in json.loads(re.search(r"parts: '(.*)'", workflow)[1]):
        assert re.match(accepted, part)
        assert f"\n  {part})" in script  # Without its branch, the job would pass and test nothing.
    for name in re.findall(r"bash (\.ci/[\w-]+)", workflow + script):
        assert (ROOT / name).exists()


def test_full_run_leaves_out_no_case(ci):
    assert ci("full") == ["test", "LONG=1", "WORKERS=5", *OPTIONS]
    assert ci("tests") == ["test", *OPTIONS]
    assert ci("manual") == ["test-manual", *OPTIONS]
    assert ci("long-2") == ["test-extended", "WORKERS=5", *OPTIONS, "--shard=2/3"]


def test_plain_run_has_a_budget_and_a_time_limit(ci, capfd):
    *full, budget = ci()
    assert " 60m bash " in capfd.readouterr().err
    assert full == ci("full")
    assert re.fullmatch(r"--budget=\d+", budget)


@pytest.mark.parametrize("failing", ["", "test-quick"])
def test_weekly_job_tests_an_upgraded_lock_and_keeps_the_committed_one(tmp_path, failing):
    files = {
        "requirements/test.txt": "django==5.2\n",
        ".ci/test-upgraded": (ROOT / ".ci/test-upgraded").read_text(encoding="utf-8"),
        "Makefile": (
            'lock: ; @[ -z "$(UPGRADE)" ] || echo django==9.0 > requirements/test.txt\n'
            'test-quick: ; @echo "all on $$(cat requirements/test.txt)"; [ $@ != "$$FAILING" ]\n'
        ),
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text, encoding="utf-8")
    require("git", shutil.which("git") is not None)
    require("make", shutil.which("make") is not None)
    script = (
        "git init -q; git add .; git -c user.name=t -c user.email=t@example.com commit -qm lock"
    )
    result = subprocess.run(
        ["bash", "-ec", f"{script}; bash .ci/test-upgraded"],
        cwd=tmp_path,
        env={"PATH": os.environ["PATH"], "FAILING": failing},
        capture_output=True,
        text=True,
    )
    assert result.stdout.splitlines() == [
        "-django==5.2",
        "+django==9.0",
        "all on django==9.0",
    ]
    assert bool(result.returncode) == bool(failing)
    assert "5.2" in (tmp_path / "requirements/test.txt").read_text(encoding="utf-8")


@pytest.mark.parametrize("share", ["0/3", "4/3", "2"])
def test_share_that_would_select_nothing_is_refused(pytester, share):
    result = pytester.inline_run(f"--shard={share}", *PLUGINS, plugins=[shards])
    assert result.ret == pytest.ExitCode.USAGE_ERROR
