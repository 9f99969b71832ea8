"""The logger of the jobs package."""

from __future__ import annotations

import logging
import math
from collections import Counter
from typing import Final

from fencepost._core.aio import clock
from fencepost._core.text import printable

log: Final = logging.getLogger("fencepost.jobs")


class ThrottledLog:
    """Logs each kind of message at most ``per_minute`` times, and escapes string arguments."""

    def __init__(self, per_minute: int = 60) -> None:
        self._limit = per_minute
        self._window_end = -math.inf
        self._counts = Counter[str]()

    def write(
        self,
        level: int,
        message: str,
        *args: object,
        error: BaseException | None = None,
        traceback: str = "",
    ) -> None:
        """Log a message with the traceback of ``error``, or with an already formatted one."""
        if clock() >= self._window_end:
            self._window_end, self._counts = clock() + 60, Counter()
        self._counts[message] += 1
        if self._counts[message] > self._limit:
            return
        if self._counts[message] == self._limit > 1:
            message += " (similar messages are suppressed for up to a minute)"
        args = tuple(printable(arg) if isinstance(arg, str) else arg for arg in args)
        if traceback and error is None:
            message, args = (
                message + "\n%s",
                (*args, "\n".join(map(printable, traceback.split("\n")))),
            )
        log.log(level, message, *args, exc_info=error)

    def warning(self, message: str, *args: object) -> None:
        """Log a warning without a traceback."""
        self.write(logging.WARNING, message, *args)
