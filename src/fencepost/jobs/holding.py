"""Keep a job from starting before the transactions in which it was sent have ended.

A held job is an ordinary delayed job, so a rollback, a crash or an outage cannot lose it. Its sender
gives it its own due time when the transactions end. Otherwise it starts after ``HOLD_MS``.

A send cannot hold the waiting duplicate that it meets. If that job has started by the end of the
transactions, it may have read the old rows, so the send is repeated. A debounced send holds its
duplicate instead, but a later send of the key ends that hold. It is then repeated too, unless the
latest send had other arguments, which a repeat would undo.
"""

import contextlib
import secrets
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from fencepost import _transactions as transactions
from fencepost._context import ClientContext
from fencepost._core.aio import AsyncPort, clock, running_loop
from fencepost._core.port import Port, run_sync
from fencepost._core.text import printable
from fencepost._transactions import Transaction
from fencepost.errors import FencepostError
from fencepost.jobs import protocol
from fencepost.jobs.encoding.record import expiry_of, unpack
from fencepost.jobs.limits import FOLLOWS
from fencepost.jobs.logs.log import log
from fencepost.jobs.protocol import Added, NewJob, QueueContext

HOLD_MS: Final = 10_000
_TIME_TO_START_MS: Final = 1000

Add = Callable[[Sequence[NewJob], Port], Awaitable[list[Added]]]
_open: Final[dict[object, Holds]] = {}
"""The holds of this process, by their queue and transactions."""


@dataclass(slots=True)
class _Send:
    """A send in a transaction.

    Attributes:
        own_ms: The server time at which the job would be due without the hold.
        until_ms: The server time at which the hold ends, or 0 if the job is not held.
        sent_at: The local time by which the server had stored the job.
        repeats: Whether to send the job again if it starts before the transactions end.
    """

    job: NewJob
    own_ms: int
    until_ms: int
    sent_at: float = 0.0
    repeats: bool = False

    def when(self, now: float) -> str:
        """Return the job's own due time. A delay counts on the local clock, so it is never short."""
        if not self.job.when.startswith("+"):
            return self.job.when
        return f"+{max(int(self.job.when) - int((now - self.sent_at) * 1000), 0)}"

    def repeat(self, now: float) -> NewJob:
        """Return the job that repeats this send. The job with its own id may still be running."""
        job = self.job._replace(when=self.when(now))
        return job._replace(id=secrets.token_hex(10), is_repeat=True) if job.moves else job


class Holds:
    """The jobs that were sent to one queue inside the same transactions."""

    def __init__(
        self, client: ClientContext, queue: QueueContext, writers: Sequence[Transaction], add: Add
    ) -> None:
        self.queue_id = (client.location, queue.keys.bodies)
        self.writers = writers
        self.sends: dict[str, _Send] = {}
        self._client = client
        self._queue = queue
        self._add = add
        self._loop = running_loop()
        self._now_ms = 0

    @classmethod
    def of(
        cls, client: ClientContext, queue: QueueContext, writers: Sequence[Transaction], add: Add
    ) -> Holds:
        """Return the holds that the transactions have in a queue, or new ones."""
        return _open.get((add, *writers)) or cls(client, queue, writers, add)

    async def add(self, jobs: Sequence[NewJob]) -> list[Added]:
        """Add a batch of jobs that wait for the transactions."""
        io = self._client.port
        known_ms = self._client._transport().known_server_ms()
        # An estimate that went back would change the order of the jobs.
        self._now_ms = max(int(known_ms or await protocol.server_time_ms(io)), self._now_ms)
        sends = [_plan(job, self._now_ms) for job in jobs]
        added = await self._add(
            [s.job._replace(when=str(s.until_ms)) if s.until_ms else s.job for s in sends], io
        )
        is_first = (key := (self._add, *self.writers)) not in _open
        holds = _open.setdefault(key, self)
        now = clock()
        for send, (verdict, id) in zip(sends, added, strict=True):
            send.sent_at = now
            if _needs_end(send, verdict, id, holds.sends.get(id)):
                holds.sends[id] = send
        if is_first:
            self._await_end()
        return added

    async def release(self, io: Port, sends: Mapping[str, _Send]) -> list[str]:
        """Release jobs in their own order, and return the ids of those that no longer wait."""
        now = clock()
        ordered = sorted(sends.items(), key=lambda item: item[1].own_ms)
        held = [(id, send.until_ms, send.when(now)) for id, send in ordered]
        started = await protocol.release(io, self._queue, held)
        for _, send in ordered:
            send.until_ms = 0
        return started

    def _await_end(self) -> None:
        for writer in self.writers:
            if writer.is_open:
                writer.after_end(self._await_end, late=True)
                return
        _open.pop((self._add, *self.writers), None)
        client = self._client
        if not (isinstance(client.port, AsyncPort) or client.closed):
            run_sync(self._finish(client.port))
        elif client.closed or not transactions.run_on_loop(
            running_loop() or self._loop, lambda: self._finish(client.port)
        ):
            with self._logging_failure(), client._health.temporary_port() as io:
                run_sync(self._finish(io))

    async def _finish(self, io: Port) -> None:
        now = clock()
        sends = self.sends.copy()
        for send in sends.values():
            if send.job.moves and send.until_ms and now - send.sent_at < HOLD_MS / 1000:
                send.repeats = True  # If its job has started, another send has ended the hold.
        with self._logging_failure():
            jobs = []
            for id in await self.release(io, sends):
                send = sends[id]
                if send.repeats and FOLLOWS in unpack(send.job.record).limit_list:
                    status = await protocol.status(io, self._queue, id)
                    # A job that has expired or was replaced has a reason, unlike a cancelled one.
                    if status.state != "cancelled" or status.outcome:
                        jobs.append(send.repeat(now))
            for batch in protocol.job_batches(jobs):
                await self._add(batch, io)

    @contextlib.contextmanager
    def _logging_failure(self) -> Iterator[None]:
        try:
            yield
        except FencepostError as error:
            log.warning(
                "queue %r failed at the end of a transaction, so the jobs that were sent in it start "
                "up to %d s late, and a send that met a waiting duplicate is not repeated: %s",
                self._queue.name,
                HOLD_MS // 1000,
                printable(error),
            )


def _plan(job: NewJob, now_ms: int) -> _Send:
    own_ms = int(job.when) + (now_ms if job.when.startswith("+") else 0)
    start_ms = max(own_ms, now_ms)
    until_ms = now_ms + HOLD_MS
    # A relative expiry counts from the due time. A fixed one must leave a worker time to start.
    if (expires := expiry_of(job.record)).isdigit():
        until_ms = min(until_ms, (start_ms + int(expires)) // 2, int(expires) - _TIME_TO_START_MS)
    elif expires and own_ms + int(expires) <= now_ms:
        until_ms = 0  # A new due time would revive a job that has already expired.
    return _Send(job, own_ms, until_ms if until_ms > start_ms else 0)


def _needs_end(send: _Send, verdict: str, id: str, earlier: _Send | None) -> bool:
    """Apply a send's verdict, and return whether the end of the transactions has work for it."""
    # After a lost reply, the resend of a generated id finds its own job.
    if verdict == "created" or (id == send.job.id and send.job.kept):
        return send.until_ms > 0
    if verdict == "moved":
        return True
    is_held = earlier is not None and earlier.until_ms > 0
    send.until_ms = 0
    send.repeats = True
    return verdict == "kept" and id != send.job.id and not is_held


def _of_queue(client: ClientContext, queue: QueueContext) -> Iterator[Holds]:
    for holds in _open.copy().values():
        is_open = any(writer.is_open for writer in holds.writers)  # A forked child has none.
        if is_open and holds.queue_id == (client.location, queue.keys.bodies):
            yield holds


async def release(client: ClientContext, io: Port, queue: QueueContext, id: str = "") -> None:
    """Release a job that this process holds, or all of a queue, because the caller waits for them."""
    for holds in _of_queue(client, queue):
        ids = [id] if id else [*holds.sends]
        held = {each: send for each in ids if (send := holds.sends.get(each)) and send.until_ms}
        # Only a caller inside the transaction has chosen to run a held job before the commit.
        if held and set(holds.writers).isdisjoint(transactions.of_caller(io)):
            for send in held.values():
                send.repeats = True
        await holds.release(io, held)


def forget(client: ClientContext, queue: QueueContext, id: str) -> None:
    """Neither release nor repeat a job, because the application has cancelled or moved it."""
    for holds in _of_queue(client, queue):
        holds.sends.pop(id, None)
