"""Create the tables of applied versions and rejected changes."""

from sqlalchemy import BigInteger, Boolean, Column, String

from fencepost.sql.migrations import Migration
from fencepost.sql.types import exact_string

revision = "0001"
down_revision = None


def upgrade(migration: Migration) -> None:
    migration.create_table(
        "fencepost_like_version",
        Column("scope", exact_string(255), primary_key=True),
        Column("item", exact_string(255), primary_key=True),
        Column("epoch", BigInteger, nullable=False),
        Column("seq", BigInteger, nullable=False),
    )
    migration.create_table(
        "fencepost_like_poison",
        Column("scope", exact_string(255), primary_key=True),
        Column("item", exact_string(255), primary_key=True),
        Column("member", exact_string(255), primary_key=True),
        Column("liked", Boolean, nullable=False),
        Column("epoch", BigInteger, nullable=False),
        Column("seq", BigInteger, nullable=False),
        Column("reason", String(300), nullable=False),
        Column("at_us", BigInteger, nullable=False),
    )
