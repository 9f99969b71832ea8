"""Virtual environments for other libraries, one per file in ``requirements``.

The libraries need conflicting versions of redis-py. ``fencepost lab`` also uses these environments.
"""

import shutil
import subprocess
import sys
from pathlib import Path

REQUIREMENTS = Path(__file__).with_name("requirements")
VENVS = Path(__file__).parents[1] / ".venvs"
OLDER_PYTHONS = {"theine": "python3.14"}  # It has no wheel for a newer one.


class NotInstalled(Exception):
    """A library or program that a benchmark needs is not available."""


def python_of(peer: str) -> Path:
    """Return the interpreter of a peer's environment, which is created on first use."""
    requirements, home = REQUIREMENTS / f"{peer}.txt", VENVS / peer
    python, stamp = home / "bin" / "python", home / "stamp"
    expected = f"{sys.version}\n{requirements.read_text()}"
    if stamp.exists() and stamp.read_text() == expected:
        return python
    base = OLDER_PYTHONS.get(peer, sys.executable)
    if shutil.which(base) is None:
        raise NotInstalled(f"{peer} needs {base} on PATH")
    print(f"creating an environment for {peer}", file=sys.stderr)
    for command in (
        [base, "-m", "venv", "--clear", home],
        [python, "-m", "pip", "install", "--quiet", "--only-binary=:all:", "-r", requirements],
    ):
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if result.returncode:
            raise NotInstalled(f"cannot install {peer}: {result.stderr or result.stdout}")
    stamp.write_text(expected)
    return python
