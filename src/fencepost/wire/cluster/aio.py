"""Async transport for a cluster, with one ``AsyncServer`` per node."""

import asyncio
from collections.abc import Coroutine, Sequence
from typing import Any

from fencepost._core.aio import AsyncPort
from fencepost._core.script import Call
from fencepost.errors import FencepostError
from fencepost.wire.aio.server import AsyncServer
from fencepost.wire.cluster.nodes import BaseCluster, Special, migration_safe, routable, routing_key
from fencepost.wire.transport import AsyncTransport


class AsyncCluster(BaseCluster[AsyncServer], AsyncTransport):
    """The cluster transport of one event loop."""

    _node_type = AsyncServer

    def run[T](self, call: Call[T]) -> Coroutine[Any, Any, T]:
        key = routing_key(call)
        if type(key) is Special:
            return self._run_special(call, key)
        return self.nodes.for_key(key).run(migration_safe(call))

    async def _run_special[T](self, call: Call[T], kind: Special) -> T:
        """Find a routing key for a command that has no obvious one, then run it."""
        if kind is Special.SCAN:
            if not self.endpoint.ready:
                await asyncio.to_thread(self.endpoint)
            self.nodes.follow_map()
        io = AsyncPort(self.run, self.all, self.server_ms)
        return await self.run(await routable(io, self.endpoint, call, kind))

    def try_send[T](self, call: Call[T], shared: bool = False) -> asyncio.Future[Any] | None:
        key = routing_key(call)
        if type(key) is Special:
            return None
        return self.nodes.for_key(key).try_send(migration_safe(call), shared)

    def _try_send_all(self, calls: Sequence[Call[Any]]) -> Sequence[asyncio.Future[Any] | None]:
        futures: list[asyncio.Future[Any] | None] = []
        for call in calls:
            try:
                futures.append(self.try_send(call))
            except FencepostError:  # Earlier calls are in flight. retry() raises this again.
                futures.append(None)
        return futures

    async def retry[T](
        self, call: Call[T], error: FencepostError | None, start: float | None = None
    ) -> T:
        key = routing_key(call)
        if type(key) is Special:  # try_send() never sends such a call.
            return await self._run_special(call, key)
        return await self.nodes.for_key(key).retry(migration_safe(call), error, start)

    async def aclose(self) -> None:
        for node in self.nodes.close():
            await node.aclose()

    def close_nowait(self) -> None:
        for node in self.nodes.close():
            node.close_nowait()
