"""A redis-py client for the server of a cache alias."""

import functools
import socket
from collections.abc import Callable
from typing import Any

import redis
from django.core.cache import caches

from fencepost.integrations.django.outages import Guard
from fencepost.integrations.django.translation import translating
from fencepost.wire.address import Endpoint, replica_of, settings_of
from fencepost.wire.cluster.slots import Slots
from fencepost.wire.sync.connection import open_socket

before_send: Callable[[Any, Any], None] | None = None
"""Checks a client's encoded commands. The test helpers set it."""


def get_redis_connection(alias: str = "default", write: bool = True) -> Any:
    """Return a shared redis-py client for a cache's primary server. ``write`` is ignored."""
    client = getattr(caches[alias], "client", None)
    if client is None:
        raise NotImplementedError(f"the backend of the cache {alias!r} has no Redis client")
    return client.get_client(write)


class RawAccess:
    """The part of ``cache.client`` that django-redis's own ``get_redis_connection`` uses."""

    def __init__(self, guard: Guard, options: dict[str, Any]) -> None:
        self._guard, self._options = guard, options

    def get_client(self, write: bool = True) -> Any:
        """Return a shared redis-py client for the primary server. ``write`` is ignored."""
        guard, endpoint = self._guard, self._guard.client._endpoint
        if isinstance(endpoint, Slots):
            return _create(guard, endpoint, **self._options)
        return _following(guard, **self._options)


@functools.cache
def _following(guard: Guard, **options: Any) -> Any:
    """Return a client that follows the test helper's redirection, even if a module keeps it."""

    class Redis(redis.Redis):
        @property
        def connection_pool(self) -> Any:
            return self._replacement or _create(guard, guard.client._endpoint, **options)

        @connection_pool.setter
        def connection_pool(self, pool: Any) -> None:
            own = pool is _create(guard, guard.client._endpoint, **options)
            self._replacement = None if own else pool

    return Redis(connection_pool=_create(guard, guard.client._endpoint, **options))


@functools.cache
def _create(guard: Guard, endpoint: Endpoint, **options: Any) -> Any:
    """Return a cluster's client, or a connection pool for any other endpoint."""

    class Connection(redis.Connection):
        """Connects as fencepost does, so that Sentinel, TLS and an embedded server all work."""

        @translating()
        def _connect(self) -> socket.socket:
            if isinstance(endpoint, Slots):
                address = replica_of(endpoint, self.host, self.port)
            elif error := guard.rejection(""):
                raise error
            else:
                address = endpoint()
            sock = open_socket(address, guard.client._wire_options.timeout)
            sock.settimeout(self.socket_timeout)
            return sock

        def send_packed_command(self, command: Any, *args: Any, **kwargs: Any) -> None:
            if before_send is not None:
                before_send(guard.client, command)
            if not isinstance(endpoint, Slots) and (error := guard.rejection("")):
                raise error
            super().send_packed_command(command, *args, **kwargs)  # type: ignore[no-untyped-call]

    known = settings_of(endpoint) or endpoint()
    options |= {"connection_class": Connection, "protocol": 2}
    if known.credential_provider is not None:
        options["credential_provider"] = known.credential_provider
    else:
        options |= {"username": known.username or None, "password": known.password or None}
    if isinstance(endpoint, Slots):
        return redis.RedisCluster.from_url(f"redis://{known.host_port}", **options)
    return redis.ConnectionPool(
        host=known.host or known.path, port=known.port, db=known.db, **options
    )
