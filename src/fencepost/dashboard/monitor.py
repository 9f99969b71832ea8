"""Run queries for requests, share one snapshot among all open pages, and chart recent ones."""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final, TypeVar, TypeVarTuple

from starlette.concurrency import run_in_threadpool

from fencepost._core.port import run_sync
from fencepost.client import AsyncClient, Client
from fencepost.dashboard.queries.discovery import Discovery
from fencepost.dashboard.snapshot import Snapshot, take_snapshot

T = TypeVar("T")
Args = TypeVarTuple("Args")
SNAPSHOT_TTL: Final = 1.5


WINDOW: Final = 300.0
_MAX_GAP: Final = 60.0


@dataclass(frozen=True, slots=True)
class Chart:
    """SVG points in a box of 100 by 100, whose vertical axis runs from zero to ``peak``."""

    points: str
    peak: float
    seconds: float


class History:
    """The samples of the last ``WINDOW`` seconds."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, dict[tuple[str, ...], float]]] = deque()

    def add(self, now: float, values: dict[tuple[str, ...], float]) -> None:
        """Record the values of all charts at the monotonic time ``now``."""
        if self._samples and now - self._samples[-1][0] > _MAX_GAP:
            self._samples.clear()  # A line across the gap would show values that nobody measured.
        self._samples.append((now, values))
        while self._samples[0][0] < now - WINDOW:
            self._samples.popleft()

    def chart(self, *id: str) -> Chart | None:
        """Return the chart with this id, or None until it has two samples."""
        samples = [(at, values[id]) for at, values in self._samples if id in values]
        if len(samples) < 2:
            return None
        start, peak = samples[0][0], max(value for _, value in samples)
        seconds = samples[-1][0] - start
        points = (
            f"{100 * (at - start) / seconds:.1f},{100 - 100 * value / (peak or 1):.0f}"
            for at, value in samples
        )
        return Chart(" ".join(points), peak, seconds)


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
