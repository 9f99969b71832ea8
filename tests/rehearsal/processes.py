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

from support.releases import ROOT, release_tree

CHECKOUT = "checkout"
START_TIMEOUT = 180
REQUEST_TIMEOUT = 60
NEWEST_DEFAULTS = "from fencepost._core.defaults import VERSIONS; print(list(VERSIONS)[-1])"
running = set()


def environment(source):
    ignored = ("FENCEPOST_", "PYTHON", "PG")
    return {name: value for name, value in os.environ.items() if not name.startswith(ignored)} | {
        "PYTHONPATH": os.pathsep.join(map(str, (source, ROOT / "tests", ROOT))),
        "DJANGO_SETTINGS_MODULE": "rehearsal.sites.django_site.settings",
    }


@dataclass(frozen=True)
class Release:
    source: Path
    newest_defaults: str

    @classmethod
    def install(cls, commit, source):
        """Copy a commit or the checkout to ``source``, so that later edits do not affect the run."""
        tree = ROOT if commit == CHECKOUT else release_tree(commit)
        shutil.copytree(tree / "src", source, ignore=shutil.ignore_patterns("__pycache__"))
        subprocess.run([sys.executable, "-m", "compileall", "-q", source], check=True)
        command = [sys.executable, "-c", NEWEST_DEFAULTS]
        newest = subprocess.check_output(command, env=environment(source), text=True)
        return cls(source, newest.strip())

    def defaults(self, choice):
        return self.newest_defaults if choice == "newest" else None


class Process:
    """A process group. Its output goes to the file ``output`` in the site's folder."""

    def __init__(self, command, release, config, **options):
        self.release = release
        self._output = Path(config["folder"], "output")
        with self._output.open("ab") as output:
            self.popen = subprocess.Popen(
                command,
                env=environment(release.source) | {"REHEARSAL": json.dumps(config)},
                cwd=config["folder"],
                start_new_session=True,
                **{"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output, **options},
            )
        running.add(self)

    def signal(self, number):
        if self in running:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.popen.pid, number)

    def wait(self):
        """Wait for the process to exit, and return whether it did so without being killed."""
        try:
            self.popen.wait(REQUEST_TIMEOUT)
        except subprocess.TimeoutExpired:
            return False
        finally:
            self.kill()
        return True

    def kill(self):
        self.signal(signal.SIGKILL)
        self.popen.wait()
        running.discard(self)

    def threads(self):
        total = 0
        with contextlib.suppress(psutil.NoSuchProcess):
            leader = psutil.Process(self.popen.pid)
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
            command = [word.replace("{fd}", str(listener.fileno())) for word in command]
            super().__init__(command, release, config, pass_fds=[listener.fileno()])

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
        command = [sys.executable, "-m", f"rehearsal.sites.{module}"]
        super().__init__(command, release, config, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def request(self, name, arguments, timeout=REQUEST_TIMEOUT):
        with contextlib.suppress(BrokenPipeError):
            os.write(self.popen.stdin.fileno(), json.dumps([name, arguments]).encode() + b"\n")
        poller = select.poll()
        poller.register(self.popen.stdout, select.POLLIN)
        line = poller.poll(timeout * 1000) and self.popen.stdout.readline()
        return json.loads(line) if line else {"error": "no answer"}

    def __enter__(self):
        self.wait_until_ready()
        return self

    def __exit__(self, *error):
        self.popen.stdin.close()
        self.wait()
        self.popen.stdout.close()


def kill_all():
    for process in list(running):
        process.signal(signal.SIGKILL)
