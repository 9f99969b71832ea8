"""Keeps a failing loader from being called on every read."""

from __future__ import annotations

from collections import OrderedDict
from types import TracebackType
from typing import Final, NamedTuple

_MAX_KEYS: Final = 1024
_MIN_RETRY_DELAY: Final = 1.0


class _Failure(NamedTuple):
    at: float
    error: Exception | None
    traceback: TracebackType | None  # Restored on each raise, so that it does not keep growing.


class RecentFailures:
    """The last failed refresh of each key. Exceptions are kept for ``error_ttl`` seconds."""

    def __init__(self, error_ttl: float) -> None:
        self._error_ttl = error_ttl
        self._by_key: OrderedDict[str, _Failure] = OrderedDict()

    def add(self, key: str, now: float, error: Exception | None = None) -> None:
        """Record that a refresh cached nothing. ``error`` is the loader's exception, if any."""
        if not self._error_ttl:
            error = None  # Its traceback would keep the loader's resources alive.
        while len(self._by_key) >= _MAX_KEYS:
            self._by_key.popitem(last=False)
        self._by_key[key] = _Failure(now, error, None if error is None else error.__traceback__)

    def discard(self, key: str) -> None:
        """Allow a key to be loaded immediately."""
        self._by_key.pop(key, None)

    def clear(self) -> None:
        """Allow every key to be loaded immediately."""
        self._by_key.clear()

    def backing_off(self, key: str, now: float) -> bool:
        """Return whether a caller that has a usable value should skip refreshing it."""
        failure = self._by_key.get(key)
        if failure is None:
            return False
        delay = self._error_ttl if failure.error is not None else 0.0
        return now < failure.at + max(delay, _MIN_RETRY_DELAY)

    def raise_recent(self, key: str, now: float) -> None:
        """Raise the loader's exception again if it is less than ``error_ttl`` seconds old."""
        failure = self._by_key.get(key)
        if failure is not None and failure.error is not None and now < failure.at + self._error_ttl:
            raise failure.error.with_traceback(failure.traceback)
