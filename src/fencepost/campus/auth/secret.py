"""The stored key that signs cookies."""

from __future__ import annotations

import contextlib
import os
import secrets
from typing import TYPE_CHECKING

from fencepost.errors import Refused

if TYPE_CHECKING:
    from pathlib import Path


def load_secret(path: Path) -> str:
    """Read the signing key, creating it with mode 0600 if needed. Processes may race to do so."""
    with contextlib.suppress(FileNotFoundError):
        return _read_secret(path)
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(8)}")
    with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
        file.write(secrets.token_urlsafe(32))
        file.flush()
        os.fsync(file.fileno())
    try:
        # Unlike rename(), link() fails if another process created the key first.
        with contextlib.suppress(FileExistsError):
            os.link(temporary, path)
    finally:
        temporary.unlink()
    return _read_secret(path)


def _read_secret(path: Path) -> str:
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW)) as file:
        if os.fstat(file.fileno()).st_mode & 0o077:
            raise Refused(
                f"{path} is readable by other users; chmod 600 it, or delete it to sign everyone out"
            )
        secret = file.read().strip()
    if len(secret) < 32:
        raise Refused(f"{path} is damaged; delete it, which signs everyone out")
    return secret
