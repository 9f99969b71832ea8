"""Rounds of hits, for ``site_functions`` and ``site_django``."""

import asyncio
import itertools
import sys
from collections.abc import Callable

from benches.clients import Round, RunRound, in_threads

TTL = 3600
KEYS = 40
PER_LIST = 20
VALUE = {"id": 7, "name": "Oak desk", "price": 249.5, "tags": ["office", "wood"]}
_loads = []


def load[T](value: T) -> T:
    """Return a value, as the work that a hit saves."""
    _loads.append(value)
    return value


async def hit_rounds(call: Callable[[int], object], expected: object, *, is_peer: bool) -> RunRound:
    """Fill the cache, and return rounds that check each result and fail after any further load.

    ``call`` gets the numbers below ``KEYS`` in turn.
    """
    numbers = itertools.cycle(range(KEYS))

    def checked() -> None:
        assert call(next(numbers)) == expected

    for _ in range(KEYS):
        await asyncio.to_thread(checked)
    assert not (is_peer and "fencepost" in sys.modules)  # Its listeners could slow the peer down.
    _loads.clear()
    repeat = in_threads(checked, 1)

    async def run(seconds: float) -> Round:
        result = await repeat(seconds)
        assert not _loads
        return result

    return run
