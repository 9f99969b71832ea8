"""Record who created each activity."""

from sqlalchemy import Column

from fencepost.sql.migrations import Migration
from fencepost.sql.types import exact_string

revision = "0003"
down_revision = "0002"


def upgrade(migration: Migration) -> None:
    migration.add_column("activities", Column("organiser", exact_string(64)))
