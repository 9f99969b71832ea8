"""Create the tables for cancellation notices and display names."""

from sqlalchemy import BigInteger, Column, String

from fencepost.sql.migrations import Migration
from fencepost.sql.types import TIMESTAMP, exact_string

revision = "0001"
down_revision = None


def upgrade(migration: Migration) -> None:
    migration.create_table(
        "campus_cancellations",
        Column("user_id", exact_string(64), primary_key=True),
        Column("activity_id", BigInteger, primary_key=True),
        Column("title", String(200), nullable=False),
        Column("starts_at", TIMESTAMP, nullable=False),
    )
    migration.create_index(
        "ix_campus_cancellations_starts_at", "campus_cancellations", ["starts_at"]
    )
    migration.create_table(
        "campus_people",
        Column("user_id", exact_string(64), primary_key=True),
        Column("name", String(64), nullable=False),
    )
