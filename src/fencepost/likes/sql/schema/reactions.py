"""The table that a store with kinds adds to those of a like store.

It has a schema of its own, so a site with plain likes needs neither the table nor privileges on it.
"""

from pathlib import Path
from typing import Final

from sqlalchemy import BigInteger, Column, MetaData, Table

from fencepost.sql.migrations import Schema
from fencepost.sql.types import LONG_TEXT, exact_string

# Changes that the database rejected. `reaction` is a change as the journal holds it.
poisoned = Table(
    "fencepost_reaction_poison",
    MetaData(),
    Column("scope", exact_string(255), primary_key=True),
    Column("item", exact_string(255), primary_key=True),
    Column("member", exact_string(255), primary_key=True),
    Column("reaction", LONG_TEXT, nullable=False),
    Column("epoch", BigInteger, nullable=False),
    Column("seq", BigInteger, nullable=False),
    Column("reason", exact_string(300), nullable=False),
    Column("at_us", BigInteger, nullable=False),
)

SCHEMA: Final = Schema("reactions", [poisoned], Path(__file__).parent / "reaction_revisions")
