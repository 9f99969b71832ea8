"""SQLite databases for tests, with WAL and foreign keys but without fsync."""

from pathlib import Path
from typing import Any

from sqlalchemy import Engine, create_engine, event

from fencepost.sql.urls import switch_to_wal


def open_sqlite(path: Path, busy: float = 10.0) -> Engine:
    """Return an engine for a SQLite file.

    Args:
        path: The database file, which is created if necessary.
        busy: Seconds that a transaction waits for a locked database.
    """
    engine = create_engine(f"sqlite:///{path}", connect_args={"timeout": busy})

    @event.listens_for(engine, "connect")
    def _set_up(connection: Any, _record: object) -> None:
        switch_to_wal(connection.execute, busy)
        connection.execute("PRAGMA foreign_keys = ON")
        connection.execute("PRAGMA synchronous = OFF")  # Tests need not survive a power loss.

    return engine
