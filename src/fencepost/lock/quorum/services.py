"""The connections that renew leases and receive notifications on every server of a quorum."""

import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from fencepost._core.port import run_sync
from fencepost.lock.protocol import AcquireCleanup, Renewal
from fencepost.lock.quorum.protocol import maintain
from fencepost.wire.fanout import SyncFanout
from fencepost.wire.push.subscriber import Subscriber
from fencepost.wire.sharing import Peers
from fencepost.wire.sync.server import SyncServer
lazy from fencepost.observe import Hook
lazy from fencepost.wire.address import Endpoint
lazy from fencepost.wire.options import WireOptions


class QuorumRenewalTransport:
    """A ``RenewalTransport`` with a dedicated connection to each server."""

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        options: WireOptions,
        hook: Hook,
        peers: Peers | None = None,
    ) -> None:
        self._servers = [SyncServer(endpoint, options, hook, peers=peers) for endpoint in endpoints]
        self._fanout = SyncFanout(self._servers, options.timeout)

    def maintain(
        self, renewals: Sequence[Renewal], cleanups: Sequence[AcquireCleanup], timeout: float
    ) -> list[Any]:
        self._fanout.within = timeout
        return run_sync(maintain(self._fanout, renewals, cleanups))

    def close(self) -> None:
        self._fanout.close()
        for server in self._servers:
            server.close()

    def forget(self) -> None:
        self._fanout.forget()
        for server in self._servers:
            server.forget()


class QuorumSubscriber:
    """Subscribes on every server, and delivers a message once a majority has published it.

    The first server announces a release before the others have processed it, so a waiter that
    reacted to that message would find the lock still held.
    """

    def __init__(self, subscribers: Sequence[Subscriber]) -> None:
        self._subscribers = subscribers

    @property
    def failing(self) -> bool:
        """Whether too few servers can be reached for a majority to confirm a subscription."""
        reachable = sum(not subscriber.failing for subscriber in self._subscribers)
        return reachable <= len(self._subscribers) // 2

    def add(
        self, channel: str, message: str, notify: Callable[[], None], ready: Callable[[], None]
    ) -> None:
        """Call ``ready`` once a majority has subscribed, and ``notify`` for each ``message``."""
        majority, lock = len(self._subscribers) // 2 + 1, threading.Lock()
        notified: set[int] = set()
        subscribed: set[int] = set()

        def count(servers: set[int], server: int, callback: Callable[[], None]) -> None:
            with lock:
                servers.add(server)
                if len(servers) < majority:
                    return
                servers.clear()
            callback()

        for server, subscriber in enumerate(self._subscribers):
            subscriber.add(
                channel,
                message,
                partial(count, notified, server, notify),
                partial(count, subscribed, server, ready),
            )

    def remove(self, channel: str, message: str) -> None:
        """Unsubscribe on every server."""
        for subscriber in self._subscribers:
            subscriber.remove(channel, message)
