"""Find the processes in a data directory, and launch users of the server that tests can kill."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Self

import psutil

import fencepost.server
from support.until import TIMEOUT, until_sync

PACKAGE = str(Path(fencepost.server.__file__).parents[1])

# Skip the package's __init__, because importing the client would double each start-up.
STARTER = """
import sys, types
from pathlib import Path
sys.modules["fencepost"] = package = types.ModuleType("fencepost")
package.__path__ = [{package!r}]
from fencepost.server import start
{before}
print("begin", flush=True)
server = start(Path(sys.argv[1]))
print(server.pid, server.path, flush=True)
{after}
sys.stdin.read()
"""


eventually = partial(until_sync, interval=0.005)  # Listing all processes is expensive.


def processes_in(data: Path) -> list[psutil.Process]:
    """Every living process whose working directory is ``data``: servers and supervisors."""
    found = []
    for process in psutil.process_iter():
        try:
            if process.cwd() == str(data):
                found.append(process)
        except psutil.Error:  # The process has exited or belongs to another user.
            continue
    return found


def servers_in(data: Path) -> list[int]:
    return [p.pid for p in processes_in(data) if not is_supervisor(p)]


def supervisors_in(data: Path) -> list[int]:
    return [p.pid for p in processes_in(data) if is_supervisor(p)]


def is_supervisor(process: psutil.Process) -> bool:
    try:
        return any(arg.endswith("supervisor.py") for arg in process.cmdline())
    except psutil.Error:
        return False


def empty(data: Path) -> None:
    """Wait until nothing runs in ``data`` any more."""
    eventually(lambda: not processes_in(data), f"no process in {data}")


class Starter:
    """A child process that starts or joins the server and keeps it running.

    Args:
        data: The data directory.
        before: Code to run before ``start``.
        after: Code to run after ``start``, with the handle in ``server``.
        env: The child's environment.
        group: Whether to give the child its own process group, as a shell does.
    """

    def __init__(
        self,
        data: Path,
        *,
        before: str = "",
        after: str = "",
        env: dict[str, str] | None = None,
        group: bool = False,
    ) -> None:
        program = STARTER.format(package=PACKAGE, before=before, after=after)
        self._begun = False
        self._process = subprocess.Popen(
            [sys.executable, "-c", program, str(data)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=env,
            process_group=0 if group else None,
        )

    def line(self) -> str:
        assert self._process.stdout is not None
        return self._process.stdout.readline().strip()

    def begun(self) -> None:
        """Wait until the child is about to call ``start``."""
        self._begun = self._begun or self.line() == "begin"
        assert self._begun

    def ready(self) -> tuple[int, str]:
        """Wait until ``start`` has returned, and return the server's pid and socket path."""
        self.begun()
        pid, _, path = self.line().partition(" ")
        return int(pid), path

    def interrupt(self) -> None:
        """Send SIGINT to the child's process group, as Ctrl-C does."""
        os.killpg(self._process.pid, signal.SIGINT)
        self._end()

    def kill(self) -> None:
        """Send SIGKILL to the child and wait for its exit."""
        self._process.kill()
        self._end()

    def leave(self) -> None:
        """Let the child exit normally."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        assert self._process.wait(TIMEOUT) == 0
        self._end()

    def _end(self) -> None:
        self._process.wait(TIMEOUT)
        for pipe in (self._process.stdin, self._process.stdout):
            assert pipe is not None
            pipe.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.kill()
