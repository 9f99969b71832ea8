"""Collect everything that the overview shows."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, TypeVar

from fencepost._context import ClientContext
from fencepost._core.keys import unescape
from fencepost.dashboard.queries import locks
from fencepost.dashboard.queries.discovery import Discovery
from fencepost.dashboard.queries.journals import JournalRow, journal_shards, read_journal
from fencepost.dashboard.queries.queues import QueueReport, read_queue
from fencepost.errors import Denied, ServerError
from fencepost.hotkeys.protocol import tracker_context
from fencepost.hotkeys.scripts import HotKey

T = TypeVar("T")
MAX_ROWS: Final = 100
SCAN_PAGES: Final = 50
_HOT_KEYS: Final = 10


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
            ("lag",): max((journal.lag for journal in self.journals), default=0),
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

    def limited(self, label: str, items: list[T]) -> list[T]:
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
