"""Runs the same sites on two releases, and compares them. See README.md."""
