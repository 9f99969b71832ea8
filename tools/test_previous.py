"""Run the last release's tests and manual against the current source. Arguments go to pytest.

A failure breaks a release promise, unless that test uses internals or asserts a wrong result.
"""

import shutil
import subprocess
import sys
from os import environ

from support.releases import PREVIOUS_RELEASE, ROOT, release_tree


def main() -> int:
    tree = release_tree(PREVIOUS_RELEASE)
    shutil.rmtree(tree / "src")
    (tree / "src").symlink_to(ROOT / "src")
    (tree / ".git").symlink_to(ROOT / ".git")  # Some tests extract still earlier releases.
    env = {name: value for name, value in environ.items() if name != "PYTHONPATH"}
    command = [sys.executable, "-m", "pytest", "--continue-on-collection-errors", *sys.argv[1:]]
    return subprocess.run(command, cwd=tree, env=env, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
