"""Which class serves a place: chosen once, when a way is opened, so that no call asks."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fencepost.wire.aio.server import Server
from fencepost.wire.cluster.slots import Slots
from fencepost.wire.push.tracking import InvalidationListener, Tracker
from fencepost.wire.sync.server import SyncServer

if TYPE_CHECKING:
    from fencepost.observe import Hook
    from fencepost.wire.cluster.tracking import Trackers
    from fencepost.wire.endpoint import Endpoint
    from fencepost.wire.options import WireOptions
    from fencepost.wire.transport import AsyncTransport, Transport


def open_async(place: Endpoint, options: WireOptions, hook: Hook) -> AsyncTransport:
    """The way to the servers of a place, for one event loop."""
    if isinstance(place, Slots):
        from fencepost.wire.cluster.aio import Cluster

        return Cluster(place, options, hook)
    return Server(place, options, hook)


def open_sync(place: Endpoint, options: WireOptions, hook: Hook) -> Transport:
    """The way to the servers of a place, for the threads of one process."""
    if isinstance(place, Slots):
        from fencepost.wire.cluster.sync import SyncCluster

        return SyncCluster(place, options, hook)
    return SyncServer(place, options, hook)


def open_tracker(
    place: Endpoint, options: WireOptions, prefix: str, held: InvalidationListener
) -> Tracker | Trackers:
    """Who tells of changes at the servers of a place."""
    if isinstance(place, Slots):
        from fencepost.wire.cluster.tracking import Trackers

        return Trackers(place, options, prefix, held)
    return Tracker(place, options, prefix, held)
