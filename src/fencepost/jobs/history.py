"""Search a queue's history, one page at a time."""

import math
from collections.abc import Callable
from typing import Final, NamedTuple

from fencepost._core import commands, validate
from fencepost._core.port import Port
from fencepost.jobs.encoding.record import Body
from fencepost.jobs.inspect import HistoryEntry, parse_entry
from fencepost.jobs.protocol import QueueContext
from fencepost.jobs.selection import Selection

_FIRST_PAGE: Final = 200
_PAGE: Final = 5000


class Events(NamedTuple):
    """Selected events, newest first.

    Attributes:
        stopped: Whether the search reached ``max_events``.
        since: Unix time of the queue's oldest event if the search reached that, or else 0.
    """

    entries: list[HistoryEntry]
    examined: int
    stopped: bool = False
    since: float = 0.0


async def attempts(
    io: Port, queue: QueueContext, selection: Selection, limit: int, max_events: float = math.inf
) -> Events:
    """Return the latest ended attempts. A history has no arguments, so text matches only ids."""

    def selects(entry: HistoryEntry) -> bool:
        return bool(entry.began) and selection.selects(entry.id, Body(entry.task, []))

    return await _read(io, queue, selects, validate.integer("limit", limit), max_events)


async def of_job(io: Port, queue: QueueContext, id: str, max_events: float = math.inf) -> Events:
    """Return the events of one job."""
    return await _read(io, queue, lambda entry: entry.id == id, math.inf, max_events)


async def _read(
    io: Port,
    queue: QueueContext,
    selects: Callable[[HistoryEntry], bool],
    limit: float,
    max_events: float,
) -> Events:
    # Indexes count from the newest event, so new events make pages overlap and never leave a gap.
    found: dict[bytes, HistoryEntry] = {}
    examined = 0
    since = 0.0
    size = _FIRST_PAGE
    while True:
        read = commands.read("LRANGE", queue.keys.history, -examined - size, -examined - 1)
        lines = await io.run(read)
        for line in reversed(lines):
            if len(found) >= limit or examined >= max_events:
                return Events(list(found.values()), examined, stopped=len(found) < limit)
            examined += 1
            entry = parse_entry(line.decode())
            since = entry.at
            if selects(entry):
                found[line] = entry
        if len(lines) < size:
            return Events(list(found.values()), examined, since=since)
        size = _PAGE
