"""Find expired entries without scanning the cache."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import heapify, heappop, heappush
from itertools import count
from typing import Final

from fencepost.local.entry import Entry

_SLACK: Final = 64


class Expiry:
    """A heap of expiry times. Overwritten and removed entries leave stale records in it."""

    __slots__ = ("_sequence", "heap")

    def __init__(self) -> None:
        self.heap: list[tuple[float, int, Entry]] = []
        self._sequence = count()

    def add(self, entry: Entry, expires_at: float, cache_size: int) -> None:
        """Record an entry's expiry time.

        Stale records are dropped when they are due, or when they outnumber the cache's entries.
        """
        heappush(self.heap, (expires_at, next(self._sequence), entry))
        if len(self.heap) > 2 * cache_size + _SLACK:
            live = {id(record[2]): record for record in self.heap if _is_current(record)}
            self.heap = list(live.values())
            heapify(self.heap)

    def due(self, now: float, limit: int | None) -> Iterator[Entry]:
        """Remove and yield expired entries, up to ``limit`` unless it is None."""
        heap = self.heap
        while heap and heap[0][0] <= now and (limit is None or limit > 0):
            record = heappop(heap)
            if _is_current(record):
                limit = None if limit is None else limit - 1
                yield record[2]

    def clear(self) -> None:
        self.heap.clear()


def _is_current(record: tuple[float, int, Entry]) -> bool:
    expires_at, _, entry = record
    return bool(entry.queue_id) and entry.expires_at == expires_at
