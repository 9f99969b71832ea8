"""Released versions of fencepost, taken from git history, for tests of mixed deployments."""

import functools
import os
import shutil
import subprocess
import tomllib
from pathlib import Path
from urllib.parse import quote

from support.require import require
from support.shared_folders import shared_folder

ROOT = Path(__file__).parents[2]
ALL_RELEASES = {
    "0.1.0": "a28170f",
    "0.2.0": "dcda952",
    "0.4.0": "52056f9",
    "0.7.3": "2b9a754",
    "0.8.0": "c73e3b2",
    "0.10.1": "44a5e70",
    "0.11.1": "bb63716",
    "1.0.0rc2": "ed7ac92",
    "1.0.0": "2315b6e",
    "1.1.0": "92ef938",
    "1.2.0": "7180c1e",
    "1.3.0": "d876200",
    "1.4.0": "3164bdb",
    "1.5.0": "f9d63e1",
    "2.0.0": "9f89fa7",
    "2.1.0": "952faa0",
}
"""The releases whose stored data is in ``tests/compat``. Only the last one's code is run."""
PREVIOUS_VERSION = list(ALL_RELEASES)[-1]
PREVIOUS_RELEASE = ALL_RELEASES[PREVIOUS_VERSION]


def extract(commit, folder):
    """Write the files of a released commit into a folder."""
    require("history", shutil.which("git") is not None)
    command = ["git", "archive", commit]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True)
    require("history", archive.returncode == 0)
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    # This hides the installed package's entry points, which name code that the release may lack.
    project = tomllib.loads(Path(folder, "pyproject.toml").read_text(encoding="utf-8"))["project"]
    metadata = Path(folder, "src", "fencepost.dist-info", "METADATA")
    metadata.parent.mkdir()
    metadata.write_text(f"Name: fencepost\nVersion: {project['version']}\n", encoding="utf-8")


def release_tree(commit):
    """Return a folder with the files of a released commit. All test processes share its bytecode."""
    name = f"release-{quote(commit, safe='')}"
    return shared_folder(name, functools.partial(extract, commit))


def release_env(commit):
    """Return the environment for a subprocess that imports a released commit's code."""
    return os.environ | {"PYTHONPATH": str(release_tree(commit) / "src")}
