"""Run third-party libraries in child processes for ``fencepost lab --against``.

Each actor is a process that pauses where the schedule requires. The lab looks for a library's
virtual environment in ``$FENCEPOST_PEERS/<library>``, then in ``benches/.venvs/<library>``, and
finally uses the current environment.
"""

import contextlib
import importlib.util
import json
import os
import subprocess
import sys
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote

from fencepost.errors import FencepostError
from fencepost.testing.lab.story import Column, Scene, Stage

WORKER: Final = Path(__file__).with_name("worker.py")
MODULES: Final = {
    "cashews": "cashews",
    "aiocache": "aiocache",
    "dogpile.cache": "dogpile.cache",
    "django-redis": "django_redis",
    "redis-py": "redis",
    "arq": "arq",
}
"""The import name of each library."""


class NoPeer(FencepostError):
    """A library is not installed, or its worker process failed."""


def search_paths() -> list[Path]:
    """Return the directories to search for virtual environments."""
    defaults = [Path(__file__).parents[5] / "benches" / ".venvs", Path("benches/.venvs")]
    configured = os.environ.get("FENCEPOST_PEERS")
    return [Path(configured), *defaults] if configured else defaults


def python_of(library: str) -> Path:
    """Return a Python interpreter that can import a library.

    Raises:
        NoPeer: The library is not installed.
    """
    for directory in search_paths():
        python = directory / library / "bin" / "python"
        if python.exists() and (directory / library / "stamp").exists():
            return python.absolute()
    with contextlib.suppress(ModuleNotFoundError):
        if importlib.util.find_spec(MODULES[library]) is not None:
            return Path(sys.executable)
    raise NoPeer(
        f"{library} is not installed; install it in this environment, "
        f"or run 'python -m benches.peers {library}' in a checkout"
    )


class Peer:
    """A child process that executes operations with one library.

    Args:
        stage: The stage that owns the process.
        library: The library's name.
        lease: The TTL of the library's locks, in seconds.
    """

    def __init__(self, stage: Stage, library: str, lease: float = 600.0) -> None:
        socket = unquote(stage.url.removeprefix("unix://"))
        self._process = subprocess.Popen(  # noqa: S603 - the library's interpreter, our file
            [str(python_of(library)), str(WORKER), library, socket, str(lease)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            bufsize=1,
        )
        stage.callback(self.close)

    def request(self, op: str, **arguments: Any) -> Any:
        """Send an operation to the process and return its reply.

        Raises:
            NoPeer: The process has exited.
        """
        stdin, stdout = self._process.stdin, self._process.stdout
        if stdin is None or stdout is None:
            raise NoPeer("the worker has no pipes")
        with contextlib.suppress(BrokenPipeError):  # The missing reply reports the exit.
            stdin.write(json.dumps({"op": op, **arguments}) + "\n")
        line = stdout.readline()
        if not line:
            raise NoPeer(f"the worker exited during {op!r}; see its error output above")
        return json.loads(line)

    def close(self) -> None:
        """Kill the process, as a crash would."""
        # Kill before closing the pipes: at the end of its input, the library would clean up.
        self._process.kill()
        self._process.communicate()


def columns_of(
    designs: Mapping[str, str], schedule: str, scene: Callable[[str, Stage], Scene]
) -> tuple[Column, ...]:
    """Return one column per entry of ``designs``, which maps libraries to titles."""
    return tuple(
        Column(
            name=by, kind="peer", title=title, by=by, schedule=schedule, scene=partial(scene, by)
        )
        for by, title in designs.items()
    )
