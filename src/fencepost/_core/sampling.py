"""Sample cache accesses for hot-key detection.

A sampler selects each access with a probability of 1 in ``every``. It draws the distance to the
next sample from a geometric distribution, so a skipped access costs one subtraction. Concurrent
threads can lose a subtraction, which affects all keys equally.
"""

import math
import random
import threading
import weakref
from collections.abc import Callable
from typing import Any, Protocol
from uuid import UUID

_KEY_TYPES = (str, int, UUID)


class Sampled(Protocol):
    """A cache or like cache whose accesses can be sampled."""

    _sampler: Sampler | None

    def _set_hot_keys(self, calls: dict[str, tuple[int, int]]) -> dict[str, str]:
        """Replace the set of hot keys, and return the action taken for each key.

        ``calls`` maps each hot key to its reads and writes per second.
        """


class Sampler:
    """Samples the accesses to one cache.

    Args:
        label: The cache's name in reports, such as ``cache:products``.
        every: The average number of accesses per sample.
        record: Receives the label, the key and whether the access is a write.
    """

    __slots__ = ("_record", "_scale", "label", "left")

    def __init__(self, label: str, every: int, record: Callable[[str, str, bool], None]) -> None:
        self.label, self._record = label, record
        self._scale = 1 / math.log1p(-1 / every) if every > 1 else 0.0
        self.left = self._draw()

    def _draw(self) -> int:
        return int(math.log1p(-random.random()) * self._scale) if self._scale else 0

    def sample(self, key: Any, write: bool = False) -> None:
        """Record this access as a sample."""
        self.left = self._draw()
        if isinstance(key, _KEY_TYPES):
            self._record(self.label, str(key), write)

    def count(self, key: Any, write: bool = False) -> None:
        """Count an access, and record it if it is selected."""
        self.left -= 1
        if self.left < 0:
            self.sample(key, write)


class Samplers:
    """The caches of one client, with a switch that turns sampling on or off for all of them."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._caches: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
        self._factory: Callable[[str], Sampler] | None = None

    def add(self, cache: Sampled, label: str) -> Sampler | None:
        """Register a cache and return its sampler, or None while sampling is off."""
        with self._lock:
            self._caches[cache] = label
            return None if self._factory is None else self._factory(label)

    def open(self, factory: Callable[[str], Sampler]) -> None:
        """Start sampling all current and future caches."""
        self._set(factory)

    def close(self) -> None:
        """Stop sampling."""
        self._set(None)

    def _set(self, factory: Callable[[str], Sampler] | None) -> None:
        with self._lock:
            self._factory = factory
            for cache, label in list(self._caches.items()):
                cache._sampler = None if factory is None else factory(label)  # noqa: SLF001

    def set_hot_keys(
        self, hot: dict[str, dict[str, tuple[int, int]]]
    ) -> dict[tuple[str, str], str]:
        """Pass each cache its hot keys, and return the actions taken by label and key.

        A cache whose label is missing from ``hot`` has no hot keys.
        """
        with self._lock:
            caches = list(self._caches.items())
        return {
            (label, key): action
            for cache, label in caches
            for key, action in cache._set_hot_keys(hot.get(label, {})).items()  # noqa: SLF001
        }

    def forget(self) -> None:
        """Stop sampling in a forked child, which has no reporting thread."""
        self._lock = threading.Lock()
        self.close()
