"""Support for ``after_restart="wait"``, which treats the client's server as a quorum of one."""

from typing import Any, Protocol, cast

from fencepost._core.script import Call
from fencepost._core.sync import SyncPort
from fencepost.errors import Refused
from fencepost.lock.context import LockContext
from fencepost.wire.cluster.slots import Slots
from fencepost.wire.fanout import AsyncFanout, SyncFanout
lazy from fencepost.lock.services import LockServices, Services
lazy from fencepost.wire.address import Endpoint


class SingleServerClient(LockContext, Protocol):
    """The client members that ``QuorumOfOne`` needs."""

    _endpoint: Endpoint

    def _transport(self) -> Any:
        """Return the sync or async transport."""

    def _lock_services(self) -> LockServices:
        """Return the client's lock services."""


class _CurrentTransport:
    """Forwards to a sync client's transport, which is replaced when the client reopens."""

    def __init__(self, client: SingleServerClient) -> None:
        self._client = client

    def run(self, call: Call[Any]) -> Any:
        return self._client._transport().run(call)

    def all(self, *args: Any) -> Any:
        return self._client._transport().all(*args)


class QuorumOfOne:
    """A ``LockContext`` that runs the quorum protocol over a client's own connection."""

    def __init__(self, client: SingleServerClient) -> None:
        if isinstance(client._endpoint, Slots):
            raise Refused(
                "after_restart='wait' does not work on a cluster; use one server, a primary with "
                "Sentinel, or a Quorum"
            )
        self.namespace = client.namespace
        self._client = client
        self.port = (
            SyncFanout([cast("Any", _CurrentTransport(client))], 0.0)
            if isinstance(client.port, SyncPort)
            else AsyncFanout([client._transport])
        )

    def _lock_services(self) -> Services:
        """Return the services that renew leases with the quorum protocol."""
        return self._client._lock_services().quorum_of_one()
