"""Connections that receive pub/sub and invalidation messages."""
