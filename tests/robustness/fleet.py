"""A test deployment of campus services, flushers, a Valkey server and a database.

Services reach the server through a fault-injecting proxy, and flushers connect directly. The
database is SQLite, or PostgreSQL behind a proxy that can disconnect at COMMIT.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import re
import signal
import sqlite3
import ssl
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, Self

import httpx
import redis
import trustme
from sqlalchemy import make_url, text

from fencepost.campus.connections import open_client, open_likes, open_store
from fencepost.campus.domain.tables import open_engine
from fencepost.campus.settings import Settings
from fencepost.errors import FencepostError
from robustness.machine import Clock, small_disk
from robustness.validate import FinalState, Pair
from support.process import bytecode, pause
from support.servers.postgres import CommitCutter, PostgresProcess
from support.servers.proxy import Proxy
from support.servers.valkey import ServerProcess, register_child, unregister_child
from support.until import until_sync

TIMEOUT = 60.0
_POSTGRES_SETTINGS: Final = {"deadlock_timeout": "100ms"}
_TESTS = Path(__file__).parent.parent


def eventually(condition: Callable[[], bool], description: str) -> None:
    """Wait for an expensive condition, with enough time for processes to start."""
    until_sync(condition, description, timeout=TIMEOUT, interval=0.02)


class Worker:
    """A process that can be killed, paused and restarted.

    Args:
        log: The file for its output.
        arguments: Its command line.
        ready: A pattern that it prints when ready. The first group is stored in ``found``.
        env: Additional environment variables.
    """

    def __init__(
        self, log: Path, arguments: list[str], ready: str, env: Mapping[str, str] | None = None
    ) -> None:
        self.log, self._arguments, self._ready, self._env = log, arguments, ready, env or {}
        self._process: subprocess.Popen[bytes] | None = None
        self._log_offset = 0
        self.found = ""

    def start(self) -> None:
        clean = {name: text for name, text in os.environ.items() if "FENCEPOST" not in name}
        with self.log.open("ab") as out:
            self._log_offset = out.tell()
            self._process = subprocess.Popen(
                self._arguments,
                cwd=_TESTS,
                env={**clean, "PYTHONUNBUFFERED": "1", **bytecode(), **self._env},
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        register_child(self._process)

    def wait_ready(self) -> None:
        eventually(self._is_ready, f"the process that logs to {self.log} is ready")

    def _is_ready(self) -> bool:
        assert self._process is not None
        assert self._process.poll() is None, f"the process exited: {self.output()[-2000:]}"
        found = re.search(self._ready, self.output())
        if found:
            self.found = found[1] if found.groups() else found[0]
        return found is not None

    def output(self) -> str:
        return self.log.read_bytes()[self._log_offset :].decode(errors="replace")

    def send_signal(self, number: signal.Signals) -> None:
        assert self._process is not None
        self._process.send_signal(number)

    def pause(self) -> None:
        assert self._process is not None
        pause(self._process.pid)

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            unregister_child(self._process)

    def stop(self) -> int:
        assert self._process is not None
        self._process.terminate()
        code = self._process.wait(TIMEOUT)
        unregister_child(self._process)
        return code


class Fleet:
    """All processes of one run.

    Args:
        home: The directory for data and logs.
        services: The number of HTTP services.
        flushers: The number of flushers.
        automatic: Let the services flush by themselves. ``flushers`` then lists the services.
        items: The number of activities.
        proxy: Whether services use the proxy, which limits throughput.
        broken_ack: Run flushers with a mutated script, as a negative control.
        clocks: Give the server and the workers adjustable clocks.
        disk: Put the database on a small tmpfs.
        tls: Use TLS between the services and the proxy.
        postgres: Use PostgreSQL instead of SQLite.
    """

    postgres: PostgresProcess
    cutter: CommitCutter
    database = ""

    def __init__(
        self,
        home: Path,
        *,
        services: int = 2,
        flushers: int = 2,
        automatic: bool = False,
        items: int = 6,
        proxy: bool = True,
        broken_ack: bool = False,
        clocks: bool = False,
        disk: bool = False,
        tls: bool = False,
        postgres: bool = False,
    ) -> None:
        self._stack = contextlib.ExitStack()
        home.mkdir(exist_ok=True)
        self.home = home
        names = ("server", "workers") if clocks else ()
        self.clocks = [Clock(home / f"{name}.clock") for name in names]
        envs = [clock.env for clock in self.clocks] or [{}, {}]
        self.server, self._env = ServerProcess("valkey", aof="always", env=envs[0]), envs[1]
        self.settings = Settings(data=home / "data", url=self.server.unix_url, samples=False)
        self._disk, self._behind_proxy, self._tls = disk, proxy, tls
        self._with_postgres = postgres
        self._count = (services, 0 if automatic else flushers, items)
        self._automatic = automatic
        self._mutant_args = ["broken-ack"] if broken_ack else []
        self.services: list[Worker] = []
        self.flushers: list[Worker] = []
        self.workers: list[Worker] = []
        self.items: list[int] = []

    def __enter__(self) -> Self:
        with self._stack:
            if self._disk:
                self._stack.enter_context(small_disk(self.settings.data))
            self._stack.enter_context(self.server)
            self.proxy = self._stack.enter_context(Proxy(self.server, tls=self._tls_context()))
            if self._with_postgres:
                self._use_postgres(self._stack.enter_context(PostgresProcess(**_POSTGRES_SETTINGS)))
            self._start()
            self._stack = self._stack.pop_all()
        return self

    def __exit__(self, *exc: object) -> None:
        self._stack.close()

    def _tls_context(self) -> ssl.SSLContext | None:
        """Return the proxy's TLS context, and write its CA certificate for the services."""
        if not self._tls:
            return None
        authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        authority.issue_cert("localhost").configure_cert(context)
        authority.cert_pem.write_to_path(self.home / "ca.pem")
        return context

    def _use_postgres(self, postgres: PostgresProcess) -> None:
        url = postgres.create_database()
        self.postgres, self.database = postgres, make_url(url).database or ""
        self.cutter = self._stack.enter_context(CommitCutter(postgres))
        self.settings = dataclasses.replace(self.settings, database=url)

    def _start(self) -> None:
        services, flushers, items = self._count
        settings = self.settings
        mode = (self._mutant_args or ["automatic"]) if self._automatic else ["dedicated"]
        serve = [sys.executable, "-m", "robustness.service", *mode, "serve", "--port", "0"]
        serve += ["--no-flusher", "--no-samples", "--data", str(settings.data)]
        url = self.proxy.url + (f"?ssl_ca_certs={self.home / 'ca.pem'}" if self._tls else "")
        serve += ["--url", url if self._behind_proxy else self.server.unix_url]
        database = self.cutter.database(settings.database) if settings.database else ""
        if database:
            serve += ["--database", database]
        flush = [sys.executable, "-m", "robustness.flusher", str(settings.data)]
        flush += [str(settings.url), settings.namespace, database, *self._mutant_args]
        for number in range(services):
            self.services.append(
                Worker(
                    self.home / f"service{number}.log",
                    serve,
                    r"http://[^:\s]+:(\d+)",
                    self._env,
                )
            )
        for number in range(flushers):
            log = self.home / f"flusher{number}.log"
            self.flushers.append(Worker(log, flush, "flushing", self._env))
        for worker in self.services:
            self._stack.callback(worker.kill)
            worker.start()
        self.services[0].wait_ready()  # It creates the tables that the flushers need.
        for worker in self.flushers:
            self._stack.callback(worker.kill)
            worker.start()
        self.workers = [*self.services, *self.flushers]
        if self._automatic:
            self.flushers = self.services
        for worker in self.workers:
            worker.wait_ready()
        self._add(items)

    def _add(self, items: int) -> None:
        with httpx.Client(base_url=f"http://127.0.0.1:{self.port(0)}", timeout=TIMEOUT) as client:
            for number in range(items):
                new = {
                    "title": f"no. {number}",
                    "place": "x",
                    "starts_at": "2030-01-01T00:00:00Z",
                    "capacity": 1,
                }
                answer = client.post("/api/activities", json=new)
                assert answer.status_code == 201, answer.text
                self.items.append(answer.json()["id"])

    def port(self, service: int) -> int:
        """Return a service's current port."""
        return int(self.services[service].found)

    def command(self, *arguments: Any) -> Any:
        """Run a command on the server directly, without fencepost or the proxy."""
        client: Any = redis.Redis(unix_socket_path=str(self.server.socket))
        with contextlib.closing(client):
            return client.execute_command(*arguments)

    def sql(self) -> sqlite3.Connection:
        """Open a direct connection to the SQLite database."""
        return sqlite3.connect(self.settings.sqlite_path, timeout=10, isolation_level=None)

    def drain(self) -> None:
        """Wait until the flushers have emptied the journal."""
        eventually(lambda: asyncio.run(self._backlog()) == 0, "the flushers empty the journal")

    async def _backlog(self) -> int:
        engine = open_engine(self.settings)
        try:
            async with open_client(self.settings) as client:
                return (await open_likes(client, open_store(engine)).backlog()).items
        except FencepostError:
            return -1
        finally:
            engine.dispose()

    def stop(self) -> None:
        """Send SIGTERM to each service and flusher, and assert a clean exit."""
        for worker in self.workers:
            code = worker.stop()
            assert code == 0, f"exit code {code}: {worker.output()[-2000:]}"

    def logged_errors(self, allowed: str = "") -> list[str]:
        """Return the logged errors and tracebacks that do not contain ``allowed``."""
        lines = [
            f"{worker.log.name}: {line}"
            for worker in self.workers
            for line in worker.log.read_text(errors="replace").splitlines()
            if re.search(r"\bERROR\b|^Traceback", line)
        ]
        return [line for line in lines if not allowed or allowed not in line]

    def final_state(self, pairs: list[Pair]) -> FinalState:
        """Read the final state of SQL and the cache, and run an audit."""
        return asyncio.run(self._final_state(pairs))

    async def _final_state(self, pairs: list[Pair]) -> FinalState:
        engine = open_engine(self.settings)
        try:
            async with open_client(self.settings) as client:
                likes = open_likes(client, open_store(engine))
                backlog = (await likes.backlog()).items
                cached = {}
                for user in sorted({user for _, user in pairs}):
                    for item, status in (await likes.status_many(self.items, user)).items():
                        cached[item, user] = (status.liked, status.count)
                audit = await likes.audit()
            with engine.connect() as connection:
                liked = frozenset(
                    (row.activity_id, row.user_id)
                    for row in connection.execute(text("SELECT * FROM activities_likes"))
                )
                activities = connection.execute(text("SELECT id, like_count FROM activities"))
                counted = {row.id: row.like_count for row in activities}
        finally:
            engine.dispose()
        found = [
            f"{difference.kind} of {difference.item}: {difference.found}, not {difference.expected}"
            for difference in audit.differences
        ]
        return FinalState(liked, counted, cached, backlog, found)
