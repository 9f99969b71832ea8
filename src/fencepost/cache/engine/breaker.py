"""A circuit breaker: a server that does not answer is not asked by every caller, each for its budget.

After some failures in a row it opens: callers are told at once. Now and then one of them is let
through to probe; when the server answers, everybody asks it again.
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
    """Counts failures in a row; thread-safe.

    Args:
        failures: So many open it.
    """

    def __init__(self, failures: int = FAILURES) -> None:
        self._most = failures
        super().__init__()

    def _begin(self) -> None:
        self._lock = threading.Lock()
        self.failures = 0
        self._probe_at = 0.0

    @property
    def open(self) -> bool:
        """Whether callers are told at once."""
        return self.failures >= self._most

    def admits(self, now: float) -> bool:
        """Whether a call may go to the server; a probe is one that may while it is open."""
        if self.failures < self._most:
            return True
        with self._lock:
            if self.failures >= self._most:
                if now < self._probe_at:
                    return False
                self.failures += 1
                self._probe_at = now + _PROBES.delay(self.failures - self._most, 0.5)
        return True

    def failed(self, now: float, chance: float) -> bool:
        """A call could not reach the server; whether it opened the breaker."""
        with self._lock:
            if self.failures >= self._most:
                return False  # a caller from before, or a probe
            self.failures += 1
            self._probe_at = now + _PROBES.delay(0, chance)
            return self.failures == self._most

    def answered(self) -> bool:
        """The server answered; whether that closed the breaker."""
        with self._lock:
            was_open, self.failures = self.open, 0
        return was_open


class Breakers:
    """One for each server that does not answer: a node of a cluster keeps nobody from the others.

    Args:
        server_of: Tells which one has a key.
    """

    def __init__(self, server_of: Callable[[str], Any]) -> None:
        self._server_of = server_of
        self.failing: dict[Any, tuple[Breaker, str]] = {}
        """By their servers, each with a key that is there."""

    @property
    def open(self) -> bool:
        """Whether callers of some keys are told at once."""
        return any(breaker.open for breaker, _ in [*self.failing.values()])

    def admits(self, key: str, now: float) -> bool:
        """See ``Breaker.admits``."""
        found = self.failing.get(self._server_of(key))
        return found is None or found[0].admits(now)

    def failed(self, keys: Iterable[str], now: float, chance: float) -> bool:
        """The servers of these keys could not be reached; whether that opened a breaker."""
        servers = {self._server_of(key): key for key in keys}
        found = [self.failing.setdefault(at, (Breaker(), key)) for at, key in servers.items()]
        opened = [breaker.failed(now, chance) for breaker, _ in found]
        return any(opened)

    def answered(self, key: str) -> bool:
        """The server of a key answered; whether that closed the last open breaker."""
        was_open, here = self.open, self._server_of(key)
        for server, (_, one) in [*self.failing.items()]:
            if server == here or self._server_of(one) != server:  # or another one took its place
                self.failing.pop(server, None)
        return was_open and not self.open
