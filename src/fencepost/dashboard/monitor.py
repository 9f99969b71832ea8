"""Run queries for requests, share one snapshot among all open pages, and chart recent ones."""

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

from starlette.concurrency import run_in_threadpool

from fencepost._context import ClientContext
from fencepost._core.keys import unescape
from fencepost._core.port import run_sync
from fencepost.client import AsyncClient, Client
from fencepost.errors import Denied, ServerError
from fencepost.hotkeys.protocol import HotKey, tracker_context
from fencepost.operations import locks
from fencepost.operations.discovery import Discovery
from fencepost.operations.journals import JournalRow, journal_shards, read_journal
from fencepost.operations.queues import QueueReport, read_queue

SNAPSHOT_TTL: Final = 1.5
WINDOW: Final = 300.0
_MAX_GAP: Final = 60.0
MAX_ROWS: Final = 100
SCAN_PAGES: Final = 50
_HOT_KEYS: Final = 10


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
        # Another request's thread may add a sample meanwhile.
        samples = [(at, values[id]) for at, values in self._samples.copy() if id in values]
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
        self._lock: AbstractAsyncContextManager[None] = asyncio.Lock()
        self._snapshot = Snapshot()
        self._expires = -math.inf

    async def run[*Args, T](
        self, query: Callable[[*Args], Coroutine[Any, Any, T]], *args: *Args
    ) -> T:
        """Call a query. With a sync client it runs in a thread, because its I/O blocks."""
        if isinstance(self.client, AsyncClient):
            return await query(*args)
        return await self.block(lambda: run_sync(query(*args)))

    async def block[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function that would block the event loop."""
        return await run_in_threadpool(function, *args, **kwargs)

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


@dataclass(slots=True)
class Snapshot:
    """The state of a namespace. ``warnings`` describes anything that was left out."""

    queues: list[QueueReport] = field(default_factory=list)
    journals: list[JournalRow] = field(default_factory=list)
    holders: list[locks.HolderRow] = field(default_factory=list)
    leaders: list[locks.LeaderRow] = field(default_factory=list)
    hot_keys: tuple[HotKey, ...] = ()
    warnings: list[str] = field(default_factory=list)

    def series(self) -> dict[tuple[str, ...], float]:
        """Return the current value of each chart, by the chart's id."""
        values: dict[tuple[str, ...], float] = {
            ("lag",): max((journal.lag for journal in self.journals), default=0)
        }
        for measure in ("waiting", "running", "dead"):
            values[measure,] = sum(getattr(queue, measure) for queue in self.queues)
        for measure in ("waiting", "running", "dead", "late"):
            values |= {(measure, queue.queue): getattr(queue, measure) for queue in self.queues}
        for measure in ("pending", "lag", "dead_letters"):
            values |= {
                (measure, row.kind, row.name): getattr(row, measure) for row in self.journals
            }
        values |= {("calls", key.name): key.estimate for key in self.hot_keys}
        return values

    @contextmanager
    def reading(self, name: str) -> Iterator[None]:
        """Turn a damaged or forbidden object into a warning, so that it hides no others."""
        try:
            yield
        except (ServerError, Denied, ValueError) as error:
            self.warnings.append(f"Cannot read {name}: {error}")

    def limited[T](self, label: str, items: list[T]) -> list[T]:
        """Return the first ``MAX_ROWS`` items, and add a warning if there are more."""
        if len(items) > MAX_ROWS:
            self.warnings.append(f"Only the first {MAX_ROWS} of {len(items):,} {label} are shown.")
        return items[:MAX_ROWS]


async def take_snapshot(client: ClientContext, discovery: Discovery) -> Snapshot:
    """Advance the scan, and read every object that it has found."""
    snapshot = Snapshot()
    with snapshot.reading("the list of keys"):
        await discovery.advance(SCAN_PAGES)
        if not discovery.complete:
            snapshot.warnings.append("The first scan is still running, so lists may be incomplete.")

    for stored in snapshot.limited("queues", discovery.names("jobs")):
        with snapshot.reading(f"queue {stored}"):
            snapshot.queues.append(await read_queue(client, unescape(stored)))

    shards = journal_shards(discovery)
    for kind, stored in snapshot.limited("journals", list(shards)):
        with snapshot.reading(f"journal {stored}"):
            snapshot.journals.append(await read_journal(client, kind, stored, shards[kind, stored]))

    found = [(kind, stored) for kind in locks.KINDS for stored in discovery.names(kind)]
    elections = [stored for kind, stored in found if locks.is_election(kind, stored)]
    others = [(kind, stored) for kind, stored in found if not locks.is_election(kind, stored)]
    for stored in snapshot.limited("elections", elections):
        with snapshot.reading(f"lock {stored}"):
            if leader := await locks.read_leader(client, stored):
                snapshot.leaders.append(leader)
    for kind, stored in snapshot.limited("locks", others):
        with snapshot.reading(f"{kind} {stored}"):
            snapshot.holders += await locks.read_holders(client, kind, stored)
    snapshot.holders = snapshot.limited("lock holders", snapshot.holders)

    with snapshot.reading("hot keys"):
        merged = await tracker_context(client.namespace).read(client.port, _HOT_KEYS)
        snapshot.hot_keys = merged.keys
    return snapshot
