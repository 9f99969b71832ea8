"""Index every list, and store when each activity's next reminder is due."""

from sqlalchemy import Column

from fencepost.sql.migrations import Migration
from fencepost.sql.types import TIMESTAMP

revision = "0002"
down_revision = "0001"


def upgrade(migration: Migration) -> None:
    # The first sweep after start-up fills in this column.
    migration.add_column("activities", Column("remind_at", TIMESTAMP))
    for table, suffix, columns in (
        ("activities", "remind_at", ["remind_at"]),
        ("activities", "by_start", ["starts_at", "id"]),
        ("activities_likes", "by_activity", ["activity_id", "liked_at", "user_id"]),
        ("activities_likes", "by_user", ["user_id", "liked_at", "activity_id"]),
        ("campus_seats", "user_id", ["user_id"]),
        ("campus_seats", "until", ["until"]),
        ("campus_notices", "by_user", ["user_id", "sent_at", "activity_id"]),
    ):
        migration.create_index(f"ix_{table}_{suffix}", table, columns)
    for table in ("activities_likes", "campus_notices"):
        migration.drop_index(f"ix_{table}_user_id", table)
