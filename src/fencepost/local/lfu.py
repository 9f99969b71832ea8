"""Least-frequently-used eviction with dynamic aging (LFU-DA).

In plain LFU, formerly popular keys keep counts that new keys can never reach. Two mechanisms
prevent this:

- Aging, from Arlitt, Cherkasova, Dilley, Friedrich and Jin, "Evaluating content management
  techniques for Web proxy caches" (1999). An entry's rank is its count plus the cache's age, which
  is the rank of the last victim. Counts stop at ``CEILING``, so any unused entry is evicted once
  the cache has aged by that much. Unlike halving the counts, this needs no pass over all entries.
- A FIFO window of 5% of the cache, where new keys collect hits before they compete.

A hit only increments a counter, and ranks are updated when an entry is about to be evicted. Ranks
ignore size and cost (GDSF), and evicted keys keep no counts.
"""

from collections.abc import Iterable
from typing import ClassVar, Final

from fencepost.local.entry import Entry, Fifo

WINDOW: Final = 1
RANKED: Final = 2
CEILING: Final = 16
_WINDOW_DIVISOR: Final = 20


class Lfu:
    """A FIFO window followed by one queue per rank."""

    saturation: ClassVar[int] = CEILING

    def __init__(self, maxsize: int) -> None:
        self._maxsize = maxsize
        self._window_limit = max(1, maxsize // _WINDOW_DIVISOR)
        self._window = Fifo(WINDOW)
        self._ranks: dict[int, Fifo] = {}
        self._weight = 0  # Excludes the window.
        self._age = 0

    def admit(self, entry: Entry) -> list[Entry]:
        evicted = self._make_room(entry.weight)
        self._window.push(entry)
        while self._window.weight > self._window_limit and len(self._window) > 1:
            self._rank(self._window.pop(), 1)
        return evicted

    def reweigh(self, entry: Entry, weight: int) -> list[Entry]:
        if entry.freq < self.saturation:
            entry.freq += 1
        increase = weight - entry.weight
        entry.weight = weight
        if entry.queue_id == WINDOW:
            self._window.weight += increase
        else:
            self._ranks[entry.rank].weight += increase
            self._weight += increase
        return self._make_room(0)

    def remove(self, entry: Entry) -> None:
        if entry.queue_id == WINDOW:
            self._window.remove(entry)
            return
        rank = self._ranks[entry.rank]
        rank.remove(entry)
        self._weight -= entry.weight
        if not len(rank):
            del self._ranks[entry.rank]

    def record_hits(self, entries: Iterable[Entry]) -> None:
        """Do nothing, because the cache counts hits in ``entry.freq``."""

    def _rank(self, entry: Entry, increase: int) -> None:
        entry.count = min(entry.count + increase + entry.freq, CEILING)
        entry.freq = 0
        entry.rank = self._age + entry.count
        rank = self._ranks.get(entry.rank)
        if rank is None:
            rank = self._ranks[entry.rank] = Fifo(RANKED)
        rank.push(entry)
        self._weight += entry.weight

    def _make_room(self, weight: int) -> list[Entry]:
        evicted: list[Entry] = []
        while self._window.weight + self._weight + weight > self._maxsize:
            if not self._ranks:
                self._rank(self._window.pop(), 1)
            entry = self._pop_lowest()
            if entry.freq:  # The entry was hit after it was ranked, so its rank is out of date.
                self._rank(entry, 0)
            else:
                evicted.append(entry)
        return evicted

    def _pop_lowest(self) -> Entry:
        while self._age not in self._ranks:  # Ranks are at most CEILING above the age.
            self._age += 1
        rank = self._ranks[self._age]
        entry = rank.pop()
        self._weight -= entry.weight
        if not len(rank):
            del self._ranks[self._age]
        return entry
