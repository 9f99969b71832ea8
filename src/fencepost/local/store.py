"""The mutable state of a local cache, updated atomically under one lock.

A finalizer or signal handler can use the cache in the middle of an update on the same thread. A
plain lock would deadlock, and a reentrant lock would expose a half-updated cache. Such nested
updates are therefore queued and applied when the outer one ends. ``on_evict`` runs after the lock
is released.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Callable, Hashable
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import TYPE_CHECKING, Any, Final, Literal

from fencepost._core import forks
from fencepost.errors import Refused
from fencepost.local.entry import Entry
from fencepost.local.expiry import Expiry
from fencepost.local.singleflight import Flight, Flights

if TYPE_CHECKING:
    from fencepost.local.entry import Policy

Cause = Literal["evicted", "expired"]
Removed = list[tuple[Entry, Cause]]
Scope = asyncio.AbstractEventLoop | None
_ONCE: Final = (CoroutineType, GeneratorType, AsyncGeneratorType)
_SWEEP_LIMIT: Final = 8  # Expired entries to remove per write.
_log = logging.getLogger("fencepost")


class Store:
    """The entries of a cache, with their eviction policy, expiry times and loads in progress."""

    __slots__ = (
        "__weakref__",
        "_deferred",
        "_holder",
        "_lock",
        "_on_evict",
        "_weigher",
        "buffer",
        "evicted",
        "expired",
        "expiry",
        "flights",
        "maxsize",
        "policy",
        "table",
        "timer",
        "weight",
    )  # fmt: skip

    def __init__(
        self,
        maxsize: int,
        policy: Policy,
        weigher: Callable[[Any, Any], int] | None,
        on_evict: Callable[[Any, Any, Cause], None] | None,
        timer: Callable[[], float],
    ) -> None:
        self.maxsize, self.policy, self.timer = maxsize, policy, timer
        self._weigher, self._on_evict = weigher, on_evict
        self.table: dict[Hashable, Entry] = {}
        self.buffer: deque[Entry] = deque()  # Hits that the policy has not yet received.
        self.expiry = Expiry()
        self.flights = Flights(self)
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
        for container in (self.table, self.buffer, self._deferred, self.expiry):
            container.clear()
        self.weight = 0

    # -- what flights need (`flights.Home`) --

    def joined(self, key: Hashable, scope: Scope) -> Entry | tuple[Flight, bool] | None:
        """See ``flights.Home``."""
        if self._holder == threading.get_ident():
            return None  # inside a step: a flight that is made after it would be nobody's
        found: list[Entry | tuple[Flight, bool]] = []
        self._update(self._join, key, scope, found)
        return found[0]

    def keep(self, flight: Flight, value: Any, lifetime: float | None) -> None:
        """See ``flights.Home``."""
        if isinstance(value, _ONCE):
            if isinstance(value, CoroutineType):
                value.close()  # else Python says that nobody awaited it
            raise Refused(
                f"the load of {flight.key!r} gave a {type(value).__name__}, which only one caller could use; "
                "load a list instead of a generator, await a coroutine with aget_or_load, and decorate an "
                "`async def`"
            )
        self._update(self._publish, flight, value, lifetime, self._weigh(flight.key, value))

    def drop(self, flight: Flight) -> None:
        """See ``flights.Home``."""
        self._update(self._land, flight)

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
                    _log.exception("on_evict failed on %r", entry.key)

    def _set(self, key: Hashable, value: Any, lifetime: float | None, weight: int) -> Removed:
        if self.flights.by_key:
            self.flights.detach(key)
        return self._put(key, value, lifetime, weight)

    def _put(self, key: Hashable, value: Any, lifetime: float | None, weight: int) -> Removed:
        removed: Removed = self._sweep(_SWEEP_LIMIT) if self.expiry.heap else []
        entry = self.table.get(key)
        if weight > self.maxsize:
            if entry is not None:
                self._remove(entry)
            self.evicted += 1
            return [*removed, (Entry(key, value, weight), "evicted")]
        expires_at = None if lifetime is None else self.timer() + lifetime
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
        if expires_at is not None:
            self.expiry.add(entry, expires_at, len(self.table))
        for victim in evicted:
            removed.append(self._evict(victim))
        return removed

    def _evict(self, entry: Entry) -> tuple[Entry, Cause]:
        """Remove an entry that the policy has evicted."""
        del self.table[entry.key]
        self.weight -= entry.weight
        self.evicted += 1
        return entry, "evicted"

    def _remove(self, entry: Entry) -> None:
        del self.table[entry.key]
        self.weight -= entry.weight
        self.policy.remove(entry)

    def _delete(self, key: Hashable, existed: list[bool]) -> Removed:
        self.flights.detach(key)
        entry = self.table.get(key)
        if entry is not None:
            if entry.expires_at is None or entry.expires_at > self.timer():
                existed.append(True)
            self._remove(entry)
        return []

    def _clear(self) -> Removed:
        self.flights.detach_all()
        for entry in list(self.table.values()):
            self._remove(entry)
        self.expiry.clear()
        return []

    def _publish(self, flight: Flight, value: Any, lifetime: float | None, weight: int) -> Removed:
        # The comparison and the write are one step: a delete falls before both or after both.
        if not self.flights.land(flight):
            self.flights.unpublished += 1
            return []
        return self._put(flight.key, value, lifetime, weight)

    def _join(
        self, key: Hashable, scope: Scope, found: list[Entry | tuple[Flight, bool]]
    ) -> Removed:
        entry = self.table.get(key)
        if entry is not None and (entry.expires_at is None or entry.expires_at > self.timer()):
            found.append(entry)  # a load that was under way at our miss has ended
        else:
            found.append(self.flights.join(key, scope))
        return []

    def _land(self, flight: Flight) -> Removed:
        self.flights.land(flight)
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
