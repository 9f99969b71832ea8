"""Count, list and search the jobs that still wait in a site's outbox.

Only a site has an outbox, and it serves each request in a thread, so these queries may block.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from starlette.requests import Request

from fencepost._core.keys import unescape
from fencepost.dashboard.site import OutboxRow, OutboxUnreadable, site_of
from fencepost.jobs.encoding.record import unpack_for_display
from fencepost.jobs.inspect import FoundJob, JobSummary
from fencepost.jobs.selection import Selection
from fencepost.jobs.task import stored_id
from fencepost.operations.outbox import Undelivered, diagnose
from fencepost.operations.queues import QueueReport

STATE: Final = "outbox"
STUCK_AFTER: Final = 10.0
"""Seconds for which a row may wait beside a live worker, whose relay is probably about to take it."""
MAX_EXAMINED: Final = 20_000
_MAX_BYTES: Final = 64 << 20
_BATCH: Final = 50
_MAX_PROBLEMS: Final = 10


class Waiting(NamedTuple):
    """A queue's rows, the age of the oldest in seconds, and whether no relay seems to deliver them."""

    rows: int = 0
    age: float = 0.0
    is_stuck: bool = False


@dataclass(slots=True)
class Backlog:
    """The state of an outbox.

    Attributes:
        exists: Whether the site has an outbox that could be read.
        queues: The waiting rows of the dashboard's namespace, by queue.
        problems: What to tell the operator.
    """

    exists: bool = False
    queues: dict[str, Waiting] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)

    def of(self, queue: str) -> Waiting:
        """Return the waiting rows of one queue."""
        return self.queues.get(queue, Waiting())


class Matches(NamedTuple):
    """Selected jobs, the number of examined rows, and the last one's number if others may follow."""

    jobs: list[FoundJob]
    examined: int
    after: int | None


async def read_backlog(
    request: Request, queues: Iterable[QueueReport], only: str | None = None, *, is_up: bool = True
) -> Backlog:
    """Count the rows of all queues, or ``only`` those of one. ``is_up`` is the server's state."""
    if not ((site := site_of(request)) and site.outbox):
        return Backlog()
    try:
        groups = site.outbox.count()
    except OutboxUnreadable as error:
        return Backlog(problems=[f"Cannot read the outbox: {error}"])
    client = request.app.state.monitor.client
    served = {queue.queue for queue in queues if queue.active_workers}
    backlog = Backlog(exists=True)
    stuck: list[Undelivered] = []
    for group in groups:
        if only not in (None, group.queue):
            continue
        is_own = group.namespace == client.namespace
        is_stuck = group.age > STUCK_AFTER or (is_own and group.queue not in served)
        if is_stuck:
            stuck.append(group)
        if is_own:
            rows, age, was_stuck = backlog.of(group.queue)
            total = Waiting(rows + group.rows, max(age, group.age), was_stuck or is_stuck)
            backlog.queues[group.queue] = total
    stuck.sort(key=lambda group: -group.age)
    for diagnosis in await diagnose(stuck[:_MAX_PROBLEMS], client if is_up else None, is_up):
        backlog.problems.append(f"{diagnosis.text} {diagnosis.fix}".strip())
    return backlog


def search(request: Request, queue: str, selection: Selection, limit: int, after: int) -> Matches:
    """Return the oldest selected jobs beyond the row number ``after``."""
    jobs: list[FoundJob] = []
    examined = size = 0
    while rows := _read(request, queue, _BATCH, after):
        for row in rows:
            if len(jobs) >= limit or examined >= MAX_EXAMINED or size > _MAX_BYTES:
                return Matches(jobs, examined, after)
            after = row.number
            examined += 1
            size += len(row.record)
            job = _as_job(row)
            if selection.selects(job.summary.id, job.body):
                jobs.append(job)
    return Matches(jobs, examined, None)


def find(request: Request, queue: str, id: str) -> FoundJob | None:
    """Return the job with this id, if it waits in the outbox."""
    return next(map(_as_job, _read(request, queue, 1, id=stored_id(id))), None)


def has_rows(request: Request, queue: str) -> bool:
    """Return whether any job of a queue waits in the outbox."""
    return bool(_read(request, queue, 1))


def _read(
    request: Request, queue: str, limit: int, after: int = 0, id: str | None = None
) -> list[OutboxRow]:
    if not ((site := site_of(request)) and site.outbox):
        return []
    namespace = request.app.state.monitor.client.namespace
    try:
        return site.outbox.read(namespace, queue, limit=limit, after=after, id=id)
    except OutboxUnreadable:  # The backlog reports it.
        return []


def _as_job(row: OutboxRow) -> FoundJob:
    body = unpack_for_display(row.record)
    return FoundJob(JobSummary(unescape(row.id), STATE, row.at_ms / 1000, body.task), body, "")
