"""A real PostgreSQL server for tests, with fsync on, and a proxy that interrupts its commits."""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import os
import re
import secrets
import shutil
import subprocess
import sys
import tempfile
import time
from functools import cached_property
from pathlib import Path
from typing import Any, Literal, Self

import psutil

from fencepost.testing.proxy import LoopThread
from support.servers.valkey import READY_WITHIN, _reaper

_SYSTEM = "/usr/lib/postgresql"


def find_postgres() -> Path | None:
    """The folder of PostgreSQL's programs, or None."""
    found = shutil.which("postgres")
    candidates = [Path(found).resolve().parent] if found else []
    candidates += sorted(Path(_SYSTEM).glob("*/bin"), reverse=True)
    return next((folder for folder in candidates if (folder / "initdb").exists()), None)


def has_postgres() -> bool:
    """Return whether PostgreSQL and its driver are installed."""
    return find_postgres() is not None and importlib.util.find_spec("psycopg") is not None


class PostgresProcess:
    """A PostgreSQL server on a unix socket. Closing it removes its files.

    Args:
        **settings: Configuration parameters, ``deadlock_timeout="100ms"``.
    """

    def __init__(self, **settings: str) -> None:
        programs = find_postgres()
        if programs is None:
            raise FileNotFoundError("no PostgreSQL: ask support.require first")
        self.programs = programs
        self.home = Path(tempfile.mkdtemp(prefix="fp-", dir="/tmp"))
        self.files = self.home / "d"
        self.log = self.home / "log"
        # Without syncfs, which only Linux has, recovery syncs each file separately, which is slow.
        self._settings = {
            "max_connections": "200",
            "shared_buffers": "32MB",
            "recovery_init_sync_method": "syncfs" if sys.platform == "linux" else "fsync",
            **settings,
        }
        self._process: subprocess.Popen[bytes] | None = None
        _reaper.send(f"pid 0 {self.home}")

    @cached_property
    def _run_as(self) -> dict[str, Any]:
        """Popen arguments that drop privileges, because PostgreSQL does not run as root."""
        if os.name != "posix" or os.geteuid() != 0:
            return {}
        import pwd

        users = {user.pw_name: user for user in pwd.getpwall()}
        user = users.get("postgres") or users["nobody"]
        return {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}

    def _prepare(self) -> None:
        self.files.mkdir(mode=0o700)
        if self._run_as:
            os.chown(self.home, self._run_as["user"], self._run_as["group"])
            os.chown(self.files, self._run_as["user"], self._run_as["group"])
        command = [self.programs / "initdb", "-D", self.files, "-A", "trust", "-U", "postgres"]
        command += ["--encoding=utf8", "--locale=C", "--no-sync"]
        done = subprocess.run(
            command, cwd="/", capture_output=True, text=True, env=self._environment, **self._run_as
        )
        if done.returncode:
            raise RuntimeError(f"initdb failed:\n{done.stdout[-1000:]}{done.stderr[-1000:]}")

    @property
    def _environment(self) -> dict[str, str]:
        return {name: value for name, value in os.environ.items() if not name.startswith("PG")}

    def start(self) -> Self:
        """Start the server and wait until it accepts connections, or raise RuntimeError with its
        log.
        """
        if not self.files.exists():
            self._prepare()
        settings = [f"--{name}={value}" for name, value in self._settings.items()]
        with self.log.open("ab") as out:
            self._process = subprocess.Popen(
                [
                    *(str(self.programs / "postgres"), "-D", str(self.files)),
                    *("-k", str(self.home), "-h", "", *settings),
                ],
                cwd="/",
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                env=self._environment,
                **self._run_as,
            )
        _reaper.send(f"pid {self._process.pid} {self.home}")
        deadline = time.monotonic() + READY_WITHIN
        while not self._accepts_connections():
            if self._process.poll() is not None or time.monotonic() > deadline:
                text = self.log.read_text(errors="replace")[-2000:]
                self.kill()
                raise RuntimeError(f"PostgreSQL did not start:\n{text}")
            time.sleep(0.02)
        return self

    def _accepts_connections(self) -> bool:
        import psycopg

        try:
            psycopg.connect(self.dsn(), connect_timeout=1).close()
        except psycopg.OperationalError:
            return False
        return True

    def dsn(self, database: str = "postgres") -> str:
        """Return a database's libpq connection string."""
        return f"host={self.home} user=postgres dbname={database}"

    def url(self, database: str = "postgres") -> str:
        """Return a database's SQLAlchemy URL."""
        return f"postgresql+psycopg://postgres@/{database}?host={self.home}"

    def execute(self, statement: str, database: str = "postgres") -> list[Any]:
        """Run a statement in autocommit mode and return its rows."""
        import psycopg

        with psycopg.connect(self.dsn(database), autocommit=True) as connection:
            cursor = connection.execute(statement.encode())
            return cursor.fetchall() if cursor.description else []

    def create_database(self) -> str:
        """Create an empty database and return its SQLAlchemy URL."""
        name = f"t{secrets.token_hex(4)}"
        self.execute(f"CREATE DATABASE {name}")
        return self.url(name)

    def drop_database(self, url: str) -> None:
        """Drop a database even if clients are connected to it."""
        name = url.partition("@/")[2].partition("?")[0]
        self.execute(f"DROP DATABASE IF EXISTS {name} WITH (FORCE)")

    def kill(self) -> None:
        """Send SIGKILL to all of the server's processes and wait for them to exit."""
        if self._process is None:
            return
        family: list[psutil.Process] = []
        with contextlib.suppress(psutil.NoSuchProcess):
            family = psutil.Process(self._process.pid).children(recursive=True)
        self._process.kill()  # Kill the parent first, or it would replace its children.
        for child in family:
            with contextlib.suppress(psutil.NoSuchProcess):
                child.kill()
        self._process.wait()
        psutil.wait_procs(family)
        self._process = None
        _reaper.send(f"pid 0 {self.home}")

    def restart(self) -> Self:
        """Kill and restart the server, which then recovers from its log."""
        self.kill()
        return self.start()

    def close(self) -> None:
        """Kill the server and remove its files."""
        self.kill()
        shutil.rmtree(self.home, ignore_errors=True)
        _reaper.send(f"gone {self.home}")

    def __enter__(self) -> Self:
        try:
            return self.start()
        except BaseException:
            self.close()
            raise

    def __exit__(self, *exc: object) -> None:
        self.close()


# The NUL excludes READ COMMITTED. The second marker is the single-statement flush.
_COMMITS = (b"COMMIT\0", b"WITH held AS")
_PREPARED = re.compile(rb"(_pg3_\d+)\0WITH held AS")


class CommitCutter(LoopThread):
    """A proxy that can close a connection at a COMMIT or a single-statement flush."""

    def __init__(self, postgres: PostgresProcess) -> None:
        super().__init__(tcp=True)
        self._upstream = str(postgres.home / ".s.PGSQL.5432")
        self._cuts: list[Literal["before", "after"]] = []
        self.commits = 0
        """The number of commits seen."""

    def database(self, url: str) -> str:
        """Return the database's URL through this proxy."""
        name = url.partition("@/")[2].partition("?")[0]
        return f"postgresql+psycopg://postgres@127.0.0.1:{self.port}/{name}"

    def cut(self, when: Literal["before", "after"]) -> None:
        """Cut the next commit, either before the server receives it or after the server replies."""
        self._cuts.append(when)

    @property
    def left(self) -> int:
        """The number of requested cuts that have not happened yet."""
        return len(self._cuts)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        up_reader, up_writer = await asyncio.open_unix_connection(self._upstream)
        drop_reply = asyncio.Event()
        commits = list(_COMMITS)

        async def replies() -> None:
            try:
                while data := await up_reader.read(65536):
                    if drop_reply.is_set():
                        return
                    writer.write(data)
            finally:
                writer.close()

        back = asyncio.create_task(replies())
        try:
            while data := await reader.read(65536):
                if prepared := _PREPARED.search(data):
                    commits.append(b"\0" + prepared[1] + b"\0")  # Later executions use this name.
                if any(marker in data for marker in commits):
                    self.commits += 1
                    when = self._cuts.pop(0) if self._cuts else None
                    self._notify()
                    if when == "before":
                        return
                    if when == "after":
                        drop_reply.set()
                        up_writer.write(data)
                        await back
                        return
                up_writer.write(data)
        finally:
            back.cancel()
            up_writer.transport.abort()
