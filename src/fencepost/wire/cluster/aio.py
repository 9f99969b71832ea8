"""A cluster as the callers of one event loop see it: a ``Server`` a node, and each call at its own.

The hit path is that of one server behind a look at the slot. Who meets trouble asks again whose slot it
is before each try: MOVED and ASK are answers of a node that applied nothing.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, TypeVar

from fencepost.errors import FencepostError, ServerError
from fencepost.wire.aio.server import Server
from fencepost.wire.cluster.nodes import Nodes, Odd, finding, found, key_of, scanning, whole
from fencepost.wire.cluster.slots import Slots, slot_of
from fencepost.wire.transport import AsyncTransport

if TYPE_CHECKING:
    from collections.abc import Coroutine, Sequence

    from fencepost._core.script import Call
    from fencepost.observe import Hook
    from fencepost.wire.endpoint import Endpoint
    from fencepost.wire.options import WireOptions

T = TypeVar("T")


class _Node(Server):
    """One node; it knows the others."""

    _follows = True

    def __init__(self, nodes: Cluster, place: Endpoint, options: WireOptions, hook: Hook) -> None:
        super().__init__(place, options, hook)
        self._cluster = nodes

    def next_for(self, call: Call[Any], error: FencepostError | None) -> Server:
        return self._cluster.nodes.next_for(call, self._locate, error)

    async def once(self, call: Call[Any], deadline: float, whole: bool, asking: bool) -> Any:
        try:
            return await super().once(call, deadline, whole, asking)
        except FencepostError:
            # Now, and not before the next try: there may be none, and the next call needs the map.
            self._cluster.place.look_soon()
            raise


class Cluster(AsyncTransport):
    """All nodes for one event loop; see ``single.Server``.

    Args:
        place: Which node has which slots.
        options: Budgets and bounds, of each node.
        hook: Where events go.
    """

    def __init__(self, place: Slots, options: WireOptions, hook: Hook) -> None:
        self.place = place
        self.nodes: Nodes[Server] = Nodes(place, lambda at: _Node(self, at, options, hook))
        self._owners = self.nodes.owners
        self._clock = self._owners[0]

    def run(self, call: Call[T]) -> Coroutine[Any, Any, T]:
        keys = call.keys
        if keys:
            call = call if call.script is None else whole(call)
            return self._owners[slot_of(keys[0])].run(call)
        key = key_of(call)
        if isinstance(key, Odd):
            return self._run_odd(call, key)
        return self.nodes.of(key).run(call)

    async def _run_odd(self, call: Call[T], odd: Odd) -> T:
        """Run a call after it was given a key by which it finds its node."""
        if odd is Odd.SCAN:
            if not self.place.ranges:
                await asyncio.to_thread(self.place)
            return await self.run(scanning(self.place, call))
        try:
            keys = await self.run(finding(call))
        except ServerError:  # it has none; or it is wrong, which its own answer says best
            keys = None
        return await self.run(found(call, keys))

    def begin(self, call: Call[T], shared: bool = False) -> asyncio.Future[Any] | None:
        key = key_of(call)
        return None if isinstance(key, Odd) else self.nodes.of(key).begin(whole(call), shared)

    def _issue(self, calls: Sequence[Call[Any]]) -> Sequence[asyncio.Future[Any] | None]:
        futures: list[asyncio.Future[Any] | None] = []
        for call in calls:
            try:
                futures.append(self.begin(call))
            except FencepostError:  # others are sent already: ``carry_on`` tells it in its turn
                futures.append(None)
        return futures

    async def carry_on(
        self, call: Call[T], error: FencepostError | None, start: float | None = None
    ) -> T:
        key = key_of(call)
        if isinstance(key, Odd):  # then it was not sent yet
            return await self._run_odd(call, key)
        return await self.nodes.of(key).carry_on(whole(call), error, start)

    def server_ms(self) -> float:
        """As for one server; by the clock of one node that was spoken to, so they should agree."""
        if not self._clock.linked:
            self._clock = next((one for one in self.nodes.all() if one.linked), self._clock)
        return self._clock.server_ms()

    async def aclose(self) -> None:
        for node in self.nodes.close():
            await node.aclose()

    def shut(self) -> None:
        for node in self.nodes.close():
            node.shut()

    def forget(self) -> None:
        for node in self.nodes.forget():
            node.forget()
