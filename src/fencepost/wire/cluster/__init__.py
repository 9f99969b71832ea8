"""Slot routing for Redis Cluster."""
