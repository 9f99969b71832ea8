"""Revisions of the reaction store's table."""
