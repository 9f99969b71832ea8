"""One site on one release, with its own servers, web processes and workers."""

import contextlib
import itertools
import json

from rehearsal.processes import START_TIMEOUT, Console, Process, WebServer
from support.until import until_sync
from support.uwsgi import UWSGI

FLASK = "rehearsal.sites.flask_site"
#: The command of each site's web server. Descriptor 3 is its listening socket.
SITES = {
    "django": [
        "-m",
        "gunicorn",
        "rehearsal.sites.django_site.wsgi",
        "--bind=fd://3",
        "--workers=2",
        "--preload",
        "--max-requests=200",
        "--timeout=120",
        "--no-control-socket",
    ],
    "fastapi": [
        "-m",
        "uvicorn",
        "rehearsal.sites.fastapi_site:app",
        "--fd=3",
        "--no-access-log",
    ],
    "flask": [
        UWSGI,
        f"--module={FLASK}:app",
        "--http-socket=fd://3",
        "--master",
        "--processes=2",
        "--die-on-term",
        "--max-requests=200",
        "--min-worker-lifetime=0",
        "--forkbomb-delay=0",
        "--need-app",
        "--disable-logging",
    ],
}
NAMESPACES = {"fastapi": "fp", "flask": "site"}
DJANGO_ON_ASGI = [
    "-m",
    "uvicorn",
    "rehearsal.sites.django_site.asgi:application",
    "--fd=3",
    "--lifespan=off",
    "--no-access-log",
]


def worker_commands(site):
    if site == "django":
        yield ["-m", "django", "fencepost_worker", "--concurrency=3"]
    if site == "flask":
        yield ["-m", "fencepost", "jobs", "work", f"{FLASK}:queue", f"--relay={FLASK}:relay"]


class Deployment:
    """The processes of a site, which write their logs and side effects to ``folder``.

    Attributes:
        release: The release under observation.
        previous: The older release of the comparison, which is the target of a rollback.
        settings: Additional ``CONFIG`` entries for the processes that start from now on.
    """

    def __init__(self, site, release, previous, servers, folder, timeout):
        self.site = site
        self.release = release
        self.previous = previous
        self.servers = servers
        self.folder = folder
        self.timeout = timeout
        self.settings = {}
        self.processes = []
        self.markers = itertools.count(-1, -1)
        folder.mkdir(parents=True)
        for name in ("effects", "log", "output"):
            (folder / name).touch()

    def config(self, release):
        own = {
            "timeout": self.timeout,
            "folder": str(self.folder),
        }
        return self.servers.config | own | self.settings

    def console(self, release=None, module=None, **settings):
        release = release or self.release
        return Console(module or f"{self.site}_site", release, self.config(release) | settings)

    def run_command(self, *arguments, module="fencepost"):
        """Run a command with the release under observation, and return its exit status."""
        process = Process(["-m", module, *arguments], self.release, self.config(self.release))
        process.wait()
        return process.exit_status()

    def run_doctor(self):
        if self.site == "django":
            return self.run_command("fencepost_doctor", module="django")
        return self.run_command(
            "doctor",
            f"--url={self.servers.config['redis']}",
            f"--namespace={NAMESPACES[self.site]}",
            f"--database={self.servers.site_url}",
        )

    def migrate(self, *releases, **settings):
        """Create or upgrade fencepost's tables with each release in turn."""
        for release in dict.fromkeys(releases):
            with self.console(release, **settings) as console:
                console.require("migrate")

    def start(self, release=None):
        """Start a set of processes, in addition to those that are running."""
        release = release or self.release
        config = self.config(release)
        for command in worker_commands(self.site):
            self.processes.append(Process(command, release, config))
        command = DJANGO_ON_ASGI if config.get("asgi") else SITES[self.site]
        if self.site == "flask" and not config.get("call_at_import"):
            command = [*command, "--py-call-uwsgi-fork-hooks"]
        if self.site == "django" and "threads" in config:
            command = [*command, f"--threads={config['threads']}"]
        web = WebServer(command, release, config)
        web.wait_until_ready()
        self.processes.append(web)

    def wait_for_worker(self):
        """Send a job that no scenario observes, and wait until it runs."""
        marker = next(self.markers)
        self.web_servers[0].require("send", "mail", marker)
        until_sync(
            lambda: ["mail", marker] in self.records("effects"),
            "the worker runs a job",
            timeout=START_TIMEOUT,
            interval=0.25,
        )

    def withdraw(self, processes):
        """Send no more requests to some processes."""
        self.processes = [process for process in self.processes if process not in processes]

    def stop(self, processes):
        """Send SIGTERM, and return whether all of the processes then exited."""
        self.withdraw(processes)
        for process in processes:
            process.terminate()
        exited = [process.wait() for process in processes]
        return all(exited)

    def kill(self):
        while self.processes:
            self.processes.pop().kill()

    @property
    def web_servers(self):
        return [process for process in self.processes if isinstance(process, WebServer)]

    def records(self, name):
        """Return the complete lines of the file ``effects`` or ``log``."""
        lines = (self.folder / name).read_text().split("\n")[:-1]
        return json.loads(f"[{','.join(lines)}]")

    @contextlib.contextmanager
    def service(self, name, state):
        """Make an external service "slow", "hanging" or "down"."""
        path = self.folder / f"{name}.state"
        path.write_text(state)
        try:
            yield
        finally:
            path.unlink()
