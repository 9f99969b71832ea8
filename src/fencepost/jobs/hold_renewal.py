"""Move the due times of held jobs ahead, while their transactions go on writing.

The writer plans a renewal, and a thread sends it, so a slow server does not stall the SQL. The server
may apply a renewal late, or lose its reply. A job therefore has one of two due times, and its release
names the earlier one first. A renewal that arrives after the release no longer finds its due time.
"""

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from fencepost._context import ClientContext
from fencepost._core.aio import clock, running_loop
from fencepost._core.background import BackgroundThread, FailureLog
from fencepost._core.iterables import batches
from fencepost._core.port import Port, run_sync
from fencepost.jobs import protocol
from fencepost.jobs.logs.log import log
from fencepost.jobs.protocol import MAX_BATCH, QueueContext

WAIT: Final = 0.1
"""Seconds for which a writer waits for a renewal. Under gevent, the thread may get no other turn."""
_JOBS_PER_MS: Final = 100  # The server keeps the order of this many jobs within one millisecond.


@dataclass(slots=True)
class Hold:
    """The delay of one job. Times are those of the server, in milliseconds.

    Attributes:
        until_ms: The last due time that the server has confirmed.
        max_ms: The latest due time that a renewal may give.
        offset_ms: The server's clock minus ``clock()``.
        next_ms: The due time of the last renewal that was planned.
        is_renewable: False once the job is released, has started, or may be awaited by its sender.
        was_late: Whether a renewal was confirmed only after the hold had run out.
        was_cut_short: Whether the job started or was cancelled while it was still held.
    """

    until_ms: int
    max_ms: int
    offset_ms: float
    next_ms: int = 0
    is_renewable: bool = True
    was_late: bool = False
    was_cut_short: bool = False

    @property
    def now_ms(self) -> int:
        """An estimate of the server's clock."""
        return int(clock() * 1000 + self.offset_ms)

    @property
    def due_times(self) -> list[int]:
        """The due times that the job may have on the server, in order."""
        until_ms = self.until_ms
        return [until_ms, self.next_ms] if self.next_ms > until_ms else [until_ms]

    @property
    def can_be_renewed(self) -> bool:
        """Whether a renewal could still delay the job."""
        return self.is_renewable and self.now_ms < self.until_ms < self.max_ms

    @property
    def has_run_out(self) -> bool:
        """Whether the job may have become due for want of a renewal."""
        return not self.was_cut_short and (self.was_late or self.now_ms >= self.until_ms)

    def confirm(self, *, has_started: bool) -> None:
        """Apply the reply to a renewal."""
        self.was_late = self.has_run_out
        if has_started:
            self.is_renewable = False
            self.was_cut_short = not self.was_late
        else:
            self.until_ms = self.next_ms


class _Part(NamedTuple):
    client: ClientContext
    queue: QueueContext
    holds: list[tuple[str, Hold]]


class Renewal:
    """One round of renewals, after which the jobs are held for ``hold_ms``. It retries for that long."""

    def __init__(self, hold_ms: int) -> None:
        self._hold_ms = hold_ms
        self._deadline = clock() + hold_ms / 1000
        self._parts: list[_Part] = []
        failures = FailureLog("renewal of the jobs that wait for a transaction", log)
        self._thread = BackgroundThread("fencepost-holds", self._send, failure_log=failures)

    @property
    def is_running(self) -> bool:
        """Whether it is still waiting for a server."""
        return self._thread.running

    def plan(self, client: ClientContext, queue: QueueContext, holds: Mapping[str, Hold]) -> None:
        """Choose the next due times for jobs of one queue. The jobs keep the order of ``holds``."""
        end_ms = [*holds.values()][-1].now_ms + self._hold_ms
        planned = []
        for index, (id, hold) in enumerate(holds.items()):
            next_ms = min(end_ms - (len(holds) - index) // _JOBS_PER_MS, hold.max_ms)
            if next_ms > hold.until_ms:
                hold.next_ms = next_ms
                planned.append((id, hold))
        if planned:
            self._parts.append(_Part(client, queue, planned))

    def start(self) -> None:
        """Send the planned renewals. The caller waits briefly, unless that would block an event loop."""
        if not self._parts:
            return
        with contextlib.suppress(RuntimeError):  # The process cannot start another thread.
            self._thread.start()
        if running_loop() is None:
            self._thread.join(WAIT)

    def stop(self) -> None:
        """Give up, without waiting for a request that is in flight."""
        self._thread.close(timeout=0)

    def _send(self) -> None:
        while self._parts and clock() < self._deadline:
            client, queue, holds = self._parts[0]
            with client._health.temporary_port() as io:
                for batch in batches(holds, MAX_BATCH):
                    run_sync(_renew(io, queue, dict(batch)))
            del self._parts[0]


async def _renew(io: Port, queue: QueueContext, holds: Mapping[str, Hold]) -> None:
    moves = [
        (id, hold.until_ms, str(hold.next_ms))
        for id, hold in holds.items()
        if hold.is_renewable and hold.next_ms > hold.until_ms  # A retry skips the confirmed ones.
    ]
    started = set(await protocol.release(io, queue, moves))
    for id, _, _ in moves:
        holds[id].confirm(has_started=id in started)
