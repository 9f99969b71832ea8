"""Create the outbox table."""

from typing import Any

from sqlalchemy import BigInteger, Boolean, Column, Identity, Integer, String, Text

from fencepost.sql.migrations import Migration
from fencepost.sql.types import LONG_BINARY, exact_string

revision = "0001"
down_revision = None


def columns() -> list[Column[Any]]:
    """Return the columns of this revision."""
    return [
        # On PostgreSQL, an identity column needs no grant on its sequence. An existing table
        # of this revision may have a serial column instead, which does.
        Column(
            "number", BigInteger().with_variant(Integer, "sqlite"), Identity(), primary_key=True
        ),
        Column("id", exact_string(255), nullable=False),
        Column(
            "namespace",
            exact_string(1024).with_variant(Text, "sqlite", "postgresql"),
            nullable=False,
        ),
        Column("queue", exact_string(255), nullable=False),
        Column("task", String(255), nullable=False),
        Column("due", String(40), nullable=False),
        Column("moves", Boolean, nullable=False),
        Column("record", LONG_BINARY, nullable=False),
        Column("at_ms", BigInteger, nullable=False),
    ]


def upgrade(migration: Migration) -> None:
    migration.create_table("fencepost_outbox", *columns())
