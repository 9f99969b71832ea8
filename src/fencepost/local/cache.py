"""The public interface of the in-process cache.

A hit takes no lock. It finds the entry in a dict and increments a counter, or appends to a buffer
if the policy needs the order of hits. Every other operation goes through ``Store``.
"""

import functools
import time
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass
from typing import Any, Final, Literal, overload

from fencepost._core import validate
from fencepost._core.validate import Duration
from fencepost.errors import Refused
from fencepost.local.decorator import Cached, decorate
from fencepost.local.entry import Entry, Policy
from fencepost.local.lfu import Lfu
from fencepost.local.lru import Lru
from fencepost.local.s3fifo import SATURATION, S3Fifo
from fencepost.local.store import Cause, Store
from fencepost.local.wtinylfu import WTinyLfu

PolicyName = Literal["s3fifo", "lru", "lfu", "wtinylfu"]
POLICIES: Final[dict[str, type[Policy]]] = {
    "s3fifo": S3Fifo,
    "lru": Lru,
    "lfu": Lfu,
    "wtinylfu": WTinyLfu,
}
UNSET: Final[Any] = object()
_HIT_BUFFER_SIZE: Final = 64  # Hits to buffer before the policy receives them.


@dataclass(frozen=True, slots=True)
class LocalStats:
    """Statistics of a ``LocalCache``. Free-threaded Python may undercount hits."""

    hits: int | None  # None if hits are not counted.
    misses: int
    loads: int  # Successful loads.
    load_errors: int
    unpublished: int  # Loads whose result was not stored, for example because the key was deleted.
    evicted: int
    expired: int
    entries: int
    weight: int

    @property
    def hit_ratio(self) -> float | None:
        """Hits divided by reads. It is 0 before the first read, or None if hits are not counted."""
        if self.hits is None:
            return None
        return self.hits / (self.hits + self.misses) if self.hits + self.misses else 0.0


class LocalCache[K: Hashable, V]:
    """A bounded in-process cache that any number of threads and event loops can share.

    Keys are compared as in a dict. Values are stored by reference and are not copied.

    Args:
        maxsize: The maximum number of entries, or their total weight if there is a ``weigher``.
        policy: ``"s3fifo"`` suits most workloads. ``"wtinylfu"`` adapts to the workload but has
            slower hits. ``"lfu"`` favours steadily popular keys, and ``"lru"`` recent ones.
            ``fencepost simulate`` compares them on a trace.
        ttl: The default lifetime of an entry, in seconds or as a ``timedelta``. None never expires.
        weigher: Returns the weight of a key and value as a positive integer. An entry that is
            heavier than ``maxsize`` is not stored.
        on_evict: Called with the key, the value and ``"evicted"`` or ``"expired"``. It runs after
            the removal, in the thread that caused it. Its exceptions are logged.
        timer: The clock for TTLs, in seconds.
        count_hits: Whether to count hits, which makes them slightly slower. ``lru`` and
            ``wtinylfu`` always count them.
        takeover_after: The age at which a load is presumed to hang. One waiting caller then
            starts another load of the key. With None, callers wait indefinitely.

    Raises:
        Refused: An option is invalid.
    """

    __slots__ = (
        "__weakref__", "_buffer", "_counts", "_hits", "_misses", "_saturation", "_store", "_table", "_timer", "_ttl",
    )  # fmt: skip

    def __init__(
        self,
        maxsize: int,
        policy: PolicyName = "s3fifo",
        *,
        ttl: Duration | None = None,
        weigher: Callable[[K, V], int] | None = None,
        on_evict: Callable[[K, V, Cause], None] | None = None,
        timer: Callable[[], float] = time.monotonic,
        count_hits: bool = False,
        takeover_after: Duration | None = 30.0,
    ) -> None:
        validate.integer("maxsize", maxsize, 1)
        validate.choice("policy", policy, POLICIES)
        self._ttl = _optional_seconds("ttl", ttl)
        takeover = _optional_seconds("takeover_after", takeover_after)
        self._store = Store(maxsize, POLICIES[policy](maxsize), weigher, on_evict, timer, takeover)
        self._saturation = POLICIES[policy].saturation
        # Direct references save attribute lookups on a hit.
        self._table, self._buffer, self._timer = self._store.table, self._store.buffer, timer
        self._hits = self._misses = 0
        self._counts = count_hits or not self._saturation
        if self._counts:
            variant = _Counting if self._saturation else _Ordered
            self.__class__ = _specialize(variant, type(self))  # type: ignore[arg-type]

    @property
    def maxsize(self) -> int:
        """The maximum number of entries, or their maximum total weight."""
        return self._store.maxsize

    @property
    def table(self) -> dict[Hashable, Entry]:
        """The entries by key, for callers that inline ``get``.

        Such a caller must check ``expires_at``, increment ``freq`` up to ``SATURATION`` and then
        read ``value``. The dict is empty if this cache needs more work than that on a hit.
        """
        return self._table if self._saturation == SATURATION and type(self) is LocalCache else {}

    @overload
    def get(self, key: K) -> V | None: ...
    @overload
    def get[D](self, key: K, default: D) -> V | D: ...
    def get(self, key: K, default: Any = None) -> Any:
        """Return the value of ``key``, or ``default`` if it is missing or expired."""
        try:
            entry = self._table[key]
        except KeyError:
            self._misses += 1
            return default
        # Read the expiry before the value. Store._put writes them in the opposite order.
        if entry.expires_at is not None and entry.expires_at <= self._timer():
            return self._miss_expired(entry, default)
        if entry.freq < self._saturation:
            entry.freq += 1
        return entry.value

    def set(self, key: K, value: V, *, ttl: Duration | None = UNSET) -> None:
        """Store a value, and prevent loads in progress from overwriting it.

        Args:
            key: Any hashable object.
            value: Any object. It is not copied.
            ttl: The entry's lifetime, or None for no expiry. Defaults to the cache's ``ttl``.

        Raises:
            Refused: The TTL is not positive, or the weigher returned an invalid weight.
        """
        lifetime = self._ttl if ttl is UNSET else _optional_seconds("ttl", ttl)
        self._store.set(key, value, lifetime)

    def delete(self, key: K) -> bool:
        """Remove a key and return whether it was cached. Loads in progress will not store it."""
        return self._store.delete(key)

    def clear(self) -> None:
        """Remove all entries. Loads in progress will not store their results."""
        self._store.clear()

    def expire(self) -> None:
        """Remove all expired entries now. Otherwise each write removes a few of them."""
        self._store.sweep()

    def get_or_load(self, key: K, load: Callable[[], V], *, ttl: Duration | None = UNSET) -> V:
        """Return the value of ``key``, and load it on a miss. Concurrent threads share one load.

        Args:
            key: Any hashable object.
            load: Returns the value. If it raises, all waiters get the error and nothing is stored.
            ttl: The entry's lifetime, or None for no expiry. Defaults to the cache's ``ttl``.

        Raises:
            RuntimeError: The loader requested its own key.
            Refused: The loader returned a generator or a coroutine.
        """
        found: Any = self.get(key, UNSET)
        if found is not UNSET:
            return found  # type: ignore[no-any-return]
        lifetime = self._ttl if ttl is UNSET else _optional_seconds("ttl", ttl)
        return self._store.flights.load(key, load, lifetime)  # type: ignore[no-any-return]

    async def aget_or_load(
        self, key: K, load: Callable[[], Awaitable[V] | V], *, ttl: Duration | None = UNSET
    ) -> V:
        """Return the value of ``key``, and load it on a miss. Tasks of one loop share one load.

        The load runs in its own task, so cancelling one caller does not affect the others.

        Args:
            key: Any hashable object.
            load: Returns the value or an awaitable of it.
            ttl: The entry's lifetime, or None for no expiry. Defaults to the cache's ``ttl``.
        """
        found: Any = self.get(key, UNSET)
        if found is not UNSET:
            return found  # type: ignore[no-any-return]
        lifetime = self._ttl if ttl is UNSET else _optional_seconds("ttl", ttl)
        return await self._store.flights.aload(key, load, lifetime)  # type: ignore[no-any-return]

    def cached[**P, R](
        self,
        *,
        key: Callable[..., Hashable] | None = None,
        ttl: Duration | None = UNSET,
        values: Literal["shared", "copied"] = "shared",
    ) -> Callable[[Callable[P, R]], Cached[P, R]]:
        """Return a decorator that caches the results of a sync or async function.

        Calls share an entry if their bound arguments have the same values and types. So ``f(1)``
        and ``f(x=1)`` share one, while ``f(1.0)`` and ``f(True)`` each have their own. The
        decorated function has the methods ``invalidate``, ``clear``, ``key`` and ``uncached``.

        Args:
            key: Computes a hashable key from the arguments. Use it for unhashable arguments.
            ttl: A result's lifetime, or None for no expiry. Defaults to the cache's ``ttl``.
            values: ``"shared"`` returns the same object to all callers, as ``functools.lru_cache``
                does. Use ``"copied"`` to return deep copies if callers modify the result.
        """
        copied = validate.choice("values", values, ("shared", "copied")) == "copied"
        lifetime = self._ttl if ttl is UNSET else _optional_seconds("ttl", ttl)
        return lambda fn: decorate(fn, self, self._store, key=key, lifetime=lifetime, copied=copied)

    def stats(self) -> LocalStats:
        """Return a snapshot of the cache's counters and size."""
        store, flights = self._store, self._store.flights
        return LocalStats(
            hits=self._hits if self._counts else None,
            misses=self._misses,
            loads=flights.loads,
            load_errors=flights.errors,
            unpublished=flights.unpublished,
            evicted=store.evicted,
            expired=store.expired,
            entries=len(self._table),
            weight=store.weight,
        )

    def __contains__(self, key: object) -> bool:
        """Return whether ``key`` is cached and not expired. This does not count as a read."""
        entry = self._table.get(key)
        return entry is not None and self._store.is_live(entry)

    def __len__(self) -> int:
        """Return the number of entries, including expired ones that are not yet removed."""
        return len(self._table)

    def __repr__(self) -> str:
        store = self._store
        return f"LocalCache({type(store.policy).__name__}, {store.weight} of {store.maxsize})"

    def _miss_expired(self, entry: Entry, default: Any) -> Any:
        self._misses += 1
        self._store.remove_expired(entry)
        return default


class _Counting[K: Hashable, V](LocalCache[K, V]):
    """The variant that counts hits."""

    __slots__ = ()

    def get(self, key: K, default: Any = None) -> Any:
        try:
            entry = self._table[key]
        except KeyError:
            self._misses += 1
            return default
        if entry.expires_at is not None and entry.expires_at <= self._timer():
            return self._miss_expired(entry, default)
        if entry.freq < self._saturation:
            entry.freq += 1
        self._hits += 1
        return entry.value


class _Ordered[K: Hashable, V](LocalCache[K, V]):
    """The variant for policies that need the order of hits."""

    __slots__ = ()

    def get(self, key: K, default: Any = None) -> Any:
        try:
            entry = self._table[key]
        except KeyError:
            self._misses += 1
            return default
        if entry.expires_at is not None and entry.expires_at <= self._timer():
            return self._miss_expired(entry, default)
        self._hits += 1
        buffer = self._buffer
        buffer.append(entry)
        if len(buffer) >= _HIT_BUFFER_SIZE:
            self._store.flush_hits()
        return entry.value


@functools.cache
def _specialize(variant: type[Any], base: type[Any]) -> Any:
    """Return a class that adds a ``get`` variant to ``LocalCache`` or to a user's subclass."""
    return (
        variant if base is LocalCache else type(base.__name__, (base, variant), {"__slots__": ()})
    )


def _optional_seconds(name: str, duration: Duration | None) -> float | None:
    if duration is None:
        return None
    seconds = validate.seconds(name, duration)
    if not seconds:
        raise Refused(f"{name} must be positive, got {duration!r}; use None for no limit")
    return None if seconds == float("inf") else float(seconds)
