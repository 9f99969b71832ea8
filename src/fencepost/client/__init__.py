"""The sync and async clients, which create all other fencepost objects.

A client does no I/O until it is used, so it is safe to create at module level. ``AsyncClient``
opens one connection per event loop, and ``Client`` opens a pool of sockets. A forked child opens
its own connections.
"""

from fencepost.client.aio import AsyncClient
from fencepost.client.sync import Client
from fencepost.wire.config import ConnectionKwargs

__all__ = ["AsyncClient", "Client", "ConnectionKwargs"]
