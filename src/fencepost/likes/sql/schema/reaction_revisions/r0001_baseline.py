"""Create the table of rejected reactions."""

from sqlalchemy import BigInteger, Column

from fencepost.sql.migrations import Migration
from fencepost.sql.types import LONG_TEXT, exact_string

revision = "0001"
down_revision = None


def upgrade(migration: Migration) -> None:
    migration.create_table(
        "fencepost_reaction_poison",
        Column("scope", exact_string(255), primary_key=True),
        Column("item", exact_string(255), primary_key=True),
        Column("member", exact_string(255), primary_key=True),
        Column("reaction", LONG_TEXT, nullable=False),
        Column("epoch", BigInteger, nullable=False),
        Column("seq", BigInteger, nullable=False),
        Column("reason", exact_string(300), nullable=False),
        Column("at_us", BigInteger, nullable=False),
    )
