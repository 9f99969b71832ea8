"""The idle check, which replaces the timed polls of a worker that has nothing to do.

A poll runs about 20 commands. The check records that the worker is alive, and reads the keys in which
a poll would look for work. It runs as often as the polls that it replaces, and needs no signal from
other processes. A lost wake-up token therefore delays nothing more than it would otherwise.
The check never changes a job, so an estimate of the server time suffices.
"""

from __future__ import annotations

import math
from typing import Any, Final

from fencepost._core import commands
from fencepost._core.keys import JobKeys
from fencepost._core.port import Port
from fencepost._core.script import Call
from fencepost.jobs.protocol import POLL_INTERVAL, ms

IDLE_AFTER: Final = 10.0
"""Seconds without work after which checks replace polls."""
LOOKAHEAD: Final = 2 * POLL_INTERVAL
"""Seconds before a due time at which polls resume, so that the server's clock times the job."""
MAX_CLOCK_ERROR: Final = 1.0
"""Seconds by which the estimate of the server time may be wrong. Beyond that, polls continue."""
CLEANUP_INTERVAL: Final = 300.0
"""Maximum seconds between the scripts of an idle queue, which also delete outdated entries."""


class IdleCheck:
    """Finds out whether one worker can leave out its next poll."""

    def __init__(self, port: Port, keys: JobKeys, worker: str) -> None:
        self._port = port
        self._keys = keys
        self._worker = worker
        self._worked_at = port.now()
        self._polled_at = -math.inf
        self._in_use: list[str] | None = None
        """The keys of future work that existed at the first check after the last poll."""

    @property
    def applies(self) -> bool:
        """Whether a check may replace the next timed poll."""
        return self._worked_at + IDLE_AFTER <= self._port.now() < self._polled_at + CLEANUP_INTERVAL

    def polled(self, *, found_work: bool) -> None:
        """Record an answered poll."""
        self._polled_at = self._port.now()
        self._in_use = None
        if found_work:
            self._worked_at = self._polled_at

    async def finds_work(self) -> bool:
        """Record that the worker is alive, and return whether it must poll."""
        found = (self._in_use is None and await self._clock_differs()) or await self._check()
        if found:
            self._worked_at = self._port.now()
        return found

    async def _clock_differs(self) -> bool:
        """Compare the estimate with the last poll's time. It may come from another cluster node."""
        io = self._port
        estimate_ms = io.server_ms() - 1000 * (io.now() - self._polled_at)
        actual_ms = await io.run(commands.read("ZSCORE", self._keys.alive, self._worker))
        return abs(float(actual_ms or 0) - estimate_ms) > ms(MAX_CLOCK_ERROR)

    async def _check(self) -> bool:
        io, keys = self._port, self._keys
        now_ms = int(io.server_ms())
        searches = self._searches(now_ms + ms(LOOKAHEAD))
        # This returns 1 if the server has lost the worker's entry.
        heartbeat = ("ZADD", keys.alive, now_ms, self._worker)
        calls = [Call("zadd", heartbeat, commands.unchanged, (keys.alive,), resend=True)]
        if self._in_use is None:
            found = await io.all([commands.read("EXISTS", key) for key in searches])
            self._in_use = [key for key, exists in zip(searches, found, strict=True) if exists]
            calls.append(commands.read("ZCOUNT", keys.remembered, "-inf", now_ms))
        unused = [key for key in searches if key not in self._in_use]
        calls.append(commands.read("EXISTS", keys.ready, keys.claimed, keys.open, *unused))
        calls += [searches[key] for key in self._in_use]
        return any(await io.all(calls))

    def _searches(self, until_ms: int) -> dict[str, Call[Any]]:
        """Return a count of the entries that need a poll, for each key that also holds others."""
        keys = self._keys
        timed = (keys.due, keys.sleeping, keys.expiries)
        searches = {key: commands.read("ZCOUNT", key, "-inf", until_ms) for key in timed}
        unsorted = commands.read("ZLEXCOUNT", keys.waiting, "[u", "(v")
        return {**searches, keys.waiting: unsorted}
