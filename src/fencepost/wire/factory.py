"""Choose the transport for an endpoint once, so that calls never check the topology."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext

from fencepost import _lazy
from fencepost.wire.aio.server import AsyncServer
from fencepost.wire.cluster.slots import Slots
from fencepost.wire.push.tracking import InvalidationListener, Prefixes, Tracker
from fencepost.wire.sync.server import SyncServer
lazy from fencepost._core.port import Port
lazy from fencepost.observe import Hook
lazy from fencepost.wire.address import Endpoint
lazy from fencepost.wire.cluster.tracking import Trackers
lazy from fencepost.wire.health import Health
lazy from fencepost.wire.options import WireOptions
lazy from fencepost.wire.sharing import Peers
lazy from fencepost.wire.transport import AsyncTransport, Transport

__dir__ = _lazy.imported_names(globals())


def open_async(
    endpoint: Endpoint,
    options: WireOptions,
    hook: Hook,
    health: Health | None = None,
    peers: Peers | None = None,
) -> AsyncTransport:
    """Create a transport for one event loop. It connects on first use.

    A background service passes ``health.peers`` instead of ``health``. It then lends and borrows
    connections if the server refuses further ones, so it must send no blocking command.
    """
    if isinstance(endpoint, Slots):
        from fencepost.wire.cluster.aio import AsyncCluster

        return AsyncCluster(endpoint, options, hook, health, peers)
    return AsyncServer(endpoint, options, hook, health, peers)


def open_sync(
    endpoint: Endpoint,
    options: WireOptions,
    hook: Hook,
    health: Health | None = None,
    peers: Peers | None = None,
) -> Transport:
    """Create a transport for the threads of one process. It connects on first use.

    Requests pass the client's ``health``. A background service passes ``health.peers`` instead, so
    that it can borrow their connections if the server refuses its own.
    """
    if isinstance(endpoint, Slots):
        from fencepost.wire.cluster.sync import SyncCluster

        return SyncCluster(endpoint, options, hook, health, peers)
    return SyncServer(endpoint, options, hook, health, peers)


def hedged(
    io: Port, endpoint: Endpoint, remove: Callable[[Port], Awaitable[object]]
) -> AbstractAsyncContextManager[None]:
    """Run ``remove`` on a cluster's healthy nodes if the block has to wait for a failed one."""
    if isinstance(endpoint, Slots):
        from fencepost.wire.cluster.hedge import Hedge

        return Hedge(io, endpoint, remove)
    return nullcontext()


def open_tracker(
    endpoint: Endpoint, options: WireOptions, prefixes: Prefixes, listener: InvalidationListener
) -> Tracker | Trackers:
    """Create a tracker that reports changes to keys under ``prefixes``, once it is started."""
    if isinstance(endpoint, Slots):
        from fencepost.wire.cluster.tracking import Trackers

        return Trackers(endpoint, options, prefixes, listener)
    return Tracker(endpoint, options, prefixes, listener)
