"""Restore a data folder from a backup.

The backup is unpacked and its checksums are verified before any data is replaced. Existing data is
moved to a subfolder and never deleted. Files are replaced individually, because the folder may be a
mount point and its lock files must keep their inodes. A marker file keeps the folder from being
opened until the last file is in place.
"""

from __future__ import annotations

import contextlib
import json
import sqlite3
import tempfile
import time
import zipfile
import zlib
from collections.abc import Iterator
from pathlib import Path

from fencepost.errors import ConfigMismatch, Refused, Unavailable
from fencepost.server.backup import MANIFEST, SNAPSHOT, SQLITE_SUFFIXES, fsync, sqlite_files
from fencepost.server.directory import ensure_private
from fencepost.server.format import FORMAT, RESTORE_MARKER
from fencepost.server.launcher import keep_stopped

_SNAPSHOT_NAMES = (SNAPSHOT, f"server/{SNAPSHOT}")


def restore(archive: Path, data: Path, *, force: bool = False) -> Path | None:
    """Restore a backup into a data folder that no process is using.

    Args:
        archive: A file written by ``backup``.
        data: The data folder, which is created if necessary.
        force: Whether to replace existing data.

    Returns:
        The subfolder that now holds the replaced data, or None if there was none.

    Raises:
        Refused: The backup is damaged, the folder is in use, or it has data and ``force`` is false.
        ConfigMismatch: A newer version of fencepost wrote the backup.
        Unavailable: A file could not be read or written.
    """
    try:
        with _open_backup(archive) as (source, names):
            folder = data if SNAPSHOT in names else data / "server"
            data.mkdir(mode=0o700, parents=True, exist_ok=True)
            ensure_private(folder)
            with (
                keep_stopped(folder),
                tempfile.TemporaryDirectory(prefix=".restore-", dir=data) as staging,
            ):
                if _existing_data(data, folder, names) and not force:
                    raise Refused(f"{data} already contains data; pass --force to replace it")
                for name in names:
                    path = Path(source.extract(name, staging))
                    path.chmod(0o600)
                    fsync(path)
                for path in sqlite_files(data):
                    _require_closed(path)
                return _swap(data, folder, Path(staging), names)
    except OSError as error:
        raise Unavailable(f"the restore into {data} failed: {error}") from error


@contextlib.contextmanager
def _open_backup(archive: Path) -> Iterator[tuple[zipfile.ZipFile, list[str]]]:
    """Open and verify a backup, and yield it with the names of its data files."""
    with contextlib.ExitStack() as stack:
        try:
            source = stack.enter_context(zipfile.ZipFile(archive))
            manifest = json.loads(source.read(MANIFEST))
            version = manifest["format"]
            if version == FORMAT:
                _verify(source, manifest["files"])
        except (
            zipfile.BadZipFile,
            zlib.error,
            EOFError,
            KeyError,
            TypeError,
            ValueError,
            RuntimeError,
        ) as error:
            raise Refused(
                f"{archive} is damaged or is not a fencepost backup ({error}). Nothing was changed"
            ) from error
        if version != FORMAT:
            raise ConfigMismatch(
                f"{archive} has format {version!r}, which is newer than this version of fencepost "
                f"supports ({FORMAT}); upgrade fencepost. Nothing was changed"
            )
        yield source, manifest["files"]


def _verify(source: zipfile.ZipFile, names: list[str]) -> None:
    if sorted([MANIFEST, *names]) != sorted(set(source.namelist())):
        raise ValueError("its files do not match its manifest")
    if sum(name in _SNAPSHOT_NAMES for name in names) != 1:
        raise ValueError("it has no server snapshot")
    for name in names:
        is_database = "/" not in name and name.endswith(SQLITE_SUFFIXES)
        if not is_database and name not in ("secret", *_SNAPSHOT_NAMES):
            raise ValueError(f"unexpected file {name!r}")
    if damaged := source.testzip():
        raise ValueError(f"wrong checksum for {damaged!r}")


def _existing_data(data: Path, folder: Path, names: list[str]) -> list[Path]:
    paths = {data / "format", folder / "format", folder / "appendonlydir"}
    # SQLite would apply a leftover write-ahead log to the restored database.
    paths |= {
        data / f"{name}{suffix}" for name in names for suffix in ("", "-wal", "-shm", "-journal")
    }
    return sorted(path for path in paths if path.exists())


def _require_closed(database: Path) -> None:
    with contextlib.closing(sqlite3.connect(database, timeout=1)) as connection:
        try:
            # In WAL mode this fails while any other connection is open, even an idle one.
            connection.executescript("PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE")
        except sqlite3.DatabaseError as error:
            # Other errors are expected, because corruption is a common reason to restore.
            if error.sqlite_errorname.startswith("SQLITE_BUSY"):
                raise Refused(f"{database} is in use; stop the programs that use it") from error


def _swap(data: Path, folder: Path, staging: Path, names: list[str]) -> Path | None:
    folders = {data, folder}
    for path in folders:
        (path / RESTORE_MARKER).touch()
        fsync(path)
    previous = None
    if existing := _existing_data(data, folder, names):
        prefix = time.strftime("before-restore-%Y%m%d-%H%M%S-")
        previous = Path(tempfile.mkdtemp(prefix=prefix, dir=data))
        (previous / folder.relative_to(data)).mkdir(mode=0o700, exist_ok=True)
        for path in existing:
            path.rename(previous / path.relative_to(data))
    for name in names:
        (staging / name).rename(data / name)
    for path in folders:
        fsync(path)
    for path in folders:
        (path / RESTORE_MARKER).unlink()
        fsync(path)
    return previous
