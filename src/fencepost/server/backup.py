"""Back up a data folder while it is in use.

The backup shows the server and the SQLite databases at one instant. It holds each database's write
lock while it opens a read snapshot and makes the server fork for BGSAVE, so no transaction can commit
between the two. Every acknowledged change is then in the journal, in SQL or in both, exactly as after
a crash. The copying happens after the locks are released.

A backup is a ZIP file with ``manifest.json`` and the files under their paths in the data folder. The
server's RDB snapshot is named ``appendonly.aof``, because servers load that file at start-up and
accept an RDB snapshot as its content. The manifest also holds the remembered settings of the data
folder and of the server's folder.
"""

import contextlib
import fcntl
import json
import os
import sqlite3
import tempfile
import time
import zipfile
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import msgspec
import redis

from fencepost.errors import Refused, Unavailable
from fencepost.server import installation
from fencepost.server.directory import FORMAT, check_format, open_private, server_folder
from fencepost.server.installation import Installation
from fencepost.server.launcher import start

MANIFEST: Final = "manifest.json"
SNAPSHOT: Final = "appendonly.aof"
SQLITE_SUFFIXES: Final = (".sqlite3", ".sqlite", ".db")
_TIMEOUT: Final = 60.0
_POLL_INTERVAL: Final = 0.05
_LOCK_POLL_INTERVAL: Final = 0.001


def sqlite_files(data: Path) -> list[Path]:
    """Return the SQLite databases directly inside a data folder."""
    return sorted(
        path for path in data.glob("*") if path.suffix in SQLITE_SUFFIXES and path.is_file()
    )


def backup(data: Path, archive: Path) -> list[str]:
    """Write a backup of ``data`` to a new file, which appears only once it is complete.

    Returns:
        The names of the files in the backup.

    Raises:
        Refused: ``data`` has no embedded server, or ``archive`` exists.
        Unavailable: The server, a database or the disk failed.
    """
    check_format(data)
    folder = server_folder(data)
    if folder is None:
        raise Refused(f"{data} contains no data of an embedded server; check --data")
    try:
        with start(folder) as server, _backup_lock(folder):
            if archive.exists():
                raise Refused(f"{archive} already exists; choose a new file name")
            archive.parent.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(prefix=".backup-", dir=archive.parent) as staging:
                files = _take_snapshots(data, folder, server.url, Path(staging))
                if (data / "secret").exists():
                    files["secret"] = data / "secret"
                records = [installation.read(data), installation.read(folder)]
                _write_archive(Path(staging, "archive"), files, records)
                os.replace(Path(staging, "archive"), archive)
            fsync(archive.parent)
    except (OSError, sqlite3.Error, redis.RedisError) as error:
        raise Unavailable(f"the backup of {data} failed: {error}") from error
    return sorted(files)


def fsync(path: Path) -> None:
    """Flush a file or a directory to disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def _backup_lock(folder: Path) -> Iterator[None]:
    """Reserve the server's ``dump.rdb`` for one backup, and delete it afterwards."""
    with open(open_private(folder / "backup.lock")) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        (folder / "dump.rdb").unlink(missing_ok=True)  # A killed backup may have left one.
        try:
            yield
        finally:
            (folder / "dump.rdb").unlink(missing_ok=True)


def _take_snapshots(data: Path, folder: Path, url: str, staging: Path) -> dict[str, Path]:
    """Return snapshots of the server and the databases, keyed by their names in the archive."""
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(redis.Redis.from_url(url, socket_timeout=_TIMEOUT))
        readers = {
            path: stack.enter_context(_connect(path, _TIMEOUT)) for path in sqlite_files(data)
        }
        while not _begin_snapshots(server, readers):
            _wait_until_idle(server)
        files = {(folder / SNAPSHOT).relative_to(data).as_posix(): folder / "dump.rdb"}
        for path, reader in readers.items():
            files[path.name] = staging / path.name
            with _connect(staging / path.name, _TIMEOUT) as copy:
                reader.backup(copy)
            reader.close()
        status = _wait_until_idle(server)
        if status["rdb_last_bgsave_status"] != "ok":
            raise Unavailable(f"the server could not write a snapshot; see {folder / 'server.log'}")
        return files


def _begin_snapshots(server: redis.Redis, readers: dict[Path, sqlite3.Connection]) -> bool:
    """Begin all snapshots at one instant. Return False if the server is already saving."""
    with contextlib.ExitStack() as write_locks:
        for path in readers:
            _lock_for_writing(write_locks.enter_context(_connect(path, 0)))
        try:
            server.bgsave(schedule=False)
        except redis.ResponseError as error:
            if "in progress" in str(error) or "child process" in str(error):
                return False
            raise
        for reader in readers.values():
            reader.execute("BEGIN")
            reader.execute("SELECT count(*) FROM sqlite_master").fetchall()  # Pins the snapshot.
    return True


def _lock_for_writing(connection: sqlite3.Connection) -> None:
    # SQLite's own busy handler backs off to 100 ms and can starve behind a busy flusher.
    deadline = time.monotonic() + _TIMEOUT
    while True:
        try:
            connection.execute("BEGIN IMMEDIATE")
            return
        except sqlite3.OperationalError as error:
            if not error.sqlite_errorname.startswith("SQLITE_BUSY") or time.monotonic() > deadline:
                raise
        time.sleep(_LOCK_POLL_INTERVAL)


def _wait_until_idle(server: redis.Redis) -> Any:
    """Wait until the server has no background save, and return its persistence status."""
    while True:
        time.sleep(_POLL_INTERVAL)
        status: Any = server.info("persistence")
        if not (status["rdb_bgsave_in_progress"] or status["aof_rewrite_in_progress"]):
            return status


def _connect(path: Path, timeout: float) -> contextlib.closing[sqlite3.Connection]:
    return contextlib.closing(sqlite3.connect(path, timeout=timeout, isolation_level=None))


def _write_archive(path: Path, files: dict[str, Path], records: list[Installation]) -> None:
    created = datetime.now(UTC).isoformat(timespec="seconds")
    manifest = {
        "format": FORMAT,
        "created": created,
        "files": sorted(files),
        "installation": msgspec.to_builtins(records),
    }
    path.touch(mode=0o600)
    with zipfile.ZipFile(
        path, "w", zipfile.ZIP_DEFLATED, compresslevel=1, strict_timestamps=False
    ) as archive:
        archive.writestr(MANIFEST, json.dumps(manifest))
        for name, source in files.items():
            archive.write(source, name)
    fsync(path)
