"""The tables that a like store adds to the application's database.

``reactions`` adds the table that only a store with kinds needs. ``revisions`` and ``reaction_revisions``
create and upgrade them. ``epochs`` keeps a shard's row of the fence table, and ``dead_letters`` keeps the
changes that the database has rejected.
"""

from pathlib import Path
from typing import Final

from sqlalchemy import BigInteger, Boolean, Column, String, Table

from fencepost.sql.fence import journal_schemas, metadata
from fencepost.sql.migrations import Schema
from fencepost.sql.types import exact_string

# The newest change of each item up to which its whole journal has been applied. It stops a
# journal that a failover brings back from undoing newer changes. Rows outlive deleted items, whose
# ids may be reused, and contain no user ids.
versions = Table(
    "fencepost_like_version",
    metadata,
    Column("scope", exact_string(255), primary_key=True),
    Column("item", exact_string(255), primary_key=True),
    Column("epoch", BigInteger, nullable=False),
    Column("seq", BigInteger, nullable=False),
)

# Changes that the database rejected, such as the like of a deleted user.
poisoned = Table(
    "fencepost_like_poison",
    metadata,
    Column("scope", exact_string(255), primary_key=True),
    Column("item", exact_string(255), primary_key=True),
    Column("member", exact_string(255), primary_key=True),
    Column("liked", Boolean, nullable=False),
    Column("epoch", BigInteger, nullable=False),
    Column("seq", BigInteger, nullable=False),
    Column("reason", String(300), nullable=False),
    Column("at_us", BigInteger, nullable=False),
)

SCHEMA: Final = Schema("likes", [versions, poisoned], Path(__file__).parent / "revisions")
journal_schemas.append(SCHEMA)
