"""Released versions of fencepost, taken from git history, for tests of mixed deployments."""

import atexit
import functools
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from support.require import require

ROOT = Path(__file__).parents[2]
EARLY_RELEASES = {"0.1.0": "a28170f", "0.2.0": "dcda952"}
RELEASES = {**EARLY_RELEASES, "0.4.0": "52056f9"}
RELEASE_0_7 = "2b9a754"
ALL_RELEASES = {**RELEASES, "0.7.3": RELEASE_0_7, "0.8.0": "c73e3b2", "0.10.1": "44a5e70"}
PREVIOUS_VERSION = list(ALL_RELEASES)[-1]
PREVIOUS_RELEASE = ALL_RELEASES[PREVIOUS_VERSION]
RECENT_RELEASES = {"0.4.0": "52056f9", "0.5.0": "cd988337"}  # These may run beside this version.


@functools.cache
def release_tree(commit):
    """Return a folder with the files of a released commit."""
    require("history", shutil.which("git") is not None)
    command = ["git", "archive", commit]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True)
    require("history", archive.returncode == 0)
    folder = tempfile.mkdtemp(prefix="fp-release-")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return Path(folder)


def release_env(commit):
    """Return the environment for a subprocess that imports a released commit's code."""
    return os.environ | {"PYTHONPATH": str(release_tree(commit) / "src")}
