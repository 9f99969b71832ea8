"""Releases, and the processes that run a site on one of them."""

import contextlib
import http.client
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import psutil

from support.fork_server import ForkServer
from support.releases import ROOT, release_tree

CHECKOUT = "checkout"
START_TIMEOUT = 180
REQUEST_TIMEOUT = 60
IGNORED_VARIABLES = ("FENCEPOST_", "PYTHON", "PG", "SENTRY_")
ENV = {name: value for name, value in os.environ.items() if not name.startswith(IGNORED_VARIABLES)}
#: Each process imports fencepost itself, because two releases share the fork server.
PRELOADED = """
    asyncpg django.core.management django.core.wsgi django.db.migrations django.db.models django.test
    fastapi flask gunicorn.app.wsgiapp msgspec psycopg redis redis.asyncio sentry_sdk
    sqlalchemy.dialects.postgresql sqlalchemy.ext.asyncio sqlalchemy.orm uvicorn
"""


@dataclass(frozen=True)
class Release:
    source: Path
    fork_server: ForkServer

    @classmethod
    def install(cls, commit, source, fork_server):
        """Copy a commit or the checkout to ``source``, so that later edits do not affect the run."""
        tree = ROOT if commit == CHECKOUT else release_tree(commit)
        shutil.copytree(tree / "src", source, ignore=shutil.ignore_patterns("__pycache__"))
        subprocess.run([sys.executable, "-m", "compileall", "-q", source], check=True)
        return cls(source, fork_server)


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
        if command[0] == "-m":
            command = [sys.executable, *command]
        with self._output.open("ab") as output, open(os.devnull) as nothing:
            files = [terminal or nothing, terminal or output, output, *listeners]
            descriptors = [file.fileno() for file in files]
            self._child = release.fork_server.start(
                command, ENV | env, config["folder"], descriptors, new_session=True
            )
        self.pid = self._child.pid

    def exit_status(self, timeout=0):
        """Return the exit status, or None if the process still runs after ``timeout`` seconds."""
        if self._exit_status is None:
            self._exit_status = self._child.exit_status(timeout)
            if self._exit_status is not None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(self.pid, signal.SIGKILL)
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
        except OSError, http.client.HTTPException:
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
        except OSError, ValueError:
            return {"error": "no answer"}

    def __enter__(self):
        self.wait_until_ready()
        return self

    def __exit__(self, *error):
        with self._terminal, self._answers:
            self._terminal.shutdown(socket.SHUT_WR)
            self.wait()
