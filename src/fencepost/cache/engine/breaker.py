"""Backing off from a failing server or a failing source.

``Breakers`` has a circuit breaker for each server. ``RecentFailures`` keeps a failing loader from being
called on every read.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Any, Final, NamedTuple

from fencepost._core.breaker import FAILURES, Breaker

_MAX_KEYS: Final = 1024
_MIN_RETRY_DELAY: Final = 1.0


class Breakers:
    """One breaker per failing server, so that one cluster node does not block the others.

    Args:
        server_of: Returns the server that stores a key.
        failures: The consecutive failures that open a breaker.
    """

    def __init__(self, server_of: Callable[[str], Any], failures: int = FAILURES) -> None:
        self._server_of = server_of
        self._failures = failures
        self.failing: dict[Any, tuple[Breaker, str]] = {}
        """The breaker of each failing server, and one of its keys to detect a failover."""

    @property
    def open(self) -> bool:
        """Whether any breaker is open."""
        return any(breaker.open for breaker, _ in [*self.failing.values()])

    def admits(self, key: str, now: float) -> bool:
        """Return whether a call for ``key`` may go to its server."""
        found = self.failing.get(self._server_of(key))
        return found is None or found[0].admits(now)

    def failed(self, keys: Iterable[str], now: float, chance: float) -> bool:
        """Record a failure of the servers of these keys, and return whether a breaker opened."""
        servers = {self._server_of(key): key for key in keys}
        found = [
            self.failing.setdefault(server, (Breaker(self._failures), key))
            for server, key in servers.items()
        ]
        opened = [breaker.failed(now, chance) for breaker, _ in found]
        return any(opened)

    def succeeded(self, key: str) -> bool:
        """Record a reply for a key, and return whether that closed the last open breaker."""
        was_open, replied = self.open, self._server_of(key)
        for server, (_, sample) in [*self.failing.items()]:
            # It recovered or was replaced.
            if server == replied or self._server_of(sample) != server:
                self.failing.pop(server, None)
        return was_open and not self.open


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
