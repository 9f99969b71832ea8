"""The network layer: connections, timeouts, retries and routing for all topologies.

``aio`` multiplexes the calls of an event loop over one connection per server. ``sync`` gives
threads a connection pool. ``cluster`` routes calls over either, and ``push`` receives pub/sub and
invalidation messages. ``retry`` decides for all of them which calls may be sent again.
"""
