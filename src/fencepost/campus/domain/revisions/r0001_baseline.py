"""Create the tables of the first release."""

from typing import Any

from sqlalchemy import BigInteger, Column, ForeignKey, Integer, String, Text, func, text

from fencepost.sql.migrations import Migration
from fencepost.sql.types import TIMESTAMP, exact_string

revision = "0001"
down_revision = None

_ID = BigInteger().with_variant(Integer, "sqlite")


def _activity_and_user() -> tuple[Column[Any], Column[Any]]:
    return (
        Column(
            "activity_id", _ID, ForeignKey("activities.id", ondelete="CASCADE"), primary_key=True
        ),
        Column("user_id", exact_string(64), primary_key=True),
    )


def upgrade(migration: Migration) -> None:
    now = text("CURRENT_TIMESTAMP(6)") if migration.dialect == "mysql" else func.now()
    migration.create_table(
        "activities",
        Column("id", _ID, primary_key=True),
        Column("title", String(200), nullable=False),
        Column("place", String(200), nullable=False),
        Column("starts_at", TIMESTAMP, nullable=False),
        Column("capacity", Integer, nullable=False),
        Column("created_at", TIMESTAMP, nullable=False),
        Column("like_count", Integer, nullable=False, server_default="0"),
        sqlite_autoincrement=True,
    )
    migration.create_table(
        "activities_likes",
        *_activity_and_user(),
        Column("liked_at", TIMESTAMP, nullable=False, server_default=now),
    )
    migration.create_table(
        "campus_runs",
        Column("duty", exact_string(40), primary_key=True),
        Column("period", TIMESTAMP, primary_key=True),
        Column("fence", BigInteger, nullable=False),
        Column("leader", String(200), nullable=False),
        Column("made_at", TIMESTAMP, nullable=False),
        Column("result", Text, nullable=False),
    )
    migration.create_table(
        "campus_seats",
        *_activity_and_user(),
        Column("state", String(8), nullable=False),
        Column("hold", exact_string(16), nullable=False),
        Column("until", TIMESTAMP),
    )
    migration.create_table(
        "campus_user_reminders",
        *_activity_and_user(),
        Column("zone", String(64), nullable=False),
        Column("days", Integer, nullable=False),
        Column("at", String(5), nullable=False),
    )
    migration.create_table(
        "campus_notices",
        *_activity_and_user(),
        Column("starts_at", TIMESTAMP, primary_key=True),
        Column("sent_at", TIMESTAMP, nullable=False),
    )
    migration.create_table("campus_once", Column("name", exact_string(40), primary_key=True))
    for table in ("activities_likes", "campus_user_reminders", "campus_notices"):
        migration.create_index(f"ix_{table}_user_id", table, ["user_id"])
