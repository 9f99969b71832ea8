"""Alembic revisions of the tables in ``fencepost.sql``, in one folder per schema."""
