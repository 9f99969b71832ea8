"""Exact least-recently-used eviction.

Hits are buffered without a lock and applied before any eviction, so the order is exact. A scan of
more keys than the cache holds evicts everything, and a loop over that many keys never hits. S3-FIFO
and W-TinyLFU handle both patterns.
"""

from collections import OrderedDict
from collections.abc import Hashable, Iterable
from typing import ClassVar

from fencepost.local.entry import NOT_QUEUED, Entry

_QUEUED = 1


class Lru:
    """Evicts the entry that has been unused for longest."""

    saturation: ClassVar[int] = 0

    def __init__(self, maxsize: int) -> None:
        self._maxsize = maxsize
        self._order: OrderedDict[Hashable, Entry] = OrderedDict()  # Least recently used first.
        self._weight = 0

    def admit(self, entry: Entry) -> list[Entry]:
        entry.queue_id = _QUEUED
        self._order[entry.key] = entry
        self._weight += entry.weight
        return self._make_room()

    def reweigh(self, entry: Entry, weight: int) -> list[Entry]:
        self._order.move_to_end(entry.key)
        self._weight += weight - entry.weight
        entry.weight = weight
        return self._make_room()

    def remove(self, entry: Entry) -> None:
        del self._order[entry.key]
        self._mark_removed(entry)

    def record_hits(self, entries: Iterable[Entry]) -> None:
        move = self._order.move_to_end
        for entry in entries:
            if entry.queue_id:
                move(entry.key)

    def _make_room(self) -> list[Entry]:
        evicted = []
        while self._weight > self._maxsize:
            _, entry = self._order.popitem(last=False)
            self._mark_removed(entry)
            evicted.append(entry)
        return evicted

    def _mark_removed(self, entry: Entry) -> None:
        entry.queue_id = NOT_QUEUED
        self._weight -= entry.weight
