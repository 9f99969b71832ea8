"""The programs of the last release's manual run on this source, after the changelog's upgrade steps."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from support.releases import PREVIOUS_RELEASE, ROOT, release_tree

UPGRADE_STEPS = {
    "You call `forget_item()`": (r"\bforget_item\b", "delete_item"),
}
"""Maps the start of a row in the changelog to its edit, as a pattern and a replacement."""


def run_manual(folder, steps, *pages):
    """Run the release's pages, as this project runs its own."""
    release = release_tree(PREVIOUS_RELEASE)
    for file in [release / "README.md", *release.glob("docs/**/*.md")]:
        page = file.relative_to(release)
        text = file.read_text(encoding="utf-8")
        for pattern, replacement in steps:
            text = re.sub(pattern, replacement, text)
        (folder / page).parent.mkdir(parents=True, exist_ok=True)
        (folder / page).write_text(text, encoding="utf-8")
    for name in ("conftest.py", "pyproject.toml"):
        shutil.copy(ROOT / name, folder)
    (folder / "tests").symlink_to(ROOT / "tests")
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-pno:cacheprovider", *pages]
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True)


def test_changelog_has_every_step():
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    assert [row for row in UPGRADE_STEPS if f"| {row}" not in changelog] == []


def test_readme_runs_after_the_upgrade_steps(tmp_path):
    result = run_manual(tmp_path, UPGRADE_STEPS.values(), "README.md")
    assert result.returncode == 0, result.stdout


def test_negative_control_readme_fails_if_it_uses_an_option_that_is_gone(tmp_path):
    steps = [*UPGRADE_STEPS.values(), (r"\.cache\((\"\w+\")", r".cache(\1, gone=True")]
    result = run_manual(tmp_path, steps, "README.md", "-x")
    assert result.returncode == 1
    assert re.search(r"(Error|Refused): .*gone", result.stdout), result.stdout


@pytest.mark.timeout(900)
def test_whole_manual_runs_after_the_upgrade_steps(tmp_path):
    result = run_manual(tmp_path, UPGRADE_STEPS.values(), "docs")
    assert result.returncode == 0, result.stdout
