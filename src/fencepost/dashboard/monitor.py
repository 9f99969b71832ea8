"""Run queries for requests, and share one snapshot among all open pages."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar, TypeVarTuple

from starlette.concurrency import run_in_threadpool

from fencepost._core.port import run_sync
from fencepost.client import AsyncClient, Client
from fencepost.dashboard.history import History
from fencepost.dashboard.queries.discovery import Discovery
from fencepost.dashboard.snapshot import Snapshot, take_snapshot

T = TypeVar("T")
Args = TypeVarTuple("Args")
SNAPSHOT_TTL: Final = 1.5


class Monitor:
    """The dashboard's view of the server.

    Requests drive all sampling. A mounted application receives no lifespan events with which to stop
    a background task, and a dashboard that nobody has open should not load the server.
    """

    def __init__(self, client: Client | AsyncClient) -> None:
        self.client = client
        self.history = History()
        self._discovery = Discovery(client)
        self._lock = asyncio.Lock()
        self._snapshot = Snapshot()
        self._expires = -math.inf

    async def run(self, query: Callable[[*Args], Coroutine[Any, Any, T]], *args: *Args) -> T:
        """Call a query. With a sync client it runs in a thread, because its I/O blocks."""
        if isinstance(self.client, AsyncClient):
            return await query(*args)
        return await run_in_threadpool(lambda: run_sync(query(*args)))

    async def expire(self) -> None:
        """Make the next snapshot show the effect of an action."""
        async with self._lock:
            self._expires = -math.inf

    async def snapshot(self) -> Snapshot:
        """Return a snapshot that was completed within the last ``SNAPSHOT_TTL`` seconds."""
        async with self._lock:
            if time.monotonic() >= self._expires:
                self._snapshot = await self.run(take_snapshot, self.client, self._discovery)
                now = time.monotonic()
                self.history.add(now, self._snapshot.series())
                self._expires = now + SNAPSHOT_TTL
            return self._snapshot
