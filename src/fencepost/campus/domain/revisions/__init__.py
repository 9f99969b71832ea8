"""Alembic revisions of the campus tables."""
