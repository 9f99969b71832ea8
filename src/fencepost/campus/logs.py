"""The campus logger, and a limit on how much traffic can make a process log."""

from __future__ import annotations

import logging
import threading
from collections import Counter
from contextlib import contextmanager
from time import monotonic
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

log: Final = logging.getLogger("fencepost.campus")
RECORDS_PER_MINUTE: Final = 10


class RateLimit(logging.Filter):
    """Passes at most ``RECORDS_PER_MINUTE`` records from each logging statement."""

    def __init__(self) -> None:
        super().__init__()
        self._lock = threading.RLock()
        self._counts: Counter[tuple[str, str, int]] = Counter()
        self._window_ends = 0.0

    def filter(self, record: logging.LogRecord) -> bool:
        statement = (record.name, record.pathname, record.lineno)
        with self._lock:
            if monotonic() >= self._window_ends:
                self._window_ends = monotonic() + 60
                self._counts.clear()
            self._counts[statement] += 1
            count = self._counts[statement]
        if count == RECORDS_PER_MINUTE:
            record.msg = f"{record.msg} (similar messages are suppressed for up to a minute)"
        return count <= RECORDS_PER_MINUTE


@contextmanager
def rate_limited_logging() -> Iterator[None]:
    """Apply ``RateLimit`` to the root handlers, which also covers uvicorn and the library."""
    limits = {handler: RateLimit() for handler in logging.root.handlers}
    for handler, limit in limits.items():
        handler.addFilter(limit)
    try:
        yield
    finally:
        for handler, limit in limits.items():
            handler.removeFilter(limit)
