"""The logger of the jobs package."""

from __future__ import annotations

import logging
from typing import Final

from fencepost._core.aio import clock
from fencepost._core.text import printable
from fencepost.observe import LogLimit

log: Final = logging.getLogger("fencepost.jobs")


class ThrottledLog:
    """Logs each kind of message at most ``per_minute`` times, and escapes string arguments."""

    def __init__(self, per_minute: int = 60) -> None:
        self._limit = LogLimit(per_minute)

    def write(
        self,
        level: int,
        message: str,
        *args: object,
        error: BaseException | None = None,
        traceback: str = "",
    ) -> None:
        """Log a message with the traceback of ``error``, or with an already formatted one."""
        if (suffix := self._limit.suffix(clock(), message)) is None:
            return
        message += suffix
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
