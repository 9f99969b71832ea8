"""The base class of events and the hook that delivers them."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from dataclasses import dataclass

__all__ = ["Event", "Hook", "OnceAMinute", "log"]

log = logging.getLogger("fencepost")


class OnceAMinute:
    """Rate limiter for a log message that could otherwise repeat on every request."""

    __slots__ = ("_next",)

    def __init__(self) -> None:
        self._next = -math.inf

    def due(self, now: float) -> bool:
        """Return true at most once per minute."""
        if now < self._next:
            return False
        self._next = now + 60.0
        return True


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
