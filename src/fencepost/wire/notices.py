"""Warnings about configuration, which every new connection would otherwise repeat."""

import logging
from collections.abc import Iterator
from itertools import count
from typing import Final

from fencepost._core.text import printable

log: Final = logging.getLogger("fencepost.wire")
_MAX_REMEMBERED: Final = 1024
_occurrences: Final[dict[str, Iterator[int]]] = {}


def warn_once(message: str) -> None:
    """Log a warning the first time that it occurs in this process."""
    if len(_occurrences) >= _MAX_REMEMBERED:
        _occurrences.clear()
    if next(_occurrences.setdefault(message, count())) == 0:  # Atomic across threads.
        log.warning("%s", printable(message))
