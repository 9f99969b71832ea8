"""The base class of events and the hook that delivers them."""

import logging
import math
from collections.abc import Callable
from dataclasses import dataclass

__all__ = ["Event", "Hook", "LogLimit", "OnceAMinute", "log"]

log = logging.getLogger("fencepost")


class LogLimit:
    """Limits each kind of log message to ``times`` per ``interval`` seconds.

    Racing threads may exceed the limit slightly. Keys are kept, so they must not come from requests.
    """

    __slots__ = ("_interval", "_times", "_windows")

    def __init__(self, times: int = 1, interval: float = 60.0) -> None:
        self._times, self._interval = times, interval
        self._windows: dict[object, tuple[float, int]] = {}

    def due(self, now: float, key: object = None) -> bool:
        """Count a message of the kind ``key``, and return whether to log it."""
        return self.suffix(now, key) is not None

    def suffix(self, now: float, key: object = None) -> str | None:
        """Count a message, and return the text to append to it, or None to suppress it."""
        end, count = self._windows.get(key, (-math.inf, 0))
        end, count = (end, count + 1) if now < end else (now + self._interval, 1)
        self._windows[key] = end, count
        if count == self._times > 1:
            return " (similar messages are suppressed for up to a minute)"
        return "" if count <= self._times else None


OnceAMinute = LogLimit


@dataclass(frozen=True, slots=True)
class Event:
    """The base class of all events."""


class Hook:
    """The listeners of one client.

    Callers check that ``listener`` is not None before they build an event, so events cost nothing
    when there is no listener.
    """

    __slots__ = ("_failed", "listener")

    def __init__(self, listener: Callable[[Event], None] | None = None) -> None:
        self._failed: set[type[Event]] = set()
        self.listener: Callable[[Event], None] | None = None
        if listener is not None:
            self.listen(listener)

    def listen(self, listener: Callable[[Event], None]) -> None:
        """Add a listener, which runs after those that were added earlier."""
        before = self.listener

        def safely(event: Event) -> None:
            if before is not None:
                before(event)
            try:
                listener(event)
            except Exception:
                if type(event) not in self._failed:
                    self._failed.add(type(event))
                    log.exception("a listener failed on %s", type(event).__name__)

        self.listener = safely
