"""Run the last release's tests and manual on the current source. Other arguments go to pytest."""

import argparse
import shutil
import subprocess
import sys
import tomllib
from os import environ

from compat.previous.internals import Suite, public_paths
from compat.previous.pruning import prune
from compat.previous.results import read_results
from support.releases import PREVIOUS_RELEASE, PREVIOUS_VERSION, ROOT, extract
from support.shared_folders import run_folder

COMPAT = ROOT / "tests/compat"
REPLACED = ["tests/support/flushers.py"]
"""Shared fixtures that use internals which have changed. The current files take their place."""


def main():
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--internals", action="store_true", help="keep the tests that use them")
    parser.add_argument("--quick", action="store_true", help="leave out the long tests")
    options, arguments = parser.parse_known_args()
    expected = tomllib.loads((COMPAT / "previous/expected_failures.toml").read_text())
    tree = run_folder() / "previous"
    tree.mkdir()
    extract(PREVIOUS_RELEASE, tree)
    if not options.internals:
        suite = Suite(tree, public_paths(COMPAT / f"v{PREVIOUS_VERSION}/api.json"))
        print(f"Left out {prune(suite)} test functions that use internals.", flush=True)
    for name in REPLACED:
        shutil.copyfile(ROOT / name, tree / name)
    if not options.quick:
        (tree / "tests/support/durations.json").write_text("{}")  # No test then counts as long.
    shutil.rmtree(tree / "src")
    (tree / "src").symlink_to(ROOT / "src")
    (tree / ".git").symlink_to(ROOT / ".git")  # Some tests extract still earlier releases.
    (tree / ".venv").symlink_to(sys.prefix)  # The Makefile of 1.1.0 needs it even for a dry run.

    report = tree / "report.xml"
    env = {name: value for name, value in environ.items() if name != "PYTHONPATH"}
    command = [sys.executable, "-m", "pytest", "--continue-on-collection-errors", *arguments]
    # A run that stopped at an expected failure would hide the later ones.
    status = subprocess.call([*command, "--maxfail=0", f"--junitxml={report}"], cwd=tree, env=env)
    if status not in (0, 1) or not report.exists():
        return f"NO: pytest did not finish, and exited with {status}."
    results = read_results(report, expected)
    print(results.describe(PREVIOUS_VERSION))
    return 0 if results.is_compatible else 1


if __name__ == "__main__":
    sys.exit(main())
