"""The table for the ends of activities.

It has its own schema. See ``detail_tables``.
"""

from pathlib import Path

from sqlalchemy import Column, ForeignKey, Index, MetaData, Table, case

from fencepost.campus.domain.tables import UtcDateTime, activities
from fencepost.sql.migrations import Schema

# An activity without an end has no row.
ends = Table(
    "campus_ends",
    MetaData(),
    Column("activity_id", ForeignKey(activities.c.id, ondelete="CASCADE"), primary_key=True),
    Column("ends_at", UtcDateTime, nullable=False),
    Index("ix_campus_ends_by_end", "ends_at", "activity_id"),
)

VALID_END = case((ends.c.ends_at > activities.c.starts_at, ends.c.ends_at)).label("ends_at")
"""The end, or NULL unless it follows the start. A stored start may have moved past its end."""

SCHEMA = Schema("ends", [ends], Path(__file__).parent / "end_revisions")
