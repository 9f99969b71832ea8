"""Synthetic cache traces with known outcomes."""

from __future__ import annotations

import bisect
import itertools
import random
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from fencepost.local import LocalCache

ALL = ("s3fifo", "lru", "lfu", "wtinylfu")


def zipf(keys: int, seed: int, exponent: float = 1.0) -> Callable[[], int]:
    """Return a function that draws Zipf-distributed ranks, starting at 0."""
    weights = list(itertools.accumulate(1 / rank**exponent for rank in range(1, keys + 1)))
    rng = random.Random(seed)
    return lambda: bisect.bisect(weights, rng.random() * weights[-1])


def shifting(keys: int, length: int, every: int, seed: int) -> Iterator[int]:
    """Yield Zipf-distributed keys, and switch to a new key set after ``every`` requests."""
    draw = zipf(keys, seed)
    for number in range(length):
        yield draw() + number // every * keys


def scanned(hot: int, scan: int, length: int, seed: int) -> Iterator[int]:
    """Yield uniformly drawn hot keys, each followed by ``scan`` single-use keys."""
    rng = random.Random(seed)
    for number in range(length):
        yield rng.randrange(hot)
        for offset in range(scan):
            yield 10**9 + number * scan + offset


def ratio(cache: LocalCache[Any, Any], trace: Iterable[Any]) -> float:
    """Replay a trace through a cache and return the hit ratio."""
    hits = requests = 0
    for key in trace:
        requests += 1
        if cache.get(key):
            hits += 1
        else:
            cache.set(key, True)
    return hits / requests


class PlainLfu:
    """LFU without aging, used as a negative control."""

    def __init__(self, maxsize: int) -> None:
        self.maxsize = maxsize
        self.counts: dict[Any, int] = {}

    def hit(self, key: Any) -> bool:
        if key in self.counts:
            self.counts[key] += 1
            return True
        if len(self.counts) >= self.maxsize:
            del self.counts[min(self.counts, key=self.counts.__getitem__)]
        self.counts[key] = 1
        return False


def recent(length: int, within: int, seed: int) -> Iterator[int]:
    """Yield each key twice, at most ``within`` new keys apart, so that only recency helps."""
    rng = random.Random(seed)
    due: dict[int, list[int]] = {}
    for number in range(length):
        yield number
        due.setdefault(number + rng.randint(1, within), []).append(number)
        yield from due.pop(number, ())
