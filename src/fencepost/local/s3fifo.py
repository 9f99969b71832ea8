"""S3-FIFO eviction.

See Yang, Zhang, Qiu, Yue and Rashmi, "FIFO queues are all you need for cache eviction" (SOSP 2023).
Most keys are requested only once, so new keys enter a small queue. At its end, a key with at least
two hits moves to the main queue. Any other key is evicted and remembered in a ghost queue, from
which it re-enters the main queue directly. The main queue reinserts an entry that was hit and
decrements its counter. A hit only increments that counter, so it needs no lock.

This implementation differs from the paper in three ways:

- The small queue is a third of the cache instead of a tenth. With a tenth, a cache of a few hundred
  entries evicts keys before their second request. Large caches do about equally well with both.
- Entries have weights. Eviction precedes insertion, so a heavy entry does not evict itself.
- The queues are not lock-free, because a miss takes the cache's lock anyway.
"""

from collections import deque
from collections.abc import Iterable
from typing import ClassVar, Final

from fencepost.local.entry import Entry, Fifo

SATURATION: Final = 3
SMALL: Final = 1
MAIN: Final = 2
_SMALL_DIVISOR: Final = 3
_PROMOTION_HITS: Final = 2  # Hits needed to move from the small queue to the main queue.


class S3Fifo:
    """A small queue, a main queue and a ghost queue."""

    saturation: ClassVar[int] = SATURATION

    def __init__(self, maxsize: int) -> None:
        self._maxsize = maxsize
        self._small_limit = max(1, maxsize // _SMALL_DIVISOR)
        self._small, self._main = Fifo(SMALL), Fifo(MAIN)
        self._ghosts = _Ghosts(max(1, maxsize - self._small_limit))

    def admit(self, entry: Entry) -> list[Entry]:
        # Check first, because eviction can drop this ghost.
        remembered = self._ghosts.recall(entry.key)
        evicted = self._make_room(entry.weight)
        (self._main if remembered else self._small).push(entry)
        return evicted

    def reweigh(self, entry: Entry, weight: int) -> list[Entry]:
        if entry.freq < self.saturation:
            entry.freq += 1
        self._queue(entry).weight += weight - entry.weight
        entry.weight = weight
        return self._make_room(0)

    def remove(self, entry: Entry) -> None:
        self._queue(entry).remove(entry)

    def record_hits(self, entries: Iterable[Entry]) -> None:
        """Do nothing, because the cache counts hits in ``entry.freq``."""

    def _queue(self, entry: Entry) -> Fifo:
        return self._small if entry.queue_id == SMALL else self._main

    def _make_room(self, weight: int) -> list[Entry]:
        small, main = self._small, self._main
        evicted: list[Entry] = []
        while small.weight + main.weight + weight > self._maxsize:
            # The loop ends because each iteration evicts, promotes or decrements a counter.
            if small.weight >= self._small_limit or not len(main):
                entry = small.pop()
                if entry.freq >= _PROMOTION_HITS:
                    entry.freq = 0
                    main.push(entry)
                    continue
                self._ghosts.remember(entry)
            else:
                entry = main.pop()
                if entry.freq:
                    entry.freq -= 1
                    main.push(entry)
                    continue
            evicted.append(entry)
        return evicted


class _Ghosts:
    """Hashes of keys evicted from the small queue, up to the main queue's weight.

    A hash collision only sends a new key to the main queue early.
    """

    __slots__ = ("_latest", "_limit", "_order", "_sequence", "_weight")

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._order: deque[tuple[int, int, int]] = deque()  # (hash, sequence number, weight)
        self._latest: dict[int, int] = {}
        self._sequence = 0
        self._weight = 0  # Includes recalled keys that are still in `_order`.

    def remember(self, entry: Entry) -> None:
        digest = hash(entry.key)
        self._sequence += 1
        self._latest[digest] = self._sequence
        self._order.append((digest, self._sequence, entry.weight))
        self._weight += entry.weight
        while self._weight > self._limit:
            oldest, sequence, weight = self._order.popleft()
            self._weight -= weight
            if self._latest.get(oldest) == sequence:
                del self._latest[oldest]

    def recall(self, key: object) -> bool:
        return self._latest.pop(hash(key), None) is not None
