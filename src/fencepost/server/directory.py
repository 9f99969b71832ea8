"""The embedded server's data directory, with its format version, socket path and permissions.

The directory contains:

- Lock files. They are never deleted, because ``flock`` locks an inode and not a name.
- ``format``, the version of the directory's layout.
- ``installation.json``, the settings that the directory remembers.
- ``running``, the server's pid and socket path, for processes that join it.
- ``socket``, unless that path would be too long.
- ``server.log`` and the server's ``appendonlydir``.
"""

import contextlib
import hashlib
import os
import shlex
import stat
from pathlib import Path
from typing import Final

from fencepost.errors import ConfigMismatch, Refused

MAX_SOCKET_BYTES: Final = 103
"""``sun_path`` holds 104 bytes with its NUL on macOS and 108 on Linux."""


def server_folder(data: Path) -> Path | None:
    """Return the server's folder within a folder of ``fencepost serve`` or ``Client.embedded``."""
    for folder in (data / "server", data):
        if (folder / "appendonlydir").is_dir() or (folder / "appendonly.aof").is_file():
            return folder
    return None


def ensure_private(path: Path, *, forbidden_mode: int = 0o022) -> None:
    """Create a private directory, or check that an existing one is private.

    One check is enough. Afterwards, only a user who can write to the parent could replace it.

    Args:
        path: The directory. It is created with mode 0700, and its parents with the default mode.
        forbidden_mode: Permission bits that must not be set.

    Raises:
        Refused: The path is a symlink or a file, belongs to another user, is accessible to other
            users, or cannot be created.
    """
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        info = path.lstat()
    except FileExistsError:
        info = path.lstat()
    except OSError as error:
        raise Refused(f"cannot create the directory {path}: {error.strerror}") from error
    if stat.S_ISLNK(info.st_mode):
        raise Refused(f"{path} is a symlink, which could be redirected; pass its target instead")
    if not stat.S_ISDIR(info.st_mode):
        raise Refused(f"{path} is not a directory")
    if info.st_uid != os.geteuid():
        raise Refused(f"{path} belongs to uid {info.st_uid}, but this is uid {os.geteuid()}")
    if info.st_mode & forbidden_mode:
        mode = stat.S_IMODE(info.st_mode)
        raise Refused(
            f"{path} is accessible to other users (mode {mode:04o}); if only fencepost uses it, "
            "run chmod 700 on it. Otherwise give fencepost a folder of its own, and move any "
            "files of fencepost there"
        )


def socket_for(data: Path) -> Path:
    """Return the socket path for an absolute data directory.

    This is ``data/socket`` if it fits in a socket address. Otherwise it is a name in a private
    runtime directory, derived from ``data`` so that it stays the same across restarts.

    Raises:
        Refused: The runtime directory is not private.
    """
    if _fits(data / "socket"):
        return data / "socket"
    digest = hashlib.blake2b(os.fsencode(os.path.realpath(data)), digest_size=12).hexdigest()
    runtime = os.environ.get("XDG_RUNTIME_DIR", "")
    if os.path.isabs(runtime) and os.path.isdir(runtime):
        home = Path(runtime, "fencepost")
        if _fits(home / digest):
            ensure_private(home, forbidden_mode=0o077)
            return home / digest
    home = Path(f"/tmp/fencepost-{os.geteuid()}")  # noqa: S108 - checked on the next line
    ensure_private(home, forbidden_mode=0o077)
    return home / digest


def _fits(path: Path) -> bool:
    return len(os.fsencode(path)) <= MAX_SOCKET_BYTES


def open_private(path: Path, *, append: bool = False) -> int:
    """Open or create a file with mode 0600, without following symlinks, and return its descriptor.

    Raises:
        Refused: The file cannot be opened.
    """
    flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
    try:
        return os.open(path, flags | (os.O_APPEND if append else 0), 0o600)
    except OSError as error:
        raise Refused(f"cannot open {path}: {error.strerror}") from error


# -- The format version of a data folder, stored in its `format` file.
#
# Both the folder of `fencepost serve` and the embedded server's own folder have one. A folder without
# the file has format 1, which is the layout of the first release.

FORMAT: Final = 1
RESTORE_MARKER: Final = "restore-incomplete"
"""A file that exists while ``fencepost restore`` is replacing the folder's contents."""


def check_format(folder: Path) -> None:
    """Check that this version of fencepost can open the folder. Nothing is written.

    Raises:
        ConfigMismatch: The folder has a newer or unknown format.
        Refused: A restore is incomplete, or the format cannot be read.
    """
    try:
        if (folder / RESTORE_MARKER).exists():
            # A restore of a service's folder also marks the server's folder inside it.
            is_inside = folder.name == "server" and (folder.parent / RESTORE_MARKER).exists()
            data = folder.parent if is_inside else folder
            raise Refused(
                f"a restore into {data} has not finished; if it was interrupted, repeat it with "
                f"`fencepost restore ARCHIVE --data {shlex.quote(str(data.absolute()))} --force`, "
                "which moves the folder's current data to a subfolder"
            )
        version = (folder / "format").read_text(errors="replace").strip("\0").strip()
    except FileNotFoundError, NotADirectoryError:
        return
    except OSError as error:
        raise Refused(f"cannot read the format of {folder}: {error.strerror}") from error
    if version not in ("", str(FORMAT)):  # A new file is empty, and a power cut can zero it.
        raise ConfigMismatch(
            f"{folder} has data format {version[:20]!r}, which is newer than this version of "
            f"fencepost supports ({FORMAT}); upgrade fencepost. Nothing was changed"
        )


def ensure_format(folder: Path) -> None:
    """Check an existing folder as ``check_format`` does, and record its format if none is recorded."""
    check_format(folder)
    # A missing file means the same, so a full disk need not prevent the start.
    with contextlib.suppress(OSError), (folder / "format").open("x") as file:
        file.write(f"{FORMAT}\n")
