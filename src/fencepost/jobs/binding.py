"""The state that a queue shares with its tasks, handles and workers."""

from collections.abc import Sequence
from operator import attrgetter
from typing import Any, Final

from fencepost import _transactions as transactions
from fencepost._context import ClientContext
from fencepost._core.keys import job_keys, unescape
from fencepost._core.port import Port
from fencepost.errors import OutcomeUnknown, Refused
from fencepost.jobs import protocol
from fencepost.jobs.destination import Destination
from fencepost.jobs.encoding.record import expiry_of, unpack_for_display, with_direct_mark
from fencepost.jobs.holding import Holds
from fencepost.jobs.hooks import Hooks
from fencepost.jobs.options import QueueOptions
from fencepost.jobs.protocol import Added, NewJob, QueueContext, job_batches
from fencepost.observe.jobs import JobSent

_moves: Final = attrgetter("moves")
_CLOCK_ERROR_MS: Final = 50
_SEND_KEPT_MS: Final = 600_000  # Rows yield to a send for this long; see _add.lua.
_MAY_RUN: Final = (
    "The job may still run, so sending it again can run it twice. To repeat a send safely, use "
    "task.named(id, remember=seconds) with the same id in every send of the job, including the first"
)
_DEBOUNCED_MAY_RUN: Final = f"{_MAY_RUN}. A debounced job can still run again once it has started"


class QueueBinding:
    """One queue on one client, with its options and hooks."""

    def __init__(self, client: ClientContext, name: str, options: QueueOptions) -> None:
        self.client = client
        self.name = name
        self.options = options
        self.context = QueueContext(
            name,
            job_keys(client.namespace, name),
            history=options.history,
            namespace=client.namespace,
        )
        self.skipped_ms = 0  # The time that DueJobs has skipped, which counts towards deadlines.
        self.hooks = Hooks()
        self.bookmarks: dict[object, Any] = {}  # The ends of listed pages; see search.py.
        self.destination = Destination(client, self.context.keys)
        transactions.track()  # The first send must know whether its transaction has written.

    async def enqueue(self, jobs: Sequence[NewJob]) -> list[Added]:
        """Add jobs in batches, and hold them if the caller has written in an open transaction.

        Raises:
            Refused: A dead job has the id of one of the jobs. The others have been added.
        """
        added: list[Added] = []
        io = self.client.port
        if writers := transactions.of_caller(io):
            writers = [each for each in writers if each.has_written]
        for batch in (jobs,) if len(jobs) == 1 else job_batches(jobs):
            if writers:
                added += await Holds.of(self.client, self.context, writers, self._add).add(batch)
            else:
                added += await self._add(batch, io)
        for verdict, id in added:
            if verdict == "dead":
                others = "" if len(jobs) == 1 else ". Each job whose id is not dead was sent"
                raise Refused(f"the job was not sent, because {dead_id(self.name, id)}{others}")
        return added

    async def _add(self, jobs: Sequence[NewJob], io: Port) -> list[Added]:
        timeout = self.client._wire_options.timeout
        advice = _MAY_RUN
        sent_by_ms = None
        if any(map(_moves, jobs)):
            advice = _DEBOUNCED_MAY_RUN
            jobs = [_as_direct(job) if job.moves else job for job in jobs]
            # Without a connection, the server's clock is unknown, and the send counts from its arrival.
            is_own_port = io is self.client.port
            if is_own_port and (now_ms := self.client._transport().known_server_ms()) is not None:
                sent_by_ms = int(now_ms) + _CLOCK_ERROR_MS
        try:
            added = await protocol.add(io, self.context, jobs, timeout, sent_by_ms)
        except OutcomeUnknown as error:
            raise protocol.with_advice(error, advice) from error.__cause__
        if (listener := self.client._hook.listener) is not None:
            for job, (verdict, id) in zip(jobs, added, strict=True):
                if verdict != "dead":
                    task = unpack_for_display(job.record).task
                    listener(JobSent(self.name, task, unescape(id), verdict))
        return added


def dead_id(queue: str, id: str) -> str:
    """Explain that a dead job holds an id, and how to free it."""
    return (
        f"the dead job {unescape(id)!r} of queue {queue!r} still has that id; if that job must "
        "run, fix its cause and call queue.dead.replay(id). Otherwise call queue.dead.discard(id), "
        "which deletes it"
    )


def _as_direct(job: NewJob) -> NewJob:
    """Let older outbox rows yield to a debounced job, unless it may have expired by then."""
    if expires := expiry_of(job.record):
        is_relative = job.when.startswith("+") and expires.startswith("+")
        if not is_relative or int(expires) < _SEND_KEPT_MS:
            return job
    return job._replace(record=with_direct_mark(job.record))
