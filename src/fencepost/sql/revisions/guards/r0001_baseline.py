"""Create the tables of ``pass_gate`` and ``once``."""

from sqlalchemy import BigInteger, Column, DateTime, func

from fencepost.sql.migrations import Migration
from fencepost.sql.types import LONG_TEXT, exact_string

revision = "0001"
down_revision = None


def upgrade(migration: Migration) -> None:
    migration.create_table(
        "fencepost_gate",
        Column("scope", exact_string(255), primary_key=True),
        Column("fence", BigInteger, nullable=False),
        Column("token", exact_string(64), nullable=False),
    )
    migration.create_table(
        "fencepost_done",
        Column("key", exact_string(255), primary_key=True),
        Column("result", LONG_TEXT),
        Column("at", DateTime(timezone=True), nullable=False, server_default=func.now()),
    )
    migration.create_index("ix_fencepost_done_at", "fencepost_done", ["at"])
