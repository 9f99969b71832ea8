"""A circuit breaker, which keeps an unresponsive server from costing every caller a timeout.

It opens after several consecutive failures. While it is open, only occasional probes reach the
server. Any reply closes it.
"""

from __future__ import annotations

import threading
from typing import Final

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
