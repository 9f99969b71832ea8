"""Revisions of the ``guards`` schema."""
