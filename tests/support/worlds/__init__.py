"""Fixtures and models for each feature."""
