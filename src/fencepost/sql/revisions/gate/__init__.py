"""Revisions of the ``gate`` schema."""
