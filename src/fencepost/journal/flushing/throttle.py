"""Slows writers down to the rate at which the flusher can save their changes.

A flusher that is making progress but falling behind sets a short-lived key. While the key exists,
writers in every process pause briefly before each write. Only a successful flush sets the key, so
writers are not delayed when the database is down or no flusher is running. ``backpressure``
handles those cases.
"""

from __future__ import annotations

import contextlib
from typing import Final

from fencepost._core import commands
from fencepost._core.port import Port
from fencepost._core.script import Call
from fencepost.errors import FencepostError

MAX_PAUSE: Final = 0.25
"""The longest delay of one write, in seconds."""
_POLL_INTERVAL: Final = 0.025
_KEY_TTL_MS: Final = 1000
_RENEW_INTERVAL: Final = 0.2


class Throttle:
    """The throttle of one journal in one process.

    Args:
        key: The key that signals an overloaded flusher.
        max_lag: Seconds that due changes may wait before writers are delayed.
        min_changes: The changes per pass over the shards below which writers are never delayed.
            A database that is slow with small batches would gain nothing from it.

    Attributes:
        active: Whether the key existed when it was last read or written.
        pauses: The number of writes that were delayed.
    """

    def __init__(self, key: str, max_lag: float, min_changes: int) -> None:
        self._key = key
        self._max_lag = max_lag
        self._min_changes = min_changes
        self._behind_since: dict[int, float] = {}
        self._last_batch: dict[int, int] = {}
        self._signalled_at: float | None = None
        self._next_poll = 0.0
        self.active = False
        self.pauses = 0

    def poll_call(self) -> Call[bytes | None]:
        """Return the call that reads the key."""
        return commands.get(self._key)

    async def pause(self, io: Port) -> None:
        """Delay a writer until the flusher has caught up, for at most ``MAX_PAUSE`` seconds."""
        self.pauses += 1
        deadline = io.now() + MAX_PAUSE
        while self.active and io.now() < deadline:
            await io.sleep(_POLL_INTERVAL)
            if self.active and io.now() >= self._next_poll:
                self._next_poll = io.now() + _POLL_INTERVAL
                with contextlib.suppress(FencepostError):  # The write will report it.
                    self.active = await io.run(self.poll_call()) is not None

    async def record_idle(self, io: Port) -> None:
        """Release the writers, because the journal is empty and no further visit will follow."""
        self._behind_since.clear()
        self._last_batch.clear()
        await self.record_visit(io, 0, io.now(), 0, more=False)

    async def record_visit(
        self, io: Port, number: int, started: float, saved: int, *, more: bool
    ) -> None:
        """Record the flusher's visit to a shard, and set or delete the key.

        Args:
            io: The port.
            number: The shard number.
            started: When the visit began, by ``io.now()``.
            saved: The number of changes that left the journal.
            more: Whether due changes remain, because the batch was full.
        """
        if not saved:
            self._behind_since.pop(number, None)
            self._last_batch.pop(number, None)
        else:
            self._behind_since[number] = (
                self._behind_since.get(number, started) if more else started
            )
            self._last_batch[number] = self._min_changes if more else saved
        now = io.now()
        lag = now - min(self._behind_since.values(), default=now)
        overloaded = lag > self._max_lag and sum(self._last_batch.values()) >= self._min_changes
        with contextlib.suppress(FencepostError):  # A full server must not stop the flusher.
            if overloaded:
                if self._signalled_at is None or now - self._signalled_at > _RENEW_INTERVAL:
                    self.active, self._signalled_at = True, now
                    await io.run(commands.raw("SET", self._key, 1, "PX", _KEY_TTL_MS))
            elif self._signalled_at is not None:
                self.active, self._signalled_at = False, None
                await io.run(commands.delete(self._key))
