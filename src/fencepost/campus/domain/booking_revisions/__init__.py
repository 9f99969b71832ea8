"""Revisions of the booking tables."""
