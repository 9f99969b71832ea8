"""Create the table of saved write-behind versions."""

from sqlalchemy import BigInteger, Column

from fencepost.sql.migrations import Migration
from fencepost.sql.types import exact_string

revision = "0001"
down_revision = None


def upgrade(migration: Migration) -> None:
    migration.create_table(
        "fencepost_saved",
        Column("scope", exact_string(255), primary_key=True),
        Column("key", exact_string(255), primary_key=True),
        Column("version", BigInteger, nullable=False),
    )
