"""The near cache: an in-process ``LocalCache`` that the server invalidates.

A tracking connection receives the name of every changed key under the cache's prefix. It has its own
thread, so that a busy event loop cannot delay invalidations. Replies and invalidations therefore
arrive in no particular order, and these rules keep the cache correct:

1. A reader reserves the key before it sends its request, and stores the reply only if its reservation
   still exists. An invalidation removes the reservation, since the reply may predate the change.
2. Nothing is stored while the tracking connection is down. Losing it removes all entries and
   reservations.
3. A write by this process drops the key before and after its request, so the next read sees it.
4. An entry expires ``ttl`` seconds after its request was *sent*. This bounds staleness even if
   invalidations are silently lost.
5. Tagged, negative and stale entries are not stored.
6. A loader reads from the server, because its own entry would outlast an outdated copy.
"""

import threading
from collections.abc import Callable, Iterable
from time import monotonic
from typing import Any, Final

from fencepost._core import forks
from fencepost._core.aio import clock
from fencepost.cache.options import NearOptions
from fencepost.local import LocalCache

_MAX_RESERVATIONS: Final = 65_536
FORK_CHECK_INTERVAL: Final = 0.001


class NearCache(forks.PerProcess):
    """The near cache of one cache in one process. It is thread-safe.

    Args:
        options: Size, TTL and eviction policy.
        redis_key: Maps a cache key to the Redis key of its entry.
        start_tracking: Opens the tracking connection. It is called on the first reservation.
        now: Monotonic clock.
        size_of: Returns the bytes of an entry's stored form.
    """

    def __init__(
        self,
        options: NearOptions,
        redis_key: Callable[[str], str],
        start_tracking: Callable[[], None] = lambda: None,
        now: Callable[[], float] = clock,
        size_of: Callable[[Any], int] = lambda entry: len(entry.result.payload[1]),
    ) -> None:
        self.options = options
        self._size_of = size_of
        self._redis_key, self._start_tracking, self._now = redis_key, start_tracking, now
        self.drops = self.losses = 0
        self.fork_check_due = 0.0
        super().__init__()

    def _init_process_state(self) -> None:
        options = self.options
        limit, weigher = options.maxsize, None
        if (max_bytes := options.max_bytes) is not None:
            # No entry weighs less than its share, so that one limit enforces maxsize too.
            limit, share = max_bytes, -(-max_bytes // options.maxsize)

            def weigher(key: str, entry: Any) -> int:
                return max(len(key) + self._size_of(entry), share)

        self.entries: LocalCache[str, Any] = LocalCache(
            limit, options.policy, ttl=options.ttl, weigher=weigher, timer=self._now
        )
        self.get = self.entries.get
        self._lock = threading.Lock()
        self._reservations: dict[str, object] = {}
        self._cache_keys: dict[str, str] = {}  # By Redis key, for entries and reservations.
        self.listening = self._started = False

    def check_for_fork(self) -> None:
        """Drop a parent's entries, for which this process receives no invalidations.

        The system call would add a quarter to each hit, so hits skip it until ``fork_check_due``.
        An invalidation takes about that long to arrive anyway.
        """
        forks.notice()
        self.fork_check_due = monotonic() + FORK_CHECK_INTERVAL

    def reserve(self, key: str) -> object | None:
        """Reserve a key before reading it. Returns None if the reply cannot be stored."""
        if not self._started:
            with self._lock:
                started, self._started = self._started, True
            if not started:
                self._start_tracking()
        if not self.listening:
            return None
        reservation = object()
        with self._lock:
            if len(self._reservations) >= _MAX_RESERVATIONS:
                self._reservations.clear()  # Misses and failed reads leave reservations behind.
            self._reservations[key] = reservation
            self._cache_keys[self._redis_key(key)] = key
            if len(self._cache_keys) > 2 * (self.options.maxsize + len(self._reservations)):
                self._cache_keys = {
                    redis_key: cache_key
                    for redis_key, cache_key in self._cache_keys.items()
                    if cache_key in self._reservations or cache_key in self.entries
                }
        return reservation

    def store(self, key: str, reservation: object, value: Any, sent: float, ttl: float) -> bool:
        """Store a reply if its reservation still exists, and return whether it was stored.

        ``sent`` is the time of the request. The entry is kept for at most ``ttl`` more seconds.
        """
        with self._lock:
            if self._reservations.get(key) is not reservation:
                return False
            del self._reservations[key]
            ttl = min(sent + self.options.ttl - self._now(), ttl)
            if ttl <= 0:
                return False
            # A concurrent invalidation waits for the lock and then removes this entry.
            self.entries.set(key, value, ttl=ttl)
            return True

    def reopen(self) -> None:
        """Start tracking again on the next reservation, after the client was reopened."""
        self._started = False

    def drop(self, key: str) -> None:
        """Remove a key that this process is changing."""
        with self._lock:
            self._remove(key)

    def clear(self) -> None:
        """Remove all entries and reservations."""
        with self._lock:
            self._remove_all()

    def _remove(self, key: str) -> None:
        self._reservations.pop(key, None)
        self.entries.delete(key)

    def _remove_all(self) -> None:
        self._reservations.clear()
        self.entries.clear()

    def on_invalidate(self, names: Iterable[str] | None) -> None:
        """Remove the entries of changed Redis keys. None means that every key changed."""
        with self._lock:
            if names is None:
                self.drops += 1
                self._remove_all()
                return
            for name in names:
                key = self._cache_keys.get(name)
                if key is not None:
                    self.drops += 1
                    self._remove(key)

    def on_connect(self) -> None:
        """Start storing entries, because invalidations are now delivered."""
        with self._lock:
            self._remove_all()
            self.listening = True

    def on_disconnect(self) -> None:
        """Remove all entries and stop storing, because invalidations may be lost."""
        with self._lock:
            self.losses += self.listening
            self.listening = False
            self._remove_all()
            self._cache_keys.clear()

    def stats(self) -> dict[str, Any]:
        """Return the size, the tracking status, and counts of invalidations and disconnects."""
        return {
            "entries": len(self.entries),
            "listening": self.listening,
            "drops": self.drops,
            "losses": self.losses,
        }


class HotNearCache(NearCache):
    """A ``NearCache`` that accepts only the keys from the latest ``set_hot()``.

    All rules of ``NearCache`` apply. A read that is in flight when its key cools down may still be
    stored. That entry is invalidated and expires like any other.
    """

    def _init_process_state(self) -> None:
        super()._init_process_state()
        self.hot: frozenset[str] = frozenset()

    def reserve(self, key: str) -> object | None:
        """Reserve a hot key before reading it. Returns None for other keys."""
        return super().reserve(key) if key in self.hot else None

    def set_hot(self, hot: frozenset[str]) -> frozenset[str]:
        """Replace the set of hot keys, and return the keys that were added or removed."""
        before, self.hot = self.hot, hot
        for key in before - hot:  # Drop after the update, so that new reads cannot reserve the key.
            self.drop(key)
        return hot ^ before
