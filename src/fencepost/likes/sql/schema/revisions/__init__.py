"""Revisions of the ``likes`` schema."""
