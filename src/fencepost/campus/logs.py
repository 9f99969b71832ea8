"""The campus logger, and a limit on how much traffic can make a process log."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic
from typing import Final

from fencepost.observe import LogLimit

log: Final = logging.getLogger("fencepost.campus")
RECORDS_PER_MINUTE: Final = 10


def first_line(error: BaseException) -> str:
    """Return an error without its details, in which a database can quote a user's row."""
    return str(error).partition("\n")[0]


class RateLimit(logging.Filter):
    """Passes at most ``RECORDS_PER_MINUTE`` records from each logging statement."""

    def __init__(self) -> None:
        super().__init__()
        self._limit = LogLimit(RECORDS_PER_MINUTE)

    def filter(self, record: logging.LogRecord) -> bool:
        suffix = self._limit.suffix(monotonic(), (record.name, record.pathname, record.lineno))
        if suffix:
            record.msg = f"{record.msg}{suffix}"
        return suffix is not None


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
