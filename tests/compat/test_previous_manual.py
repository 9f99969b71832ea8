"""The programs of the last release's manual run on this source, after the changelog's upgrade steps."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from support.releases import PREVIOUS_RELEASE, ROOT, release_tree

UPGRADE_STEPS = {
    "You pass `defaults=`": (r', defaults="1\.0"|defaults="1\.0"(, )?', ""),
    'Your Django settings have `"DEFAULTS"`': (r', "DEFAULTS": "1\.0"|"DEFAULTS": "1\.0",?', ""),
    "Your pytest configuration has `fencepost_defaults`": (r"(?m)^fencepost_defaults = .*\n", ""),
    "You call `behind()` without `gate=`": (r"(\.behind\(\w+)\b(?!.*gate=)", r"\1, gate=None"),
}
"""Maps the start of a row in the changelog to the edit that the row asks for."""
REMOVED_PAGES = {"docs/defaults.md"}
"""Its program compares the defaults versions."""


def run_manual(folder, steps, *pages):
    """Run the release's pages, as this project runs its own."""
    release = release_tree(PREVIOUS_RELEASE)
    for file in [release / "README.md", *release.glob("docs/**/*.md")]:
        page = file.relative_to(release)
        text = file.read_text(encoding="utf-8")
        for pattern, replacement in steps:
            text = re.sub(pattern, replacement, text)
        if page.as_posix() not in REMOVED_PAGES:
            (folder / page).parent.mkdir(parents=True, exist_ok=True)
            (folder / page).write_text(text, encoding="utf-8")
    for name in ("conftest.py", "pyproject.toml"):
        shutil.copy(ROOT / name, folder)
    (folder / "tests").symlink_to(ROOT / "tests")
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-pno:cacheprovider", *pages]
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True)


@pytest.mark.parametrize("row", UPGRADE_STEPS)
def test_changelog_has_the_step(row):
    assert f"| {row}" in (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")


def test_readme_runs_after_the_upgrade_steps(tmp_path):
    result = run_manual(tmp_path, UPGRADE_STEPS.values(), "README.md")
    assert result.returncode == 0, result.stdout


def test_negative_control_readme_fails_without_the_steps(tmp_path):
    result = run_manual(tmp_path, [], "README.md", "-x")
    assert result.returncode == 1
    assert re.search(r"(Error|Refused): .*defaults", result.stdout), result.stdout


@pytest.mark.timeout(900)
def test_whole_manual_runs_after_the_upgrade_steps(tmp_path):
    result = run_manual(tmp_path, UPGRADE_STEPS.values(), "docs")
    assert result.returncode == 0, result.stdout
