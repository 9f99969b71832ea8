"""Routing table from slots to per-node transports, shared by the sync and async clusters."""

from __future__ import annotations

import random
import threading
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from fencepost.wire.base import BaseServer
from fencepost.wire.cluster.commands import routing_key
from fencepost.wire.cluster.slots import SLOTS, Slots, slot_of
from fencepost.wire.resp import AskRedirect, Moved

if TYPE_CHECKING:
    from collections.abc import Callable

    from fencepost._core.script import Call
    from fencepost.errors import FencepostError
    from fencepost.wire.address import Address
    from fencepost.wire.endpoint import Endpoint

N = TypeVar("N", bound=BaseServer)


class Nodes(Generic[N]):
    """The transports to a cluster's nodes, and the owner of each slot.

    Args:
        slots: The cluster's slot map.
        factory: Creates the transport for an endpoint.
    """

    def __init__(self, slots: Slots, factory: Callable[[Endpoint], N]) -> None:
        self._slots = slots
        self._factory = factory
        self._lock = threading.RLock()  # A listener for Disconnected events may make a call.
        self._closed = False
        self.by_address: dict[Address, N] = {}
        self._fallback = self._create(slots)  # Serves slots whose owner is not known yet.
        self._clock_source = self._fallback
        self._apply_map()

    def for_key(self, key: Any) -> N:
        """Return the owner of ``key``, or a random node for None."""
        return self._owners[slot_of(key) if key is not None else random.randrange(SLOTS)]

    def next_for(self, call: Call[Any], previous: Endpoint, error: FencepostError | None) -> N:
        """Return the node to try after ``previous`` failed with ``error``."""
        with self._lock:
            if self._closed:
                return self._fallback  # It raises ClientClosed.
            if self._ranges is not self._slots.ranges:
                self._apply_map()
            target: N | None = None
            if isinstance(error, Moved):
                target = self._node(self._slots.redirect_target(previous, error))
                if isinstance(error, AskRedirect):
                    return target  # For this call only, because the slot is still migrating.
                self._owners[error.slot] = target
        if error is not None:
            self.refresh_soon()
        return target or self.for_key(routing_key(call))

    def refresh_soon(self) -> None:
        """Reload the slot map in the background."""
        if not self._closed:
            self._slots.refresh_soon()

    def server_ms(self) -> float:
        """Estimate the clock of one connected node. The nodes' clocks are assumed to agree."""
        if not self._clock_source.connected:
            connected = (node for node in self._all() if node.connected)
            self._clock_source = next(connected, self._clock_source)
        return self._clock_source.server_ms()

    def close(self) -> list[N]:
        """Stop creating transports, and return those that the caller must close."""
        with self._lock:
            self._closed = True
            return self._all()

    def forget(self) -> list[N]:
        """Replace the lock in a forked child, and return the transports to reset."""
        self._lock = threading.RLock()
        return self._all()

    def _all(self) -> list[N]:
        return [self._fallback, *self.by_address.values()]

    def _create(self, endpoint: Endpoint) -> N:
        node = self._factory(endpoint)
        node.router = self
        return node

    def _node(self, address: Address) -> N:
        if address not in self.by_address:
            self.by_address[address] = self._create(address)
        return self.by_address[address]

    def _apply_map(self) -> None:
        """Adopt the current slot map. A removed node that is still busy waits for the next map."""
        self._ranges = ranges = self._slots.ranges
        owners = [self._fallback] * SLOTS
        for span in ranges:
            count = span.last + 1 - span.first
            owners[span.first : span.last + 1] = [self._node(span.primary)] * count
        self._owners = owners
        for address in self.by_address.keys() - {span.primary for span in ranges}:
            if self.by_address[address].disconnect_if_idle():
                del self.by_address[address]
