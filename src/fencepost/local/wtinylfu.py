"""W-TinyLFU eviction with an adaptive window.

See Einziger, Friedman and Manes, "TinyLFU: A highly efficient cache admission policy" (ACM ToS
2017).

New keys enter an LRU window. A key that leaves the window is admitted to the main cache only if a
sketch rates it as more frequent than the entry it would evict. The main cache is a segmented LRU. A
hit promotes an entry from probation to the protected segment, which takes 80% of the space.

The best window size ranges from 1% for frequency-driven workloads to most of the cache for
recency-driven ones. Each part therefore remembers the hashes of the keys that it evicted last. A miss
of such a key shows that the part was too small, and moves the boundary at once. Hill climbing on the
hit ratio would need hundreds of requests per entry to cross that range.

This implementation has no doorkeeper filter, and uses a single hit buffer because the GIL makes
striping unnecessary.

The sketch is a count-min sketch (Cormode and Muthukrishnan, 2005) as used by TinyLFU. A key has one
counter in each of four rows, and its estimate is their minimum. Counters stop at 15. They are all
halved after ten accesses per unit of capacity. Each counter takes a whole byte, so that
``bytes.translate`` can halve them in one call.
"""

from collections import OrderedDict
from collections.abc import Hashable, Iterable
from typing import ClassVar, Final

from fencepost.local.entry import NOT_QUEUED, Entry

WINDOW: Final = 1
PROBATION: Final = 2
PROTECTED: Final = 3
_WINDOW_DIVISOR: Final = 100  # The window starts at 1% of the cache.
_PROTECTED_SHARE: Final = 0.8  # A fraction of the main cache.
_GHOST_SHARE: Final = 0.1  # Evicted keys that each part remembers, as a fraction of the entries.
Counters = tuple[int, int, int, int]
_HALVED: Final = bytes(n >> 1 for n in range(256))
_CEILING: Final = 15
_SAMPLE: Final = 10
_MULTIPLIERS: Final = (
    0x9E3779B97F4A7C15,
    0xC2B2AE3D27D4EB4F,
    0x165667B19E3779F9,
    0xD6E8FEB86659FD93,
)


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
        self._rejected: OrderedDict[int, None] = OrderedDict()
        self._displaced: OrderedDict[int, None] = OrderedDict()

    def admit(self, entry: Entry) -> list[Entry]:
        entry.counters = self._sketch.counters(entry.key)
        self._sketch.increment(entry.counters)
        self._adapt(entry)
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
        for entry in entries:
            queue_id = entry.queue_id
            if not queue_id:
                continue
            increment(entry.counters)
            if queue_id == PROTECTED:
                protected.move_to_end(entry.key)
            elif queue_id == WINDOW:
                self._lists[WINDOW].move_to_end(entry.key)
            else:
                self.remove(entry)
                self._enter(PROTECTED, entry)
                self._demote()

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
            self._remember(self._displaced, evicted[-1])
        return evicted

    def _compete(self, candidate: Entry, evicted: list[Entry]) -> None:
        count = self._sketch.count(candidate.counters)
        while sum(self._weights.values()) + candidate.weight > self._maxsize:
            queue_id = PROBATION if self._lists[PROBATION] else PROTECTED
            victim = next(iter(self._lists[queue_id].values()), None)
            if victim is None or count <= self._sketch.count(victim.counters):
                evicted.append(candidate)
                self._remember(self._rejected, candidate)
                return
            evicted.append(self._pop_oldest(queue_id))
            self._remember(self._displaced, victim)
        self._enter(PROBATION, candidate)

    def _remember(self, ghosts: OrderedDict[int, None], entry: Entry) -> None:
        ghosts[hash(entry.key)] = None
        while len(ghosts) > 1 + _GHOST_SHARE * sum(map(len, self._lists.values())):
            ghosts.popitem(last=False)

    def _adapt(self, entry: Entry) -> None:
        """Give a missed entry's weight to the part that has just evicted it, if there is one."""
        key = hash(entry.key)
        if key in self._rejected:
            del self._rejected[key]
            self._window_limit = min(self._window_limit + entry.weight, max(self._maxsize - 1, 1))
            self._demote()
        elif key in self._displaced:
            del self._displaced[key]
            self._window_limit = max(self._window_limit - entry.weight, 1)


class Sketch:
    """A frequency sketch for a cache of about ``capacity`` keys."""

    __slots__ = ("_mask", "_row", "_rows", "_sample", "_seen")

    def __init__(self, capacity: int) -> None:
        self._row = 4 << max(capacity - 1, 15).bit_length()
        self._mask = self._row - 1
        self._rows = bytearray(4 * self._row)
        self._sample = _SAMPLE * max(capacity, 16)
        self._seen = 0

    def counters(self, key: object) -> Counters:
        """Return the offsets of a key's four counters."""
        # The hash of an int is the int itself. The high half of a product mixes all of its bits.
        number = hash(key) & 0xFFFFFFFFFFFFFFFF
        number ^= number >> 32
        row, mask = self._row, self._mask
        first, second, third, fourth = _MULTIPLIERS
        return (
            (number * first >> 32) & mask,
            row + ((number * second >> 32) & mask),
            2 * row + ((number * third >> 32) & mask),
            3 * row + ((number * fourth >> 32) & mask),
        )

    def count(self, counters: Counters) -> int:
        """Return a key's estimated frequency, which is at most 15."""
        rows = self._rows
        a, b, c, d = counters
        return min(rows[a], rows[b], rows[c], rows[d])

    def increment(self, counters: Counters) -> None:
        """Count one access to a key."""
        rows = self._rows
        a, b, c, d = counters  # Unrolled, because this dominates the cost of a W-TinyLFU hit.
        if rows[a] < _CEILING:
            rows[a] += 1
        if rows[b] < _CEILING:
            rows[b] += 1
        if rows[c] < _CEILING:
            rows[c] += 1
        if rows[d] < _CEILING:
            rows[d] += 1
        self._seen += 1
        if self._seen >= self._sample:
            self._rows = rows.translate(_HALVED)
            self._seen //= 2
