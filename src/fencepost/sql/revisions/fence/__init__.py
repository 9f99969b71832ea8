"""Revisions of the ``fence`` schema."""
