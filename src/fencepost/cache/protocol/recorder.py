"""Statistics and events of one cache in this process."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from typing import Final

from msgspec import Struct
from msgspec.structs import astuple

from fencepost.observe import Event, Hook, OnceAMinute, Refresh, log

_HISTORY_PER_KEY: Final = 16
_HISTORY: Final = 4096
_LOAD_TIMES: Final = 256
_COUNTERS: Final = (
    *("hits", "misses", "early", "stale", "loads", "published", "unpublished", "unreachable"),
    *("failed", "rejected_invalidated", "rejected_expired", "rejected_successor"),
    *("rejected_writing", "rejected_older", "discarded", "wait_timeouts", "server_failures"),
    *("release_failed", "ends_lost"),
)
_ADVICE: Final = {
    "uncommitted": "its loader's transaction had written; read the cache before the first write",
    "request_state": "its session already held one of its rows, with attributes or relationships "
    "that may belong to that request; read the cache before you load the row in another way",
}


class RefreshRecord(Struct, gc=False):
    """The fields of a ``Refresh`` event. The slower event is built only if it has a reader."""

    cache: str
    key: str
    began: float
    ended: float
    outcome: str
    reason: str
    revision: int | None
    token: str

    def to_event(self) -> Refresh:
        return Refresh(*astuple(self))


class CacheRecorder:
    """Collects counters, load times and the most recent refreshes.

    Args:
        hook: Receives the events.
        on_refresh: Called with the key after each refresh, which may have changed the entry.
    """

    def __init__(self, hook: Hook, on_refresh: Callable[[str], None] | None = None) -> None:
        self.hook = hook
        self.counts = Counter(dict.fromkeys(_COUNTERS, 0))
        self._on_refresh = on_refresh
        self._load_times: deque[float] = deque(maxlen=_LOAD_TIMES)
        self._history: deque[RefreshRecord] = deque(maxlen=_HISTORY)
        self._old_session_warning = OnceAMinute()
        self._unexplained = dict(_ADVICE)

    def explain_once(self, cache: str, key: str, reason: str) -> None:
        """Log the first value that is not stored for a reason which the application can remove."""
        if advice := self._unexplained.pop(reason, None):
            log.warning("cache %r did not store %r, because %s", cache, key, advice)

    def warn_old_session(self, cache: str, now: float) -> None:
        """Log, at most once per minute, that a session is too old to fill the cache."""
        if self._old_session_warning.due(now):
            log.warning(
                "cache %r did not store a value, because its loader's session is older than "
                "remember or holds rows of unknown age; close sessions sooner or increase remember",
                cache,
            )

    def emit(self, event: Event) -> None:
        """Send an event to the client's observer."""
        if self.hook.listener is not None:
            self.hook.listener(event)

    def record(self, refresh: RefreshRecord, *, aborted: bool = False) -> None:
        """Record the outcome of a refresh. Aborted loads do not count towards load times."""
        if self._on_refresh is not None:
            self._on_refresh(refresh.key)
        counter = f"rejected_{refresh.reason}" if refresh.outcome == "rejected" else refresh.outcome
        self.counts[counter] += 1
        if not aborted:
            self._load_times.append(refresh.ended - refresh.began)
        self._history.append(refresh)
        if self.hook.listener is not None:
            self.hook.listener(refresh.to_event())

    def history(self, key: str) -> tuple[Refresh, ...]:
        """Return the recent refreshes of a key, oldest first."""
        refreshes = [refresh for refresh in self._history.copy() if refresh.key == key]
        return tuple(refresh.to_event() for refresh in refreshes[-_HISTORY_PER_KEY:])

    def load_time(self, quantile: float) -> float:
        """Return a quantile of the recent load times, in seconds."""
        times = sorted(self._load_times)
        return times[min(int(quantile * len(times)), len(times) - 1)] if times else 0.0
