"""A circuit breaker, which keeps an unresponsive server from costing every caller a timeout.

It opens after several consecutive failures. While it is open, only occasional probes reach the
server. Any reply closes it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from typing import Any, Final

from fencepost._core.backoff import Backoff
from fencepost._core.forks import PerProcess

_PROBES: Final = Backoff(0.2, 5.0)
FAILURES: Final = 3


class Breaker(PerProcess):
    """A thread-safe circuit breaker that opens after ``failures`` consecutive failures."""

    def __init__(self, failures: int = FAILURES) -> None:
        self._threshold = failures
        super().__init__()

    def _init_process_state(self) -> None:
        self._lock = threading.Lock()
        self.failures = 0
        self._probe_at = 0.0

    @property
    def open(self) -> bool:
        """Whether calls are being blocked."""
        return self.failures >= self._threshold

    def admits(self, now: float) -> bool:
        """Return whether a call may go to the server, normally or as a probe."""
        if self.failures < self._threshold:
            return True
        with self._lock:
            if self.failures >= self._threshold:
                if now < self._probe_at:
                    return False
                self.failures += 1
                self._probe_at = now + _PROBES.delay(self.failures - self._threshold, 0.5)
        return True

    def failed(self, now: float, chance: float) -> bool:
        """Record a failure, and return whether it opened the breaker. ``chance`` adds jitter."""
        with self._lock:
            if self.failures >= self._threshold:
                return False  # A probe failed, or a call from before the breaker opened.
            self.failures += 1
            self._probe_at = now + _PROBES.delay(0, chance)
            return self.failures == self._threshold

    def succeeded(self) -> bool:
        """Record a reply, and return whether it closed the breaker."""
        with self._lock:
            was_open, self.failures = self.open, 0
        return was_open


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
