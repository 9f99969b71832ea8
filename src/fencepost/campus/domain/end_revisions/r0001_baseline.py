"""Create the table for the ends of activities."""

from sqlalchemy import BigInteger, Column, ForeignKey, Integer

from fencepost.sql.migrations import Migration
from fencepost.sql.types import TIMESTAMP

revision = "0001"
down_revision = None

_ID = BigInteger().with_variant(Integer, "sqlite")


def upgrade(migration: Migration) -> None:
    activity = ForeignKey("activities.id", ondelete="CASCADE")
    migration.create_table(
        "campus_ends",
        Column("activity_id", _ID, activity, primary_key=True, autoincrement=False),
        Column("ends_at", TIMESTAMP, nullable=False),
    )
    migration.create_index("ix_campus_ends_by_end", "campus_ends", ["ends_at", "activity_id"])
