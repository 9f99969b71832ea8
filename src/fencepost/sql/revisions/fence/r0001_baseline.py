"""Create the table of epochs and fencing tokens."""

from sqlalchemy import BigInteger, Column, Integer

from fencepost.sql.migrations import Migration
from fencepost.sql.types import exact_string

revision = "0001"
down_revision = None


def upgrade(migration: Migration) -> None:
    migration.create_table(
        "fencepost_fence",
        Column("scope", exact_string(255), primary_key=True),
        Column("epoch", BigInteger, nullable=False),
        Column("fence", BigInteger, nullable=False),
        Column("shards", Integer, nullable=False),
    )
