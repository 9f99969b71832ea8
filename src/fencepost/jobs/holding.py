"""Keep a job from starting before the transactions in which it was sent have ended.

A held job is an ordinary delayed job, so a rollback, a crash or an outage cannot lose it. Its sender
gives it its own due time when the transactions end. Otherwise it starts after ``HOLD_MS``.

The writes and sends of a transaction renew its holds, so a sender that has died or hangs renews
nothing. A job whose hold has run out is reported at the commit. It is not sent again, because it may
not be repeatable, and its arguments may be outdated by then.

A send cannot hold the waiting duplicate that it meets. If that job has started by the end of the
transactions, it may have read the old rows, so the send is repeated. A debounced send holds its
duplicate instead, but a later send of the key ends that hold. It is then repeated too, unless the
latest send had other arguments, which a repeat would undo.
"""

import contextlib
import math
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Final

from fencepost import _transactions as transactions
from fencepost._context import ClientContext
from fencepost._core.aio import AsyncPort, clock, running_loop
from fencepost._core.port import Port, run_sync
from fencepost._core.text import printable
from fencepost._transactions import State, Transaction
from fencepost.errors import FencepostError
from fencepost.jobs import protocol
from fencepost.jobs.encoding.record import expiry_of, unpack, unpack_for_display
from fencepost.jobs.hold_renewal import Hold, Renewal
from fencepost.jobs.limits import FOLLOWS
from fencepost.jobs.logs.log import log
from fencepost.jobs.protocol import Added, NewJob, QueueContext

HOLD_MS: Final = 10_000
MAX_HOLD_MS: Final = 600_000
"""The time from its send after which no renewal holds a job. Its sender may be waiting for it."""
MAX_RENEWED: Final = 10_000
"""The held jobs of one queue above which a transaction renews none, to protect the server."""
_TIME_TO_START_MS: Final = 1000

Add = Callable[[Sequence[NewJob], Port], Awaitable[list[Added]]]
_open: Final[dict[object, Holds]] = {}
"""The holds of this process, by their queue and transactions."""


@dataclass(slots=True)
class _Send:
    """A send in a transaction.

    Attributes:
        own_ms: The server time at which the job would be due without the hold.
        hold: The job's hold, or None if this send does not hold it.
        sent_at: The local time by which the server had stored the job.
        repeats: Whether to send the job again if it starts before the transactions end.
    """

    job: NewJob
    own_ms: int
    hold: Hold | None
    sent_at: float = 0.0
    repeats: bool = False

    @property
    def held_job(self) -> NewJob:
        """The job with the due time of its hold."""
        return self.job._replace(when=str(self.hold.until_ms)) if self.hold else self.job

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
        self.client = client
        self.queue = queue
        self._add = add
        self._loop = running_loop()
        self._now_ms = 0
        self._group = _Group.of(writers)
        self._ran_out: dict[str, _Send] = {}

    @property
    def is_open(self) -> bool:
        """Whether one of the transactions is open. In a forked child, none is."""
        return any(writer.is_open for writer in self.writers)

    def is_callers(self, io: Port) -> bool:
        """Return whether the caller is inside one of the transactions."""
        return not set(self.writers).isdisjoint(transactions.of_caller(io))

    @classmethod
    def of(
        cls, client: ClientContext, queue: QueueContext, writers: Sequence[Transaction], add: Add
    ) -> Holds:
        """Return the holds that the transactions have in a queue, or new ones."""
        return _open.get((add, *writers)) or cls(client, queue, writers, add)

    async def add(self, jobs: Sequence[NewJob]) -> list[Added]:
        """Add a batch of jobs that wait for the transactions."""
        io = self.client.port
        known_ms = self.client._transport().known_server_ms()
        # An estimate that went back would change the order of the jobs.
        self._now_ms = max(int(known_ms or await protocol.server_time_ms(io)), self._now_ms)
        sends = [_plan(job, self._now_ms) for job in jobs]
        added = await self._add([send.held_job for send in sends], io)
        is_first = (key := (self._add, *self.writers)) not in _open
        holds = _open.setdefault(key, self)
        now = clock()
        for send, (verdict, id) in zip(sends, added, strict=True):
            send.sent_at = now
            if _needs_end(send, verdict, id, holds.sends.get(id)):
                holds.sends[id] = send
        if is_first:
            self._group.members[self] = None
            self._await_end()
        self._group.renew_if_due()  # A session sends no SQL for its new objects until it flushes.
        return added

    async def release(self, io: Port, sends: Mapping[str, _Send]) -> list[str]:
        """Release jobs in their own order, and return the ids of those that no longer wait."""
        now = clock()
        ordered = sorted(sends.items(), key=lambda item: item[1].own_ms)
        moves = []
        for id, send in ordered:
            if hold := send.hold:
                hold.is_renewable = False
            moves += [(id, due_ms, send.when(now)) for due_ms in (hold.due_times if hold else [0])]
        started = await protocol.release(io, self.queue, moves)
        for _, send in ordered:
            send.hold = None
        return [*dict.fromkeys(started)]

    def _await_end(self) -> None:
        for writer in self.writers:
            if writer.is_open:
                writer.after_end(self._await_end, late=True)
                return
        _open.pop((self._add, *self.writers), None)
        self._group.stop_renewing()
        for id, send in self.sends.copy().items():
            if send.hold and send.hold.has_run_out:
                self._ran_out[id] = send
            elif send.hold and send.job.moves:
                send.repeats = True  # If its job has started, another send has ended the hold.
        client = self.client
        if not (isinstance(client.port, AsyncPort) or client.closed):
            run_sync(self._finish(client.port))
        elif client.closed or not transactions.run_on_loop(
            running_loop() or self._loop, lambda: self._finish(client.port)
        ):
            with self._ending(), client._health.temporary_port() as io:
                run_sync(self._release_and_repeat(io))

    async def _finish(self, io: Port) -> None:
        with self._ending():
            await self._release_and_repeat(io)

    async def _release_and_repeat(self, io: Port) -> None:
        now = clock()
        sends = self.sends.copy()
        started = await self.release(io, sends)
        self._ran_out = {id: self._ran_out[id] for id in started if id in self._ran_out}
        jobs = []
        for id in started:
            send = sends[id]
            if send.repeats and FOLLOWS in unpack(send.job.record).limit_list:
                status = await protocol.status(io, self.queue, id)
                # A job that has expired or was replaced has a reason, unlike a cancelled one.
                if status.state != "cancelled" or status.outcome:
                    jobs.append(send.repeat(now))
        for batch in protocol.job_batches(jobs):
            await self._add(batch, io)

    @contextlib.contextmanager
    def _ending(self) -> Iterator[None]:
        """Log a failure of the block, and report the jobs that may have started too early."""
        try:
            yield
        except FencepostError as error:
            log.warning(
                "queue %r failed at the end of a transaction, so the jobs that were sent in it start "
                "up to %d s late, and a send that met a waiting duplicate is not repeated: %s",
                self.queue.name,
                HOLD_MS // 1000,
                printable(error),
            )
        finally:
            has_committed = any(writer.state is State.COMMITTED for writer in self.writers)
            early = self._ran_out.values() if has_committed else ()
            self._group.leave(self, [unpack_for_display(send.job.record).task for send in early])


class _Group:
    """The holds of the same transactions in all queues, which share their renewals and one report."""

    def __init__(self) -> None:
        self.members: dict[Holds, None] = {}
        self._renew_at = clock() + HOLD_MS / 2000
        self._renewal: Renewal | None = None
        self._early_tasks = Counter[str]()

    @classmethod
    def of(cls, writers: Sequence[Transaction]) -> _Group:
        """Return the group of some transactions, whose writes renew it from now on."""
        groups = writers[0].attached(_no_groups)
        if (key := tuple(writers)) not in groups:
            groups[key] = cls()
            for writer in writers:
                writer.before_write += (groups[key].renew_if_due,)
        return groups[key]

    def renew_if_due(self) -> None:
        """Renew the holds, at most once in half of ``HOLD_MS``."""
        if clock() < self._renew_at or (self._renewal and self._renewal.is_running):
            return
        self._renew_at = clock() + HOLD_MS / 2000
        by_queue: dict[object, list[Holds]] = {}
        for holds in self.members.copy():
            by_queue.setdefault(holds.queue_id, []).append(holds)
        self._renewal = Renewal(HOLD_MS)
        for first, *others in by_queue.values():
            if first.is_open and 0 < len(renewable := _renewable([first, *others])) <= MAX_RENEWED:
                self._renewal.plan(first.client, first.queue, renewable)
        self._renewal.start()

    def stop_renewing(self) -> None:
        """End the renewals, because the transactions have ended."""
        self._renew_at = math.inf
        if self._renewal:
            self._renewal.stop()

    def leave(self, holds: Holds, early_tasks: Iterable[str]) -> None:
        """Remove holds that have ended. The last ones report the jobs that started too early."""
        self._early_tasks.update(early_tasks)
        self.members.pop(holds, None)
        if self._early_tasks and not self.members:
            log.error(
                "the hold of %d job(s) ran out before their transaction committed, so they may have "
                "read old rows, and they are not sent again: %s. If such a job needs those rows, "
                "check what it did, and send it after the commit or through the outbox in future. "
                "Otherwise call move() on its handle, which starts it without this error",
                self._early_tasks.total(),
                ", ".join(map(repr, sorted(self._early_tasks))),
            )
            self._early_tasks.clear()


def _no_groups(_: Transaction) -> dict[tuple[Transaction, ...], _Group]:
    return {}


def _renewable(of_queue: Iterable[Holds]) -> dict[str, Hold]:
    """Return the holds that a renewal can extend, in the order of their jobs."""
    found = [
        (send.own_ms, id, hold)
        for holds in of_queue
        for id, send in holds.sends.copy().items()
        if (hold := send.hold) and hold.can_be_renewed
    ]
    return {id: hold for _, id, hold in sorted(found, key=itemgetter(0))}


def _plan(job: NewJob, now_ms: int) -> _Send:
    own_ms = int(job.when) + (now_ms if job.when.startswith("+") else 0)
    start_ms = max(own_ms, now_ms)
    max_ms = now_ms + MAX_HOLD_MS
    # A relative expiry counts from the due time. A fixed one must leave a worker time to start.
    if (expires := expiry_of(job.record)).isdigit():
        max_ms = min(max_ms, (start_ms + int(expires)) // 2, int(expires) - _TIME_TO_START_MS)
    elif expires and own_ms + int(expires) <= now_ms:
        max_ms = 0  # A new due time would revive a job that has already expired.
    if max_ms <= start_ms:
        return _Send(job, own_ms, None)
    # A job with a longer delay is held too, because the transaction may outlast that delay.
    until_ms = max(min(now_ms + HOLD_MS, max_ms), start_ms)
    return _Send(job, own_ms, Hold(until_ms, max_ms, offset_ms=now_ms - clock() * 1000))


def _needs_end(send: _Send, verdict: str, id: str, earlier: _Send | None) -> bool:
    """Apply a send's verdict, and return whether the end of the transactions has work for it."""
    # After a lost reply, the resend of a generated id finds its own job.
    if verdict == "created" or (id == send.job.id and send.job.kept):
        return send.hold is not None
    if verdict == "moved":
        return True
    is_held = earlier is not None and earlier.hold is not None
    send.hold = None
    send.repeats = True
    return verdict == "kept" and id != send.job.id and not is_held


def _of_queue(client: ClientContext, queue: QueueContext) -> Iterator[Holds]:
    for holds in _open.copy().values():
        if holds.is_open and holds.queue_id == (client.location, queue.keys.bodies):
            yield holds


async def release(client: ClientContext, io: Port, queue: QueueContext, id: str = "") -> None:
    """Release a job that this process holds, or all of a queue, because the caller waits for them."""
    for holds in _of_queue(client, queue):
        ids = [id] if id else [*holds.sends]
        held = {each: send for each in ids if (send := holds.sends.get(each)) and send.hold}
        # Only a caller inside the transaction has chosen to run a held job before the commit.
        if held and not holds.is_callers(io):
            for send in held.values():
                send.repeats = True
        await holds.release(io, held)


def stop_renewing(
    client: ClientContext, queue: QueueContext, id: str, *, is_senders_handle: bool
) -> None:
    """Let a job's hold run out if its sender asks for its status, because it may be waiting for it."""
    for holds in _of_queue(client, queue):
        hold = send.hold if (send := holds.sends.get(id)) else None
        if hold and (is_senders_handle or holds.is_callers(client.port)):
            hold.is_renewable = False


def forget(client: ClientContext, queue: QueueContext, id: str) -> None:
    """Neither release nor repeat a job, because the application has cancelled or moved it."""
    for holds in _of_queue(client, queue):
        if (send := holds.sends.pop(id, None)) and send.hold:
            send.hold.is_renewable = False
