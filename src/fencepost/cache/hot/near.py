"""A near cache that stores only hot keys.

All rules of ``NearCache`` apply. A read that is in flight when its key cools down may still be stored.
That entry is invalidated and expires like any other.
"""

from __future__ import annotations

from collections.abc import Callable

from fencepost._core.aio import clock
from fencepost.cache.near import NearCache
from fencepost.cache.options import HotOptions, NearOptions

Rates = dict[str, tuple[int, int]]
"""Reads and writes per second of each hot key."""


def mostly_read(rates: Rates, share: float) -> frozenset[str]:
    """Return the keys for which at least the fraction ``share`` of calls are reads."""
    return frozenset(
        key for key, (reads, writes) in rates.items() if reads >= share * (reads + writes)
    )


class HotNearCache(NearCache):
    """A ``NearCache`` that accepts only the keys from the latest ``set_hot()``."""

    def __init__(
        self,
        options: HotOptions,
        redis_key: Callable[[str], str],
        start_tracking: Callable[[], None] = lambda: None,
        now: Callable[[], float] = clock,
    ) -> None:
        self._read_share = options.read_share
        super().__init__(options.near or NearOptions(), redis_key, start_tracking, now)

    def _init_process_state(self) -> None:
        super()._init_process_state()
        self.hot: frozenset[str] = frozenset()

    def reserve(self, key: str) -> object | None:
        """Reserve a hot key before reading it. Returns None for other keys."""
        return super().reserve(key) if key in self.hot else None

    def set_hot(self, rates: Rates) -> tuple[set[str], set[str]]:
        """Replace the set of hot keys, and return the keys that were added and removed."""
        hot = mostly_read(rates, self._read_share)
        before, self.hot = self.hot, hot
        for key in before - hot:  # Drop after the update, so that new reads cannot reserve the key.
            self.drop(key)
        return set(hot - before), set(before - hot)
