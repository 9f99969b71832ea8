"""The tables of the application, and the engine they live in.

``like_count`` is kept by the flusher of the likes; nothing here reads it for display.
"""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

from sqlalchemy import (
    BigInteger,
    Column,
    Engine,
    ForeignKey,
    Index,
    Integer,
    MetaData,
    String,
    Table,
    Text,
    create_engine,
    event,
    func,
    make_url,
)
from sqlalchemy.exc import ArgumentError
from sqlalchemy.types import TypeDecorator

from fencepost.errors import Refused
from fencepost.sql import migrations
from fencepost.sql.types import MYSQL, TIMESTAMP, exact_string

if TYPE_CHECKING:
    from sqlalchemy.engine.interfaces import Dialect

    from fencepost.campus.settings import Settings

USER_MAX = 64
TEXT_MAX = 200


class UtcDateTime(TypeDecorator[datetime]):
    """An instant: aware in Python, UTC in the database, also where that has no zones (SQLite)."""

    impl = TIMESTAMP
    cache_ok = True

    def process_bind_param(self, value: datetime | None, dialect: Dialect) -> datetime | None:
        return None if value is None else value.astimezone(UTC)

    def process_result_value(self, value: datetime | None, dialect: Dialect) -> datetime | None:
        if value is None:
            return None
        return value.replace(tzinfo=UTC) if value.tzinfo is None else value.astimezone(UTC)


_Id = BigInteger().with_variant(Integer, "sqlite")  # SQLite counts up INTEGER keys only

metadata = MetaData()

activities = Table(
    "activities",
    metadata,
    Column("id", _Id, primary_key=True),
    Column("title", String(TEXT_MAX), nullable=False),
    Column("place", String(TEXT_MAX), nullable=False),
    Column("starts_at", UtcDateTime, nullable=False),
    Column("capacity", Integer, nullable=False),
    Column("created_at", UtcDateTime, nullable=False),
    Column("like_count", Integer, nullable=False, server_default="0"),
    Column("remind_at", UtcDateTime, index=True),  # When the next reminder is due.
    Index("ix_activities_by_start", "starts_at", "id"),
    # an id is never used again: the journal may still hold likes of one that was deleted
    sqlite_autoincrement=True,
)

activities_likes = Table(
    "activities_likes",
    metadata,
    Column("activity_id", ForeignKey(activities.c.id, ondelete="CASCADE"), primary_key=True),
    Column("user_id", exact_string(USER_MAX), primary_key=True),
    Column("liked_at", UtcDateTime, nullable=False, server_default=func.now()),
    Index("ix_activities_likes_by_activity", "activity_id", "liked_at", "user_id"),
    Index("ix_activities_likes_by_user", "user_id", "liked_at", "activity_id"),
)

# What the leader has done, once for each period; written in the transaction that passes its gate.
runs = Table(
    "campus_runs",
    metadata,
    Column("duty", exact_string(40), primary_key=True),
    Column("period", UtcDateTime, primary_key=True),  # when it began
    Column("fence", BigInteger, nullable=False),
    Column("leader", String(200), nullable=False),
    Column("made_at", UtcDateTime, nullable=False),
    Column("result", Text, nullable=False),  # JSON
)

# A row counts against the capacity as long as it is there.
seats = Table(
    "campus_seats",
    metadata,
    Column("activity_id", ForeignKey(activities.c.id, ondelete="CASCADE"), primary_key=True),
    Column("user_id", exact_string(USER_MAX), primary_key=True, index=True),
    Column("state", String(8), nullable=False),
    Column("hold", exact_string(16), nullable=False),  # which hold: what its job compares
    Column("until", UtcDateTime, index=True),
)

# When a user is reminded: days before, at a time of the clock in a zone.
reminders = Table(
    "campus_user_reminders",
    metadata,
    Column("activity_id", ForeignKey(activities.c.id, ondelete="CASCADE"), primary_key=True),
    Column("user_id", exact_string(USER_MAX), primary_key=True, index=True),
    Column("zone", String(64), nullable=False),
    Column("days", Integer, nullable=False),
    Column("at", String(5), nullable=False),
)

# Who was reminded: once for each time that the activity starts at.
notices = Table(
    "campus_notices",
    metadata,
    Column("activity_id", ForeignKey(activities.c.id, ondelete="CASCADE"), primary_key=True),
    Column("user_id", exact_string(USER_MAX), primary_key=True),
    Column("starts_at", UtcDateTime, primary_key=True),
    Column("sent_at", UtcDateTime, nullable=False),
    Index("ix_campus_notices_by_user", "user_id", "sent_at", "activity_id"),
)

# What happened once in the life of this database, whatever the number of processes.
once = Table("campus_once", metadata, Column("name", exact_string(40), primary_key=True))

SCHEMA = migrations.Schema("campus", metadata.sorted_tables, Path(__file__).parent / "revisions")


def open_engine(settings: Settings) -> Engine:
    """The engine for these settings; connects lazily.

    A caller that finds every connection busy waits 5 s, then gets an error, and so does one whose
    connection is not taken: a slow database must not pile up threads.

    Raises:
        Refused: The URL is none, keeps nothing, or its driver is not installed.
    """
    url = settings.database or f"sqlite:///{settings.sqlite_path.absolute()}"
    try:
        parsed = make_url(url)
        if parsed.get_backend_name() == "sqlite" and parsed.database in (None, "", ":memory:"):
            raise Refused("a database in memory forgets everything: name a file")
        if parsed.get_backend_name() != "sqlite" and "connect_timeout" not in parsed.query:
            parsed = parsed.update_query_dict({"connect_timeout": "5"})
        engine = create_engine(
            parsed, pool_size=8, max_overflow=8, pool_timeout=5, pool_pre_ping=True
        )
    except (ArgumentError, ImportError, ValueError) as error:
        raise Refused(f"the database URL does not work: {error}") from error
    if engine.dialect.name == "sqlite":
        event.listen(engine, "connect", _prepare_sqlite)
    elif engine.dialect.name in MYSQL:
        event.listen(engine, "connect", _prepare_mysql)
    return engine


def _prepare_mysql(connection: Any, _record: object) -> None:
    with connection.cursor() as cursor:
        cursor.execute("SET time_zone = '+00:00'")  # Column defaults use the session's zone.


def _prepare_sqlite(connection: Any, _record: object) -> None:
    cursor = connection.cursor()
    cursor.execute("PRAGMA busy_timeout = 5000")
    cursor.execute("PRAGMA journal_mode = WAL")
    # FULL: once COMMIT returns, the journal forgets the like; a power cut must not undo it
    cursor.execute("PRAGMA synchronous = FULL")
    cursor.execute("PRAGMA foreign_keys = ON")
    cursor.close()


def create_tables(engine: Engine) -> None:
    """Create what is missing, also when several processes do so at the same time."""
    migrations.upgrade(engine, SCHEMA)
