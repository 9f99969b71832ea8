"""Adapters that run one test against the sync and async APIs."""
