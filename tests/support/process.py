"""Start, pause and step through child processes."""

from __future__ import annotations

import atexit
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

TESTS = Path(__file__).parent.parent


@cache
def bytecode() -> dict[str, str]:
    """Return environment variables that give child processes a shared bytecode cache.

    If writing bytecode is disabled, each child would otherwise recompile all of its imports.
    """
    if not sys.dont_write_bytecode:
        return {}
    home = tempfile.mkdtemp(prefix="bytecode-")
    atexit.register(shutil.rmtree, home, ignore_errors=True)
    return {"PYTHONPYCACHEPREFIX": home, "PYTHONDONTWRITEBYTECODE": ""}


def pause(pid: int) -> None:
    """Send SIGSTOP to a child, and wait until all of its threads have stopped.

    ``os.kill`` returns earlier, while other threads can still run and acquire shared locks.
    """
    os.kill(pid, signal.SIGSTOP)
    # WNOWAIT allows pausing a stopped child again.
    os.waitid(os.P_PID, pid, os.WSTOPPED | os.WNOWAIT)


class SteppedProcess:
    """Runs a module of ``support.programs`` that prints a line and waits at each step."""

    def __init__(self, module: str, *arguments: str) -> None:
        path = os.pathsep.join([str(TESTS), os.environ.get("PYTHONPATH", "")])
        self.process = subprocess.Popen(
            [sys.executable, "-m", f"support.programs.{module}", *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, **bytecode(), "PYTHONPATH": path},
        )

    def read_line(self) -> str:
        """Return the next line of output."""
        assert self.process.stdout is not None
        return self.process.stdout.readline().strip()

    def resume(self) -> None:
        """Let the program continue to its next step."""
        assert self.process.stdin is not None
        self.process.stdin.write("\n")
        self.process.stdin.flush()

    def close(self) -> None:
        self.process.kill()
        self.process.communicate()
