"""Slot routing for Redis Cluster.

``hedge`` applies a removal to the healthy nodes while its call waits for a failed one.
"""
