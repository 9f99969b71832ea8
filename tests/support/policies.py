"""Look into the queues of a local cache's eviction policy."""

from collections.abc import Iterator
from typing import Any

from fencepost.local.entry import Entry, Fifo


def queued(policy: Any) -> list[Entry]:
    """Return the entries of all queues of a policy, each queue in its own order."""
    return list(_entries(vars(policy)))


def _entries(part: Any) -> Iterator[Entry]:
    if isinstance(part, Entry):
        yield part
    elif isinstance(part, Fifo):
        yield from part
    elif isinstance(part, dict):
        for value in part.values():
            yield from _entries(value)
