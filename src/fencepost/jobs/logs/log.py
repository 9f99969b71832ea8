"""The logger of the jobs package."""

import contextlib
import logging
from typing import Final

from fencepost._core.aio import clock
from fencepost._core.text import printable
from fencepost.observe import LogLimit

log: Final = logging.getLogger("fencepost.jobs")
attempt_log: Final = logging.getLogger("fencepost.jobs.attempts")
"""Gets a DEBUG record for each attempt that ends."""
_MAX_KINDS: Final = 1000


class ThrottledLog:
    """Logs each kind of message at most ``per_minute`` times, and escapes string arguments."""

    def __init__(self, per_minute: int = 60) -> None:
        self._per_minute = per_minute
        self._limits: dict[object, LogLimit] = {}

    def write(
        self,
        level: int,
        message: str,
        *args: object,
        error: BaseException | None = None,
        traceback: str = "",
        topic: object = None,
    ) -> None:
        """Log a message with the traceback of ``error``, or with an already formatted one.

        A message has a separate limit for each ``topic``.
        """
        if len(self._limits) >= _MAX_KINDS:
            self._limits.clear()
        limit = self._limits.setdefault((message, topic), LogLimit(self._per_minute))
        if (suffix := limit.suffix(clock())) is None:
            return
        message += suffix
        args = tuple(printable(arg) if isinstance(arg, str) else arg for arg in args)
        if traceback and error is None:
            message += "\n%s"
            args += ("\n".join(map(printable, traceback.split("\n"))),)
        with contextlib.suppress(Exception):  # An application's record factory may raise.
            log.log(level, message, *args, exc_info=error)

    def warning(self, message: str, *args: object) -> None:
        """Log a warning without a traceback."""
        self.write(logging.WARNING, message, *args)
