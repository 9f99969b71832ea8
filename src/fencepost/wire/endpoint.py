"""Endpoints: functions that return the address of a primary.

Every new connection calls its endpoint, so a primary that has moved is found again. An ``Address``
returns itself, ``Sentinels`` queries the sentinels, ``Slots`` returns any primary of a cluster, and
the endpoint of an embedded client starts its server. ``Discovery`` and ``Routing`` declare the
capabilities that only some endpoints have, and the functions here accept any endpoint.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import replace
from typing import ClassVar

from fencepost.errors import Unavailable
from fencepost.wire.address import Address

Endpoint = Callable[[], Address]


class Discovery(ABC):
    """An endpoint that asks other servers for the primary, as Sentinel's clients do."""

    __slots__ = ()
    ready: ClassVar[bool] = True
    primary: Address
    """The primary's credentials, database and TLS settings."""

    @abstractmethod
    def __call__(self) -> Address:
        """Return the primary's address."""

    @abstractmethod
    def discover(self, timeout: float) -> Address:
        """Return the primary's address within ``timeout`` seconds, or raise ``Unavailable``."""


class Routing(ABC):
    """An endpoint whose keys are spread over several primaries, as in a cluster."""

    __slots__ = ()

    @property
    @abstractmethod
    def primary(self) -> Address:
        """The credentials and TLS settings that all nodes share."""

    @property
    @abstractmethod
    def ready(self) -> bool:
        """Whether the slot map has been loaded."""

    @abstractmethod
    def __call__(self) -> Address:
        """Return the address of any primary."""

    @abstractmethod
    def owner(self, key: str) -> Endpoint:
        """Return the node that owns ``key``."""

    @abstractmethod
    def primaries(self) -> dict[Address, str]:
        """Return each primary with a key that it owns."""


def is_ready(endpoint: Endpoint) -> bool:
    """Return False if the endpoint needs start-up work, which the call timeout does not cover."""
    return isinstance(endpoint, (Address, Discovery, Routing)) and endpoint.ready


def resolve(endpoint: Endpoint, timeout: float) -> Address:
    """Return the primary's address, allowing ``timeout`` seconds for Sentinel discovery."""
    return endpoint.discover(timeout) if isinstance(endpoint, Discovery) else endpoint()


def discovered_primary(endpoint: Endpoint, timeout: float) -> str:
    """Return the URL of the primary according to the sentinels, or "" if none reports one."""
    if not isinstance(endpoint, Discovery):
        return ""
    try:
        return str(endpoint.discover(timeout))
    except Unavailable:
        return ""


def endpoint_for_key(endpoint: Endpoint, key: str) -> Endpoint:
    """Return the cluster node that owns ``key``, or the endpoint itself outside a cluster."""
    return endpoint.owner(key) if isinstance(endpoint, Routing) else endpoint


def one_key_per_primary(endpoint: Endpoint) -> tuple[str, ...]:
    """Return a routing key for each primary. A cluster's slot map must already be loaded."""
    return tuple(endpoint.primaries().values()) if isinstance(endpoint, Routing) else ("",)


def settings_of(endpoint: Endpoint) -> Address | None:
    """Return the primary's credentials, database and TLS settings, if they are known without I/O."""
    if isinstance(endpoint, Discovery | Routing):
        return endpoint.primary
    return endpoint if isinstance(endpoint, Address) else None


def replica_of(endpoint: Endpoint, host: str, port: int) -> Address:
    """Return the address of a replica, with the credentials and TLS settings of its primary."""
    return replace(settings_of(endpoint) or Address(), host=host, port=port, path="", any_role=True)
