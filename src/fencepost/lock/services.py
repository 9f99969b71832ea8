"""What all locks of one client share: who prolongs their leases, and who hears that they are called."""

from __future__ import annotations

import os
import socket
import threading
from functools import partial
from typing import TYPE_CHECKING, Any

from fencepost._core.port import run_sync
from fencepost._core.sync import SyncPort
from fencepost.lock.lease.renewer import LeaseRenewer
from fencepost.lock.protocol import AcquireCleanup, Renewal, tend
from fencepost.wire.factory import open_sync, open_tracker
from fencepost.wire.push.subscriber import Subscriber
from fencepost.wire.transport import Transport

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fencepost.lock.quorum.services import QuorumServices
    from fencepost.observe import Hook
    from fencepost.wire.cluster.tracking import Trackers
    from fencepost.wire.endpoint import Endpoint
    from fencepost.wire.options import WireOptions
    from fencepost.wire.push.tracking import InvalidationListener, Tracker


class OneServer:
    """A keeper's way to one server: a connection of its own."""

    def __init__(self, server: Transport) -> None:
        self._server = server

    def tend(
        self, renewals: Sequence[Renewal], endings: Sequence[AcquireCleanup], within: float
    ) -> list[Any]:
        server = self._server
        # Errors in their places: a node of a cluster that is gone says nothing of leases on another.
        port = SyncPort(
            server.run, lambda calls, _: server.outcomes(calls, within), server.server_ms
        )
        return run_sync(tend(port, renewals, endings))

    def close(self) -> None:
        self._server.close()

    def forget(self) -> None:
        self._server.forget()


class LockServices:
    """Of one client in one process; its threads and connections begin when they are needed."""

    def __init__(
        self,
        locate: Endpoint,
        options: WireOptions,
        hook: Hook,
        subscriber: Subscriber | None = None,
    ) -> None:
        self.keeper = LeaseRenewer(
            OneServer(open_sync(locate, options, hook)), options.budget, hook
        )
        self.listener = subscriber or Subscriber(locate, options)
        self._owns_subscriber = subscriber is None
        self.owner = f"{socket.gethostname()}:{os.getpid()}"
        self._guarded: QuorumServices | None = None
        self._make_guarded = partial(_guarded, locate, options, hook, self.listener)
        self._making = threading.Lock()
        self._locate, self._options = locate, options
        self._trackers: list[Tracker | Trackers] = []

    @property
    def guarded(self) -> QuorumServices:
        """The same for locks whose server waits after it came back."""
        with self._making:
            if self._guarded is None:
                self._guarded = self._make_guarded()
            return self._guarded

    def track(self, prefix: str, held: InvalidationListener) -> None:
        """Tell ``held`` of changes under a prefix, from now on."""
        tracker = open_tracker(self._locate, self._options, prefix, held)
        self._trackers.append(tracker)
        tracker.start()

    def close(self) -> None:
        """End what must be ended, and stop."""
        for tracker in self._trackers:
            tracker.close()
        if self._owns_subscriber:
            self.listener.close()
        if self._guarded is not None:
            self._guarded.keeper.close()
        self.keeper.close()

    def forget(self) -> None:
        """In a forked child: let go of what is the parent's."""
        for tracker in self._trackers:
            tracker.forget()
        if self._owns_subscriber:
            self.listener.forget()
        if self._guarded is not None:
            self._guarded.keeper.forget()
        self.keeper.forget()


def _guarded(
    locate: Endpoint, options: WireOptions, hook: Hook, listener: Subscriber
) -> QuorumServices:
    from fencepost.lock.quorum.services import QuorumServices

    return QuorumServices([locate], options, hook, [listener])
