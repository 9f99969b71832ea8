"""W-TinyLFU eviction with an adaptive window.

See Einziger, Friedman and Manes, "TinyLFU: A highly efficient cache admission policy" (ACM ToS
2017), and Einziger, Eytan, Friedman and Manes, "Adaptive software cache management" (Middleware
2018).

New keys enter an LRU window. A key that leaves the window is admitted to the main cache only if a
sketch rates it as more frequent than the entry it would evict. The main cache is a segmented LRU. A
hit promotes an entry from probation to the protected segment, which takes 80% of the space.

The best window size ranges from 1% for frequency-driven workloads to most of the cache for
recency-driven ones, so hill climbing adjusts it. This implementation has no doorkeeper filter, and
uses a single hit buffer because the GIL makes striping unnecessary.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable, Iterable
from typing import ClassVar, Final

from fencepost.local.entry import NOT_QUEUED, Entry
from fencepost.local.sketch import Sketch

WINDOW: Final = 1
PROBATION: Final = 2
PROTECTED: Final = 3
_WINDOW_DIVISOR: Final = 100  # The window starts at 1% of the cache.
_PROTECTED_SHARE: Final = 0.8  # A fraction of the main cache.
_SAMPLE: Final = 10  # Requests between adjustments, as a multiple of the capacity.
_STEP: Final = 0.0625  # The first adjustment, as a fraction of the capacity.
_DECAY: Final = 0.98  # Each adjustment shrinks by this factor.
_RESTART: Final = 0.05  # A change in hit ratio this large restores the full step size.


class WTinyLfu:
    """An LRU window in front of a segmented LRU with frequency-based admission."""

    saturation: ClassVar[int] = 0

    def __init__(self, maxsize: int) -> None:
        self._maxsize = maxsize
        self._sketch = Sketch(min(maxsize, 1 << 20))
        self._lists: dict[int, OrderedDict[Hashable, Entry]] = {
            queue_id: OrderedDict() for queue_id in (WINDOW, PROBATION, PROTECTED)
        }
        self._weights = dict.fromkeys(self._lists, 0)
        self._window_limit = max(1, maxsize // _WINDOW_DIVISOR)
        self._climber = _Climber(maxsize)

    def admit(self, entry: Entry) -> list[Entry]:
        entry.counters = self._sketch.counters(entry.key)
        self._sketch.increment(entry.counters)
        self._climb(0)
        self._enter(WINDOW, entry)
        return self._make_room()

    def reweigh(self, entry: Entry, weight: int) -> list[Entry]:
        self._weights[entry.queue_id] += weight - entry.weight
        entry.weight = weight
        self.record_hits((entry,))
        return self._make_room()

    def remove(self, entry: Entry) -> None:
        del self._lists[entry.queue_id][entry.key]
        self._weights[entry.queue_id] -= entry.weight
        entry.queue_id = NOT_QUEUED

    def record_hits(self, entries: Iterable[Entry]) -> None:
        increment, protected = self._sketch.increment, self._lists[PROTECTED]
        hits = 0
        for entry in entries:
            queue_id = entry.queue_id
            if not queue_id:
                continue
            hits += 1
            increment(entry.counters)
            if queue_id == PROTECTED:
                protected.move_to_end(entry.key)
            elif queue_id == WINDOW:
                self._lists[WINDOW].move_to_end(entry.key)
            else:
                self.remove(entry)
                self._enter(PROTECTED, entry)
                self._demote()
        if hits:
            self._climb(hits)

    def queues(self) -> dict[str, list[Entry]]:
        names = {WINDOW: "window", PROBATION: "probation", PROTECTED: "protected"}
        return {name: list(self._lists[queue_id].values()) for queue_id, name in names.items()}

    def _enter(self, queue_id: int, entry: Entry) -> None:
        entry.queue_id = queue_id
        self._lists[queue_id][entry.key] = entry
        self._weights[queue_id] += entry.weight

    def _pop_oldest(self, queue_id: int) -> Entry:
        """Remove and return the least recently used entry of a queue."""
        _, entry = self._lists[queue_id].popitem(last=False)
        self._weights[queue_id] -= entry.weight
        entry.queue_id = NOT_QUEUED
        return entry

    def _demote(self) -> None:
        limit = int((self._maxsize - self._window_limit) * _PROTECTED_SHARE)
        while self._weights[PROTECTED] > limit:
            self._enter(PROBATION, self._pop_oldest(PROTECTED))

    def _make_room(self) -> list[Entry]:
        """Offer the window's overflow to the main cache, and return the evicted entries."""
        evicted: list[Entry] = []
        while self._weights[WINDOW] > self._window_limit and len(self._lists[WINDOW]) > 1:
            self._compete(self._pop_oldest(WINDOW), evicted)
        # Heavy entries or a tiny cache can still exceed the limit.
        while sum(self._weights.values()) > self._maxsize:
            queue_id = next(queue for queue in (PROBATION, PROTECTED, WINDOW) if self._lists[queue])
            evicted.append(self._pop_oldest(queue_id))
        return evicted

    def _compete(self, candidate: Entry, evicted: list[Entry]) -> None:
        count = self._sketch.count(candidate.counters)
        while sum(self._weights.values()) + candidate.weight > self._maxsize:
            queue_id = PROBATION if self._lists[PROBATION] else PROTECTED
            victim = next(iter(self._lists[queue_id].values()), None)
            if victim is None or count <= self._sketch.count(victim.counters):
                evicted.append(candidate)
                return
            evicted.append(self._pop_oldest(queue_id))
        self._enter(PROBATION, candidate)

    def _climb(self, hits: int) -> None:
        step = self._climber.count(hits)
        if step:
            self._window_limit = min(max(self._window_limit + step, 1), max(self._maxsize - 1, 1))
            self._demote()


class _Climber:
    """Adjusts the window size in whichever direction improves the hit ratio."""

    __slots__ = ("_capacity", "_hits", "_last", "_requests", "_sample", "_step")

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._sample = _SAMPLE * min(max(capacity, 100), 1 << 16)
        self._step = _STEP * capacity
        self._hits = self._requests = 0
        self._last: float | None = None

    def count(self, hits: int) -> int:
        """Count ``hits`` hits, or one miss if it is 0. Return the change in window size."""
        self._hits += hits
        self._requests += hits or 1
        if self._requests < self._sample:
            return 0
        if self._hits == self._requests:  # A perfect hit ratio cannot improve.
            self._hits = self._requests = 0
            return 0
        ratio = self._hits / self._requests
        self._hits = self._requests = 0
        before, self._last = self._last, ratio
        if before is None:
            return 0
        change = ratio - before
        step = self._step if change >= 0 else -self._step
        restart = _STEP * self._capacity
        self._step = (
            (restart if step > 0 else -restart) if abs(change) >= _RESTART else step * _DECAY
        )
        return round(step)
