"""Slot routing for Redis Cluster.

``slots`` maps slots to nodes, and ``nodes`` routes the calls of the transports in ``sync`` and
``aio``. ``tracking`` receives near-cache invalidations from every primary.

``hedge`` applies a removal to the healthy nodes while its call waits for a failed one.
"""
