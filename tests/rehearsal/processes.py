"""Releases, and the processes that run a site on one of them."""

import contextlib
import http.client
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import psutil

from rehearsal.launcher import Launcher
from support.releases import ROOT, release_tree

CHECKOUT = "checkout"
START_TIMEOUT = 180
REQUEST_TIMEOUT = 60
NEWEST_DEFAULTS = "from fencepost._core.defaults import VERSIONS; print(list(VERSIONS)[-1])"
IGNORED_VARIABLES = ("FENCEPOST_", "PYTHON", "PG", "SENTRY_")
ENV = {name: value for name, value in os.environ.items() if not name.startswith(IGNORED_VARIABLES)}


def is_readable(file, timeout):
    poller = select.poll()
    poller.register(file, select.POLLIN)
    return bool(poller.poll(timeout * 1000))


@dataclass(frozen=True)
class Release:
    source: Path
    newest_defaults: str
    launcher: Launcher

    @classmethod
    def install(cls, commit, source, launcher):
        """Copy a commit or the checkout to ``source``, so that later edits do not affect the run."""
        tree = ROOT if commit == CHECKOUT else release_tree(commit)
        shutil.copytree(tree / "src", source, ignore=shutil.ignore_patterns("__pycache__"))
        subprocess.run([sys.executable, "-m", "compileall", "-q", source], check=True)
        command = [sys.executable, "-c", NEWEST_DEFAULTS]
        newest = subprocess.check_output(command, env=ENV | {"PYTHONPATH": str(source)}, text=True)
        return cls(source, newest.strip(), launcher)

    def defaults(self, choice):
        return self.newest_defaults if choice == "newest" else None


class Process:
    """A process group. Its output goes to the file ``output`` in the site's folder."""

    def __init__(self, command, release, config, terminal=None, listeners=()):
        self.release = release
        self._output = Path(config["folder"], "output")
        self._exit_status = None
        env = {
            "PYTHONPATH": os.pathsep.join(map(str, (release.source, ROOT / "tests", ROOT))),
            "DJANGO_SETTINGS_MODULE": "rehearsal.sites.django_site.settings",
            "REHEARSAL": json.dumps(config),
        }
        with self._output.open("ab") as output, open(os.devnull) as nothing:
            files = [terminal or nothing, terminal or output, output, *listeners]
            self._supervisor = release.launcher.start(command, env, config["folder"], files)
        self.pid = int(self._supervisor.recv(32))

    def exit_status(self, timeout=0):
        """Return the exit status, or None if the process still runs after ``timeout`` seconds."""
        if self._exit_status is None and is_readable(self._supervisor, timeout):
            with self._supervisor:
                self._exit_status = int(self._supervisor.recv(32))
        return self._exit_status

    def signal(self, number, send=os.killpg):
        if self.exit_status() is None:
            with contextlib.suppress(ProcessLookupError):
                send(self.pid, number)

    def terminate(self):
        self.signal(signal.SIGTERM, os.kill)

    def wait(self):
        """Wait for the process to exit, and return whether it did so without being killed."""
        exited = self.exit_status(REQUEST_TIMEOUT) is not None
        self.kill()
        return exited

    def kill(self):
        self.signal(signal.SIGKILL)
        self.exit_status(REQUEST_TIMEOUT)

    def threads(self):
        total = 0
        with contextlib.suppress(psutil.NoSuchProcess):
            leader = psutil.Process(self.pid)
            for process in (leader, *leader.children()):
                total += process.num_threads()
        return total


class Responder(Process):
    """A process whose ``request()`` runs an action, and returns its ``value`` or ``error``."""

    def require(self, name, *arguments):
        """Return the value of an action that the rehearsal cannot do without."""
        answer = self.request(name, arguments, START_TIMEOUT)
        if "error" in answer:
            raise RuntimeError(f"{name}: {answer['error']}; see {self._output.parent}")
        return answer["value"]

    def wait_until_ready(self):
        source = self.require("source")
        if source != str(self.release.source):
            raise RuntimeError(f"the site imported {source} instead of {self.release.source}")


class WebServer(Responder):
    def __init__(self, command, release, config):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self._port = listener.getsockname()[1]
            super().__init__(command, release, config, listeners=[listener])

    def request(self, name, arguments, timeout=REQUEST_TIMEOUT):
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=timeout)
        headers = {"Content-Type": "application/json"}
        try:
            connection.request("POST", f"/{name}", json.dumps(arguments), headers)
            with connection.getresponse() as reply:
                return json.load(reply) if reply.status == 200 else {"error": str(reply.status)}
        except (OSError, http.client.HTTPException):
            return {"error": "no answer"}
        finally:
            connection.close()


class Console(Responder):
    """A script that runs actions until its ``with`` block ends."""

    def __init__(self, module, release, config):
        self._terminal, theirs = socket.socketpair()
        self._answers = self._terminal.makefile()
        with theirs:
            super().__init__(["-m", f"rehearsal.sites.{module}"], release, config, theirs)

    def request(self, name, arguments, timeout=REQUEST_TIMEOUT):
        self._terminal.settimeout(timeout)
        try:
            self._terminal.sendall(json.dumps([name, arguments]).encode() + b"\n")
            return json.loads(self._answers.readline())
        except (OSError, ValueError):
            return {"error": "no answer"}

    def __enter__(self):
        self.wait_until_ready()
        return self

    def __exit__(self, *error):
        with self._terminal, self._answers:
            self._terminal.shutdown(socket.SHUT_WR)
            self.wait()
