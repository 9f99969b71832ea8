"""Receive near-cache invalidations from a cluster, with one tracker per primary.

The listener counts as connected only while every known primary is tracked, so losing or adding one
clears the near cache. Changes on a primary that is not in the slot map yet are missed until the
next reload of the map. The near cache's TTL bounds the staleness in that case.
"""

import threading
from collections.abc import Iterable
from time import monotonic
from typing import Final

from fencepost._core.background import BackgroundThread
from fencepost._core.services import Service, Stage
from fencepost.wire.address import Address
from fencepost.wire.cluster.slots import Slots
from fencepost.wire.options import WireOptions
from fencepost.wire.push.tracking import HEARTBEAT, InvalidationListener, Prefixes, Tracker

_REFRESH_INTERVAL: Final = 5.0
"""Seconds between reloads of the slot map, even if no call is redirected."""


class Trackers(Service):
    """Reports changes to the keys under some prefixes on all primaries.

    Args:
        slots: The cluster's slot map.
        options: Timeouts.
        prefixes: The key prefixes to track.
        listener: Receives the changes, in the trackers' threads.
    """

    stage = Stage.SUPPORT

    def __init__(
        self, slots: Slots, options: WireOptions, prefixes: Prefixes, listener: InvalidationListener
    ) -> None:
        self.listener = listener
        self._slots = slots
        self._options = options
        self._prefixes = prefixes
        self._lock = threading.Lock()
        self._trackers: dict[Address, Tracker] = {}
        self._connected: set[Address] = set()
        self._complete = False
        self._refreshed_at = monotonic()
        self._thread = BackgroundThread("fencepost-trackers", self._follow_slot_map, optional=True)

    def start(self) -> None:
        """Start tracking in the background."""
        self._thread.start()

    def close(self) -> None:
        """Close all connections and stop all threads."""
        self._thread.close(self._options.timeout)
        with self._lock:
            trackers = list(self._trackers.values())
        for tracker in trackers:
            tracker.close()

    def forget(self) -> None:
        """Drop the parent's sockets in a forked child."""
        for tracker in self._trackers.values():
            tracker.forget()

    def set_connected(self, address: Address, *, connected: bool) -> None:
        """Record whether the primary at ``address`` is being tracked."""
        with self._lock:
            (self._connected.add if connected else self._connected.discard)(address)
            self._notify_listener()

    def _notify_listener(self) -> None:
        complete = bool(self._trackers) and self._connected >= set(self._trackers)
        if complete != self._complete:
            self._complete = complete
            (self.listener.on_connect if complete else self.listener.on_disconnect)()

    def _follow_slot_map(self) -> float | None:
        """Start a tracker for each new primary, and close those of former primaries."""
        if not self._slots.ready or monotonic() - self._refreshed_at > _REFRESH_INTERVAL:
            self._refreshed_at = monotonic()
            self._slots.try_refresh()
        primaries = set(self._slots.primaries())
        with self._lock:
            if self._thread.stopping:
                return None
            removed = [self._trackers.pop(address) for address in set(self._trackers) - primaries]
            added = {
                address: Tracker(
                    address, self._options, self._prefixes, _NodeListener(self, address)
                )
                for address in primaries - set(self._trackers)
            }
            self._trackers |= added
            self._notify_listener()
        for tracker in added.values():
            tracker.start()
        for tracker in removed:
            tracker.close()
        return HEARTBEAT


class _NodeListener:
    """Forwards the events of one primary's tracker."""

    def __init__(self, trackers: Trackers, address: Address) -> None:
        self._trackers = trackers
        self._address = address

    def on_invalidate(self, keys: Iterable[str] | None) -> None:
        self._trackers.listener.on_invalidate(keys)

    def on_connect(self) -> None:
        self._trackers.set_connected(self._address, connected=True)

    def on_disconnect(self) -> None:
        self._trackers.set_connected(self._address, connected=False)
