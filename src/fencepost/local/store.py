"""The mutable state of a local cache, updated atomically under one lock.

A finalizer or signal handler can use the cache in the middle of an update on the same thread. A
plain lock would deadlock, and a reentrant lock would expose a half-updated cache. Such nested
updates are therefore queued and applied when the outer one ends. ``on_evict`` runs after the lock
is released.
"""

import threading
from collections import deque
from collections.abc import Callable, Hashable, Iterator
from heapq import heapify, heappop, heappush
from itertools import count
from typing import Any, Final, Literal

from fencepost._core import forks
from fencepost.errors import Refused
from fencepost.local.entry import Entry, Policy
from fencepost.local.singleflight import Flight, Flights, Scope
from fencepost.observe import log

_SLACK: Final = 64
Cause = Literal["evicted", "expired"]
Removed = list[tuple[Entry, Cause]]
_SWEEP_LIMIT: Final = 8  # Expired entries to remove per write.


class Expiry:
    """A heap with a record for each entry that expires, at or before its expiry time.

    Extending an entry thus needs no new record. Removed entries leave stale records in the heap.
    """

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
            live = {
                each: (each.expires_at, sequence, each)
                for _, sequence, each in self.heap
                if each.queue_id and each.expires_at is not None
            }
            self.heap = list(live.values())
            heapify(self.heap)

    def due(self, now: float, limit: int | None) -> Iterator[Entry]:
        """Remove and yield expired entries, up to ``limit`` unless it is None."""
        heap = self.heap
        while heap and heap[0][0] <= now and (limit is None or limit > 0):
            _, sequence, entry = heappop(heap)
            if not entry.queue_id or entry.expires_at is None:
                continue
            if entry.expires_at > now:
                heappush(heap, (entry.expires_at, sequence, entry))
            else:
                limit = None if limit is None else limit - 1
                yield entry


class Store:
    """The entries of a cache, with their eviction policy, expiry times and loads in progress."""

    def __init__(
        self,
        maxsize: int,
        policy: Policy,
        weigher: Callable[[Any, Any], int] | None,
        on_evict: Callable[[Any, Any, Cause], None] | None,
        timer: Callable[[], float],
        takeover_after: float | None,
    ) -> None:
        self.maxsize, self.policy, self.timer = maxsize, policy, timer
        self._weigher, self._on_evict = weigher, on_evict
        self.table: dict[Hashable, Entry] = {}
        self.buffer: deque[Entry] = deque()  # Hits that the policy has not yet received.
        self.expiry = Expiry()
        self.flights = Flights(self, takeover_after)
        self.weight = self.evicted = self.expired = 0
        self._lock = threading.Lock()
        self._holder: int | None = None
        self._deferred: deque[tuple[Callable[..., Removed], tuple[Any, ...]]] = deque()
        forks.after_fork(self._reset_after_fork)

    def set(self, key: Hashable, value: Any, lifetime: float | None) -> None:
        """Store a value and detach the key's loads."""
        weight = 1 if self._weigher is None else self._weigh(key, value)
        self._update(self._set, key, value, lifetime, weight)

    def delete(self, key: Hashable) -> bool:
        """Remove a key, detach its loads and return whether it was cached."""
        existed: list[bool] = []
        self._update(self._delete, key, existed)
        return bool(existed)

    def clear(self) -> None:
        """Remove all entries and detach all loads."""
        self._update(self._clear)

    def sweep(self) -> None:
        """Remove all expired entries."""
        self._update(self._sweep, None)

    def remove_expired(self, entry: Entry) -> None:
        """Remove an entry that a reader found to be expired."""
        self._update(self._remove_expired, entry)

    def flush_hits(self) -> None:
        """Pass the buffered hits to the policy."""
        self._update(list)

    def is_live(self, entry: Entry) -> bool:
        return entry.expires_at is None or entry.expires_at > self.timer()

    def _reset_after_fork(self) -> None:
        """Discard the loads and the lock of threads that do not exist in a forked child."""
        self._lock = threading.Lock()
        self.flights.detach_all()
        if self._holder is None:
            return
        self._holder = None  # The fork interrupted an update, so the contents are unreliable.
        self.policy = type(self.policy)(self.maxsize)
        for container in (self.table, self.buffer, self._deferred, self.expiry.heap):
            container.clear()
        self.weight = 0

    def delete_matching(self, matches: Callable[[Hashable], bool]) -> None:
        """Remove the entries and detach the loads whose keys satisfy a predicate."""
        self._update(self._delete_matching, matches)

    def get_or_join(self, key: Hashable, scope: Scope) -> Entry | tuple[Flight, bool] | None:
        """Return a live entry, the result of ``Flights.join``, or None to load without caching."""
        if self._holder == threading.get_ident():
            return None  # A deferred update would register a load that no caller runs.
        found: list[Entry | tuple[Flight, bool]] = []
        self._update(self._join, key, scope, found)
        return found[0]

    def publish(self, flight: Flight, lifetime: float | None) -> None:
        """Store a flight's result unless the flight was detached."""
        self._update(self._publish, flight, lifetime, self._weigh(flight.key, flight.result))

    def unregister(self, flight: Flight) -> None:
        """Stop new callers from joining a flight that has ended."""
        if self.flights.by_key:  # Usually, its publication has removed it.
            self._update(self._unregister, flight)

    def _update(self, change: Callable[..., Removed], *args: Any) -> None:
        """Apply a change under the lock, then report the removed entries to ``on_evict``."""
        thread_id = threading.get_ident()
        if self._holder == thread_id:
            self._deferred.append((change, args))
            return
        with self._lock:
            # No code that could use the cache may run before this assignment.
            self._holder = thread_id
            try:
                if self.buffer:
                    self._drain()
                removed = change(*args)
                while self._deferred:
                    change, args = self._deferred.popleft()
                    removed = removed + change(*args)
            finally:
                self._holder = None
        if self._on_evict is not None:
            for entry, cause in removed:
                try:
                    self._on_evict(entry.key, entry.value, cause)
                except Exception:
                    log.exception("on_evict failed on %r", entry.key)

    def _set(self, key: Hashable, value: Any, lifetime: float | None, weight: int) -> Removed:
        if self.flights.by_key:
            self.flights.detach(key)
        return self._put(key, value, lifetime, weight)

    def _put(self, key: Hashable, value: Any, lifetime: float | None, weight: int) -> Removed:
        heap = self.expiry.heap
        removed: Removed = self._sweep(_SWEEP_LIMIT) if heap and heap[0][0] <= self.timer() else []
        entry = self.table.get(key)
        if weight > self.maxsize:
            if entry is not None:
                self._remove(entry)
            self.evicted += 1
            return [*removed, (Entry(key, value, weight), "evicted")]
        expires_at = None if lifetime is None else self.timer() + lifetime
        recorded = None if entry is None else entry.expires_at
        if entry is None:
            entry = Entry(key, value, weight)
            entry.expires_at = expires_at
            evicted = self.policy.admit(entry)
            self.table[key] = entry  # Readers can see the entry from here on.
            self.weight += weight
        else:
            self.weight += weight - entry.weight
            # Write the value first. A concurrent reader may see the new value with the old expiry,
            # which is at worst a miss. The opposite order could return an expired value.
            entry.value = value
            entry.expires_at = expires_at
            evicted = self.policy.reweigh(entry, weight)
        if expires_at is not None and (recorded is None or recorded > expires_at):
            self.expiry.add(entry, expires_at, len(self.table))
        for victim in evicted:  # The policy has already removed them.
            del self.table[victim.key]
            self.weight -= victim.weight
            self.evicted += 1
            removed.append((victim, "evicted"))
        return removed

    def _remove(self, entry: Entry) -> None:
        del self.table[entry.key]
        self.weight -= entry.weight
        self.policy.remove(entry)

    def _delete(self, key: Hashable, existed: list[bool]) -> Removed:
        self.flights.detach(key)
        # A wildcard key can match several entries. See decorator.py.
        while (entry := self.table.get(key)) is not None:
            if self.is_live(entry):
                existed.append(True)
            self._remove(entry)
        return []

    def _delete_matching(self, matches: Callable[[Hashable], bool]) -> Removed:
        for key in filter(matches, [*self.table, *self.flights.by_key]):
            self._delete(key, [])
        return []

    def _clear(self) -> Removed:
        self.flights.detach_all()
        for entry in list(self.table.values()):
            self._remove(entry)
        self.expiry.heap.clear()
        return []

    def _publish(self, flight: Flight, lifetime: float | None, weight: int) -> Removed:
        # The check and the write are atomic, so a delete cannot come between them.
        if not self.flights.claim_publication(flight):
            return []
        return self._put(flight.key, flight.result, lifetime, weight)

    def _join(
        self, key: Hashable, scope: Scope, found: list[Entry | tuple[Flight, bool]]
    ) -> Removed:
        entry = self.table.get(key)
        if entry is not None and self.is_live(entry):
            found.append(entry)  # Another load finished after the caller's miss.
        else:
            found.append(self.flights.join(key, scope))
        return []

    def _unregister(self, flight: Flight) -> Removed:
        self.flights.remove(flight)
        return []

    def _sweep(self, limit: int | None) -> Removed:
        removed: Removed = []
        for entry in self.expiry.due(self.timer(), limit):
            self._remove(entry)
            self.expired += 1
            removed.append((entry, "expired"))
        return removed

    def _remove_expired(self, entry: Entry) -> Removed:
        # The entry may have been removed or overwritten since the reader saw it.
        if not entry.queue_id or entry.expires_at is None or entry.expires_at > self.timer():
            return []
        self._remove(entry)
        self.expired += 1
        return [(entry, "expired")]

    def _drain(self) -> None:
        """Process only the hits buffered so far, because other threads keep appending."""
        buffer = self.buffer
        self.policy.record_hits([buffer.popleft() for _ in range(len(buffer))])

    def _weigh(self, key: Any, value: Any) -> int:
        if self._weigher is None:
            return 1
        weight = self._weigher(key, value)
        if not isinstance(weight, int) or weight < 1:
            raise Refused(
                f"the weigher must return an integer of at least 1, got {weight!r} for {key!r}"
            )
        return weight
