"""The lease renewer and the subscriber that all locks of one client or quorum share."""

import os
import socket
import threading
from collections.abc import Sequence
from typing import Any

from fencepost._core.port import run_sync
from fencepost._core.sync import SyncPort
from fencepost.lock.lease.renewer import LeaseRenewer
from fencepost.lock.protocol import AcquireCleanup, Renewal, maintain
from fencepost.lock.sweep import Sweeper
from fencepost.wire.factory import open_sync
from fencepost.wire.sharing import Peers
lazy from fencepost._context import ClientContext
lazy from fencepost.observe import Hook
lazy from fencepost.wire.address import Endpoint
lazy from fencepost.wire.options import WireOptions


def default_owner() -> str:
    """Return ``host:pid``, the default name of a holder."""
    return f"{socket.gethostname()}:{os.getpid()}"


class Services:
    """The per-process state behind locks. Threads and connections start on first use.

    Args:
        renewer: Renews the leases.
        subscriber: A ``Subscriber`` or ``QuorumSubscriber``.
        location: Equal for all clients that hold a lock on the same servers in the same way.
    """

    def __init__(self, renewer: LeaseRenewer, subscriber: Any, location: str) -> None:
        self.location = location
        self.renewer = renewer
        self.subscriber = subscriber
        self.owner = default_owner()


class LockServices(Services):
    """The services of a client."""

    def __init__(self, client: ClientContext) -> None:
        endpoint, options, hook = client._endpoint, client._wire_options, client._hook
        peers = client._health.peers
        subscriber = client._subscriber
        transport = _ServerRenewalTransport(endpoint, options, hook, peers)
        self._sweeper = Sweeper([endpoint], options, client.namespace, peers)
        renewer = LeaseRenewer(transport, options.timeout, hook, self._sweeper)
        location = f"{endpoint} {getattr(endpoint, 'db', '')}"  # A socket's URL omits the database.
        super().__init__(client._services.add(renewer), subscriber, location)
        self._peers = peers
        self._listed = client._services
        self._endpoint, self._options, self._hook = endpoint, options, hook
        self._quorum: Services | None = None
        self._lock = threading.Lock()

    def quorum_of_one(self) -> Services:
        """Return the services for locks with ``after_restart="wait"``."""
        from fencepost.lock.quorum.services import QuorumRenewalTransport

        with self._lock:
            if self._quorum is None:
                transport = QuorumRenewalTransport(
                    [self._endpoint], self._options, self._hook, self._peers
                )
                renewer = LeaseRenewer(transport, self._options.timeout, self._hook, self._sweeper)
                location = str([self.location])
                self._quorum = Services(self._listed.add(renewer), self.subscriber, location)
            return self._quorum


class _ServerRenewalTransport:
    """A ``RenewalTransport`` with a dedicated connection to one server or cluster."""

    def __init__(
        self, endpoint: Endpoint, options: WireOptions, hook: Hook, peers: Peers | None
    ) -> None:
        self._server = open_sync(endpoint, options, hook, peers=peers)

    def maintain(
        self, renewals: Sequence[Renewal], cleanups: Sequence[AcquireCleanup], timeout: float
    ) -> list[Any]:
        server = self._server
        # Errors are returned per call, so one failed cluster node does not affect other leases.
        port = SyncPort(
            server.run, lambda calls, _: server.outcomes(calls, timeout), server.server_ms
        )
        return run_sync(maintain(port, renewals, cleanups))

    def close(self) -> None:
        self._server.close()

    def forget(self) -> None:
        self._server.forget()
