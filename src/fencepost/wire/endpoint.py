"""Endpoints: functions that return the address of a primary.

Every new connection calls its endpoint, so a primary that has moved is found again. An ``Address``
returns itself, ``Sentinels`` queries the sentinels, ``Slots`` returns any primary of a cluster, and
the endpoint of an embedded client starts its server. The functions here expose the capabilities
that only some endpoints have.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from fencepost.errors import Unavailable
from fencepost.wire.address import Address

Endpoint = Callable[[], Address]


def is_ready(endpoint: Endpoint) -> bool:
    """Return False if the endpoint needs start-up work, which the call timeout does not cover."""
    return getattr(endpoint, "ready", False)


def resolve(endpoint: Endpoint, timeout: float) -> Address:
    """Return the primary's address, allowing ``timeout`` seconds for Sentinel discovery."""
    discover: Callable[[float], Address] | None = getattr(endpoint, "discover", None)
    return endpoint() if discover is None else discover(timeout)


def discovered_primary(endpoint: Endpoint, timeout: float) -> str:
    """Return the URL of the primary according to the sentinels, or "" if none reports one."""
    if not hasattr(endpoint, "discover"):
        return ""
    try:
        return str(resolve(endpoint, timeout))
    except Unavailable:
        return ""


def endpoint_for_key(endpoint: Endpoint, key: str) -> Endpoint:
    """Return the cluster node that owns ``key``, or the endpoint itself outside a cluster."""
    owner: Callable[[str], Endpoint] | None = getattr(endpoint, "owner", None)
    return endpoint if owner is None else owner(key)


def one_key_per_primary(endpoint: Endpoint) -> tuple[str, ...]:
    """Return a routing key for each primary. A cluster's slot map must already be loaded."""
    primaries: Callable[[], dict[Address, str]] | None = getattr(endpoint, "primaries", None)
    return ("",) if primaries is None else tuple(primaries().values())


def replica_of(endpoint: Endpoint, host: str, port: int) -> Address:
    """Return the address of a replica, with the credentials and TLS settings of its primary."""
    primary = getattr(endpoint, "primary", endpoint)
    settings = primary if isinstance(primary, Address) else Address()
    return replace(settings, host=host, port=port, path="", any_role=True)
