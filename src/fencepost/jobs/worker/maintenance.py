"""The part of a worker that trims the dead set and recovers orphaned jobs."""

from __future__ import annotations

from typing import Final

from fencepost._core.port import Port
from fencepost.jobs import protocol
from fencepost.jobs.binding import QueueBinding
from fencepost.jobs.log import ThrottledLog
from fencepost.jobs.options import as_seconds

INTERVAL: Final = 10.0
DEAD_WARNING: Final = 100
"""Size of the dead set at the first warning. Each doubling causes another one."""


class Maintenance:
    """Checks one page of jobs per step, and hurries while the server reports more to do."""

    def __init__(self, port: Port, queue: QueueBinding) -> None:
        self._port = port
        self._queue = queue
        self._cursor = 0
        self._warn_at = DEAD_WARNING
        self._log = ThrottledLog(per_minute=5)

    async def step(self) -> float:
        """Do one bounded round, and return the seconds until the next one."""
        queue, options = self._queue.context, self._queue.options
        ttl = None if options.dead_ttl is None else as_seconds(options.dead_ttl)
        result = await protocol.maintain(self._port, queue, self._cursor, options.max_dead, ttl)
        self._cursor = result.cursor
        if result.recovered:
            self._log.warning(
                "queue %s: recovered %d jobs with incomplete bookkeeping; was a key evicted or deleted?",
                *(queue.name, result.recovered),
            )
        if result.deleted:
            self._log.warning(
                "queue %s: deleted %d dead jobs under max_dead or dead_ttl",
                queue.name,
                result.deleted,
            )
        if result.dead >= self._warn_at:
            self._log.warning(
                "queue %s has %d dead jobs; replay or discard them", queue.name, result.dead
            )
            self._warn_at = 2 * result.dead
        elif result.dead < DEAD_WARNING:
            self._warn_at = DEAD_WARNING
        return 0.0 if result.unfinished else INTERVAL

    async def catch_up(self) -> None:
        """Repeat the step until nothing is left to do."""
        while not await self.step():
            pass
