"""Switch a SQLite file that fencepost owns to write-ahead logging."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from time import monotonic, sleep
from typing import Final

from sqlalchemy.exc import OperationalError

_PAUSE: Final = 0.01


def switch_to_wal(execute: Callable[[str], object], timeout: float) -> None:
    """Set the journal mode through a driver or SQLAlchemy, and retry for ``timeout`` seconds.

    The switch turns a read lock into a write lock. If another connection has that lock, SQLite fails
    at once instead of waiting for ``busy_timeout``, because the two could deadlock.
    """
    deadline = monotonic() + timeout
    while True:
        try:
            execute("PRAGMA journal_mode = WAL")
            return
        except (sqlite3.OperationalError, OperationalError) as error:
            cause = error.orig if isinstance(error, OperationalError) else error
            is_locked = getattr(cause, "sqlite_errorname", "").startswith("SQLITE_BUSY")
            if not is_locked or monotonic() >= deadline:
                raise
        sleep(_PAUSE)
