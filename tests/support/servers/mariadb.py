"""A real MariaDB or MySQL server for tests.

It keeps the defaults that make MySQL differ from other databases: REPEATABLE READ and a
case-insensitive collation. Its time zone is not UTC, to expose code that assumes it is.

Set ``FENCEPOST_TEST_MYSQLD`` to the path of a MySQL server to run the same tests on MySQL.
"""

import contextlib
import importlib.util
import os
import secrets
import shutil
import socket
import subprocess
import tempfile
import time
import zlib
from pathlib import Path

from sqlalchemy import make_url

from support.servers.valkey import INSTALLED, READY_WITHIN, _reaper
from support.shared_folders import shared_folder

MYSQLD = os.environ.get("FENCEPOST_TEST_MYSQLD")
MYSQL_8 = INSTALLED / "mysql-8" / "bin" / "mysqld"


def find_mariadb():
    """Return the path of the server binary, or None."""
    return MYSQLD or shutil.which("mariadbd") or shutil.which("mariadbd", path="/usr/sbin")


def has_mariadb():
    """Return whether the server and its driver are installed."""
    return find_mariadb() is not None and importlib.util.find_spec("pymysql") is not None


class MariaDbProcess:
    """One MariaDB server on a Unix socket. Closing it deletes its files.

    ``mysqld`` is the path of a MySQL server to run instead.
    """

    def __init__(self, mysqld=MYSQLD):
        self._mysqld = mysqld
        self.home = Path(tempfile.mkdtemp(prefix="fp-", dir="/tmp"))
        self.socket = self.home / "s"
        self.log = self.home / "log"
        self._process = None
        self._options = [
            "--no-defaults",
            f"--tmpdir={self.home}",
            "--innodb-buffer-pool-size=32M",
            "--innodb-log-file-size=16M",
            "--innodb-flush-log-at-trx-commit=2",  # Commits still survive a killed process.
            "--innodb-use-native-aio=0",
            *(["--loose-mysqlx=0", "--sync-binlog=0"] if mysqld else ["--debug-no-sync"]),
            *(["--user=root"] if os.geteuid() == 0 else []),
        ]
        _reaper.send(f"pid 0 {self.home}")

    def _install(self, data):
        options = [*self._options, f"--datadir={data}"]
        if self._mysqld:
            command = [self._mysqld, *options, "--initialize-insecure"]
        else:
            command = ["mariadb-install-db", *options]
            command += ["--auth-root-authentication-method=normal", "--skip-test-db"]
        subprocess.run(command, check=True, capture_output=True)

    def start(self):
        """Start the server and wait until it accepts connections."""
        data = self.home / "data"
        if not data.exists():
            name = f"mysql-{zlib.crc32(os.fsencode(self._mysqld))}" if self._mysqld else "mariadb"
            shutil.copytree(shared_folder(name, self._install), data)
        settings = [
            f"--datadir={data}",
            f"--socket={self.socket}",
            "--skip-networking",
            "--character-set-server=utf8mb4",
            "--collation-server=utf8mb4_general_ci",
            "--default-time-zone=+05:30",
        ]
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                [self._mysqld or find_mariadb(), *self._options, *settings],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        _reaper.send(f"pid {self._process.pid} {self.home}")
        deadline = time.monotonic() + READY_WITHIN
        while self._process.poll() is None and time.monotonic() < deadline:
            with socket.socket(socket.AF_UNIX) as probe:
                if probe.connect_ex(str(self.socket)) == 0:
                    self.execute("SELECT 1")
                    return self
            time.sleep(0.05)
        raise RuntimeError(f"MariaDB did not start:\n{self.log.read_text()[-2000:]}")

    def execute(self, statement, database=None):
        """Run one statement in autocommit mode and return its rows."""
        import pymysql

        connection = pymysql.connect(
            unix_socket=str(self.socket), user="root", database=database, autocommit=True
        )
        with connection, connection.cursor() as cursor:
            cursor.execute(statement)
            return list(cursor.fetchall())

    def create_database(self):
        """Create an empty database and return its SQLAlchemy URL."""
        name = f"t{secrets.token_hex(4)}"
        self.execute(f"CREATE DATABASE {name}")
        return f"mysql+pymysql://root@localhost/{name}?unix_socket={self.socket}"

    def disconnect(self, url):
        """Close every connection to a database."""
        import pymysql

        name = make_url(url).database
        for row in self.execute(
            f"SELECT id FROM information_schema.processlist WHERE db = '{name}'"
        ):
            with contextlib.suppress(pymysql.OperationalError):  # It may have closed meanwhile.
                self.execute(f"KILL {row[0]}")

    def drop_database(self, url):
        """Drop a database even if clients are connected to it."""
        self.disconnect(url)
        self.execute(f"DROP DATABASE IF EXISTS {make_url(url).database}")

    def kill(self):
        """Send SIGKILL and wait for the server to exit."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None
            _reaper.send(f"pid 0 {self.home}")

    def restart(self):
        """Kill the server and start it again on the same files."""
        self.kill()
        return self.start()

    def __enter__(self):
        try:
            return self.start()
        except BaseException:
            self.__exit__()
            raise

    def __exit__(self, *exc):
        self.kill()
        shutil.rmtree(self.home, ignore_errors=True)
        _reaper.send(f"gone {self.home}")
