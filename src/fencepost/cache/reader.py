"""``cache.reader``: a hit in the process is one look into a dict.

What makes a hit dear is the machine's clock, and counting it. So a thread ticks 20 times a second, and says which
moment will not have come by its next tick. What is held beyond that moment, and was hit as often as its policy
counts, is *ready* until then: it is given with no further look, and a change takes it out as it takes it out of
what is held. Each tick empties what is ready. What is about to end, not held, or counted for ``client.hotkeys``
goes through ``get``.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from fencepost._core.aio import clock
from fencepost._core.forks import PerProcess
from fencepost.cache.options import near_will_do
from fencepost.cache.protocol.freshness import tag_names
from fencepost.local.s3fifo import SATURATION

if TYPE_CHECKING:
    from fencepost.cache.aio import AsyncCache
    from fencepost.cache.near import Copy, Near
    from fencepost.cache.options import Asking
    from fencepost.cache.sync import Cache

T = TypeVar("T")
TICK: Final = 0.05
"""Seconds between two looks at the machine's clock."""


class Ticks(PerProcess):
    """A clock that costs nothing to read; one a process."""

    __slots__ = ("_lock", "soon", "trusting")

    def __init__(self) -> None:
        self.trusting: deque[Near] = deque()  # who has something ready
        super().__init__()

    def _begin(self) -> None:
        """Nobody sets it: until ``start`` everything has ended."""
        self._lock = threading.Lock()
        self.soon = math.inf

    def start(self) -> None:
        """Have it set from now on, if it is not."""
        if self.soon == math.inf:
            with self._lock:
                if self.soon == math.inf:
                    thread = threading.Thread(
                        target=self._main, name="fencepost-ticks", daemon=True
                    )
                    thread.start()
                    self.soon = clock() + 2 * TICK

    def _main(self) -> None:
        while True:
            time.sleep(TICK)
            self.tick()

    def tick(self) -> None:
        """Set it, and have everything looked at once more."""
        self.soon = clock() + 2 * TICK
        # After that: what is made ready from now on lasts beyond the next tick.
        for _ in range(len(self.trusting)):
            self.trusting.popleft().look_again()


TICKS: Final = Ticks()


def _checked(cache: AsyncCache[Any] | Cache[Any], how: Asking) -> Asking:
    """How all reads ask: refused now rather than at the first one, with tags that can be read again."""
    if "tags" in how:
        how = {**how, "tags": tag_names(how["tags"])}
    cache._ask(**how)  # noqa: SLF001
    near_will_do(how.get("consistency", "near"))
    return how


def _finder(cache: AsyncCache[Any] | Cache[Any], near: Near) -> Callable[[str], Copy | None]:
    """Finds what is held and not ready; None: it is for ``get``."""
    ticks = TICKS

    def find(key: str) -> Copy | None:
        held = near.shared.get(key)
        if held is None or held.ends <= ticks.soon or cache._tap is not None:  # noqa: SLF001
            ticks.start()  # not before: a factory begins no thread, and a fork ends it
            return None
        if held.freq < SATURATION:
            held.freq += 1
        else:
            near.trust(key, ticks)
        return held.value  # type: ignore[no-any-return]

    return find


def read_sync(cache: Cache[T], load: Callable[..., Any], how: Asking) -> Callable[[str], T | None]:
    """See ``AsyncCache.reader``."""
    how = _checked(cache, how)

    def ask(key: str) -> T | None:
        return cache.get(key, partial(load, key), **how)

    near = cache._near  # noqa: SLF001
    if near is None or how:
        return ask
    ready, find = near.ready, _finder(cache, near)

    def read(key: str) -> Any:
        try:
            return ready[key]
        except KeyError:
            held = find(key)
        return ask(key) if held is None else held.value

    return read


def read_async(
    cache: AsyncCache[T], load: Callable[..., Any], how: Asking
) -> Callable[[str], Coroutine[Any, Any, T | None]]:
    """See ``AsyncCache.reader``."""
    how = _checked(cache, how)

    def ask(key: str) -> Coroutine[Any, Any, T | None]:
        return cache.get(key, partial(load, key), **how)

    near = cache._near  # noqa: SLF001
    if near is None or how:
        return ask
    ready, find = near.ready, _finder(cache, near)

    async def read(key: str) -> Any:
        try:
            return ready[key]
        except KeyError:
            held = find(key)
        return await ask(key) if held is None else held.value

    return read
