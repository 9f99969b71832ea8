"""Statistics and events of one cache in this process."""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from typing import Final

from fencepost.observe import Event, Hook, Refresh

_HISTORY_PER_KEY: Final = 16
_HISTORY_KEYS: Final = 1024
_LOAD_TIMES: Final = 256
_COUNTERS: Final = (
    *("hits", "misses", "early", "stale", "loads", "published", "unpublished", "unreachable"),
    *("failed", "rejected_invalidated", "rejected_expired", "rejected_successor"),
    *("rejected_writing", "rejected_older", "discarded", "wait_timeouts", "server_failures"),
    *("release_failed", "ends_lost"),
)


class CacheRecorder:
    """Collects counters, load times and the recent refreshes of each key.

    Args:
        hook: Receives the events.
        on_refresh: Called with the key after each refresh, which may have changed the entry.
    """

    def __init__(self, hook: Hook, on_refresh: Callable[[str], None] | None = None) -> None:
        self.hook = hook
        self.counts = Counter(dict.fromkeys(_COUNTERS, 0))
        self._on_refresh = on_refresh
        self._load_times: deque[float] = deque(maxlen=_LOAD_TIMES)
        self._history: OrderedDict[str, tuple[Refresh, ...]] = OrderedDict()

    def emit(self, event: Event) -> None:
        """Send an event to the client's observer."""
        if self.hook.listener is not None:
            self.hook.listener(event)

    def record(self, event: Refresh, *, aborted: bool = False) -> None:
        """Record the outcome of a refresh. Aborted loads do not count towards load times."""
        if self._on_refresh is not None:
            self._on_refresh(event.key)
        counter = f"rejected_{event.reason}" if event.verdict == "rejected" else event.verdict
        self.counts[counter] += 1
        if not aborted:
            self._load_times.append(event.read_ended - event.read_began)
        self._history[event.key] = (*self.history(event.key), event)[-_HISTORY_PER_KEY:]
        if len(self._history) > _HISTORY_KEYS:
            self._history.popitem(last=False)
        self.emit(event)

    def history(self, key: str) -> tuple[Refresh, ...]:
        """Return the recent refreshes of a key, oldest first."""
        return self._history.get(key, ())

    def load_time(self, quantile: float) -> float:
        """Return a quantile of the recent load times, in seconds."""
        times = sorted(self._load_times)
        return times[min(int(quantile * len(times)), len(times) - 1)] if times else 0.0
