"""The tables for descriptions and change notices.

They have their own schema, with its own revisions. A further table or column needs no such schema,
because a running process accepts an additive revision; see ``sql.migrations``.
"""

from pathlib import Path

from sqlalchemy import Column, ForeignKey, MetaData, String, Table

from fencepost.campus.domain.tables import TEXT_MAX, USER_MAX, UtcDateTime, activities
from fencepost.sql.migrations import Schema
from fencepost.sql.types import exact_string

DESCRIPTION_MAX = 1000

metadata = MetaData()

# An activity without a description has no row.
descriptions = Table(
    "campus_descriptions",
    metadata,
    Column("activity_id", ForeignKey(activities.c.id, ondelete="CASCADE"), primary_key=True),
    Column("description", String(DESCRIPTION_MAX), nullable=False),
)

# One row for each user who had a seat or reminder at the latest change of time or place, until that
# user dismisses the notice.
changes = Table(
    "campus_changes",
    metadata,
    Column("activity_id", ForeignKey(activities.c.id, ondelete="CASCADE"), primary_key=True),
    Column("user_id", exact_string(USER_MAX), primary_key=True),
    Column("hold", exact_string(16), nullable=False),  # The user's seat, or empty without one.
    Column("change_id", exact_string(16), nullable=False),  # The id that a dismissal compares.
    Column("old_place", String(TEXT_MAX), nullable=False),
    Column("old_starts_at", UtcDateTime, nullable=False),
)

SCHEMA = Schema("details", [descriptions, changes], Path(__file__).parent / "detail_revisions")
