"""The campus tables and their engine. A change to a table needs a file in ``revisions/``.

The flusher maintains ``like_count``. Pages never display it, because it lags behind the cache.
"""

from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from sqlalchemy.types import TypeDecorator
lazy from sqlalchemy.engine.interfaces import Dialect

from fencepost.errors import Refused
from fencepost.sql import migrations, urls
from fencepost.sql.types import MYSQL, TIMESTAMP, exact_string
lazy from fencepost.campus.settings import Settings

USER_MAX = 64
TEXT_MAX = 200
ZONE_MAX = 64


class UtcDateTime(TypeDecorator[datetime]):
    """A datetime that is aware in Python and stored as UTC, even without time zone support."""

    impl = TIMESTAMP
    cache_ok = True

    def process_bind_param(self, value: datetime | None, dialect: Dialect) -> datetime | None:
        return None if value is None else value.astimezone(UTC)

    def process_result_value(self, value: datetime | None, dialect: Dialect) -> datetime | None:
        if value is None:
            return None
        return value.replace(tzinfo=UTC) if value.tzinfo is None else value.astimezone(UTC)


# SQLite auto-increments only INTEGER keys.
_Id = sa.BigInteger().with_variant(sa.Integer, "sqlite")

metadata = sa.MetaData()

activities = sa.Table(
    "activities",
    metadata,
    sa.Column("id", _Id, primary_key=True),
    sa.Column("title", sa.String(TEXT_MAX), nullable=False),
    sa.Column("place", sa.String(TEXT_MAX), nullable=False),
    sa.Column("starts_at", UtcDateTime, nullable=False),
    sa.Column("capacity", sa.Integer, nullable=False),
    sa.Column("created_at", UtcDateTime, nullable=False),
    sa.Column("like_count", sa.Integer, nullable=False, server_default="0"),
    sa.Column("remind_at", UtcDateTime, index=True),  # When the next reminder is due.
    sa.Column("organiser", exact_string(USER_MAX)),  # Set only for a verified identity.
    sa.Index("ix_activities_by_start", "starts_at", "id"),
    # Ids must never be reused, because the journal can still hold likes of a deleted activity.
    sqlite_autoincrement=True,
)

activities_likes = sa.Table(
    "activities_likes",
    metadata,
    sa.Column("activity_id", sa.ForeignKey(activities.c.id, ondelete="CASCADE"), primary_key=True),
    sa.Column("user_id", exact_string(USER_MAX), primary_key=True),
    sa.Column("liked_at", UtcDateTime, nullable=False, server_default=sa.func.now()),
    sa.Index("ix_activities_likes_by_activity", "activity_id", "liked_at", "user_id"),
    sa.Index("ix_activities_likes_by_user", "user_id", "liked_at", "activity_id"),
)

# The result of each periodic task, with one row per period.
runs = sa.Table(
    "campus_runs",
    metadata,
    sa.Column("duty", exact_string(40), primary_key=True),
    sa.Column("period", UtcDateTime, primary_key=True),  # The start of the period.
    sa.Column("fence", sa.BigInteger, nullable=False),
    sa.Column("leader", sa.String(200), nullable=False),
    sa.Column("made_at", UtcDateTime, nullable=False),
    sa.Column("result", sa.Text, nullable=False),  # JSON
)

# Every row counts against its activity's capacity.
seats = sa.Table(
    "campus_seats",
    metadata,
    sa.Column("activity_id", sa.ForeignKey(activities.c.id, ondelete="CASCADE"), primary_key=True),
    sa.Column("user_id", exact_string(USER_MAX), primary_key=True, index=True),
    sa.Column("state", sa.String(8), nullable=False),
    sa.Column("hold", exact_string(16), nullable=False),  # The id that the release job compares.
    sa.Column("until", UtcDateTime, index=True),
)

# Requested reminders: a number of days ahead, at a wall-clock time in a zone.
reminders = sa.Table(
    "campus_user_reminders",
    metadata,
    sa.Column("activity_id", sa.ForeignKey(activities.c.id, ondelete="CASCADE"), primary_key=True),
    sa.Column("user_id", exact_string(USER_MAX), primary_key=True, index=True),
    sa.Column("zone", sa.String(ZONE_MAX), nullable=False),
    sa.Column("days", sa.Integer, nullable=False),
    sa.Column("at", sa.String(5), nullable=False),
)

# Delivered reminders. An activity that is rescheduled gets a new one.
notices = sa.Table(
    "campus_notices",
    metadata,
    sa.Column("activity_id", sa.ForeignKey(activities.c.id, ondelete="CASCADE"), primary_key=True),
    sa.Column("user_id", exact_string(USER_MAX), primary_key=True),
    sa.Column("starts_at", UtcDateTime, primary_key=True),
    sa.Column("sent_at", UtcDateTime, nullable=False),
    sa.Index("ix_campus_notices_by_user", "user_id", "sent_at", "activity_id"),
)

# Markers, such as that the samples have been inserted. ``authors`` describes the others.
once = sa.Table("campus_once", metadata, sa.Column("name", exact_string(40), primary_key=True))

SCHEMA = migrations.Schema("campus", metadata.sorted_tables, Path(__file__).parent / "revisions")
_BUSY_TIMEOUT = 5


def open_engine(settings: Settings) -> sa.Engine:
    """Create the engine, which connects on first use.

    Waiting for the pool and connecting both time out after 5 seconds, so that a slow database does
    not accumulate threads.

    Raises:
        Refused: The URL is invalid, names an in-memory database, or needs a missing driver.
    """
    url = settings.database or f"sqlite:///{settings.sqlite_path.absolute()}"
    is_sqlite = url.startswith("sqlite")
    if is_sqlite and url.partition(":///")[2].partition("?")[0] in ("", ":memory:"):
        raise Refused("an in-memory database would lose all data; use a file")
    engine = urls.sync_engine(
        url,
        connect_timeout=5,
        pool_size=8,
        max_overflow=8,
        pool_timeout=5,
        pool_pre_ping=not is_sqlite,
        # A SQLite connection loses its page cache whenever another connection writes.
        pool_use_lifo=True,
        hide_parameters=True,  # Otherwise a logged error would have users' ids and names.
    )
    if is_sqlite:
        sa.event.listen(engine, "connect", _prepare_sqlite)
    elif engine.driver == "psycopg" and "prepare_threshold" not in engine.url.query:
        sa.event.listen(engine, "connect", _prepare_psycopg)
    elif engine.dialect.name in MYSQL:
        sa.event.listen(engine, "connect", _prepare_mysql)
    return engine


def use_wal(engine: sa.Engine) -> None:
    """Switch a SQLite file to write-ahead logging. A restored file may have another mode."""
    if engine.dialect.name == "sqlite":
        with engine.connect() as connection:
            urls.switch_to_wal(connection.exec_driver_sql, _BUSY_TIMEOUT)


def _prepare_psycopg(connection: Any, _record: object) -> None:
    """Use prepared statements, unless a pooler may move the connection to another session."""
    # A pooler announces a process id of its own in the handshake.
    if connection.execute("SELECT pg_backend_pid()").fetchone()[0] == connection.info.backend_pid:
        connection.prepare_threshold = 5  # The driver's default.
    connection.rollback()


def _prepare_mysql(connection: Any, _record: object) -> None:
    with connection.cursor() as cursor:
        cursor.execute("SET time_zone = '+00:00'")  # Column defaults use the session's zone.


def _prepare_sqlite(connection: Any, _record: object) -> None:
    cursor = connection.cursor()
    cursor.execute(f"PRAGMA busy_timeout = {_BUSY_TIMEOUT * 1000}")
    if not cursor.execute("PRAGMA page_count").fetchone()[0]:  # Other files may not be ours.
        urls.switch_to_wal(cursor.execute, _BUSY_TIMEOUT)
    # A like leaves the journal once COMMIT returns, so the commit must survive a power cut.
    cursor.execute("PRAGMA synchronous = FULL")
    # Successive flushes change the same index pages. These settings keep up to 16 MB of them in
    # memory, and copy each page from the WAL to the database less often.
    cursor.execute("PRAGMA cache_size = -16000")
    cursor.execute("PRAGMA wal_autocheckpoint = 8000")
    cursor.execute("PRAGMA temp_store = MEMORY")  # Otherwise each large INSERT writes an undo file.
    cursor.execute("PRAGMA foreign_keys = ON")
    cursor.close()
