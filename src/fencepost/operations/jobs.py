"""Read one job or make it run now, and find out why jobs are failing."""

import math
import re
from dataclasses import dataclass, replace
from typing import Final, Literal

from fencepost._context import ClientContext
from fencepost._core import commands
from fencepost._core.iterables import grouped
from fencepost._core.keys import unescape
from fencepost._core.port import Port
from fencepost.jobs import JobStatus, history, protocol
from fencepost.jobs.encoding.chain import Link, Progress
from fencepost.jobs.encoding.record import Body, Metadata, record_digest, unpack_for_display
from fencepost.jobs.inspect import Failure, job_version, last_error
from fencepost.jobs.protocol import QueueContext, server_time_ms
from fencepost.jobs.scripts import SNOOZED, Counts, parse_counts
from fencepost.jobs.selection import own_call
from fencepost.jobs.task import stored_id
from fencepost.operations.chains import ChainReport, read_chain
from fencepost.operations.queues import QueueReport, queue_context


@dataclass(frozen=True, slots=True)
class ChainId:
    """The queue and the id of a chain."""

    queue: str
    id: str


@dataclass(frozen=True, slots=True)
class JobReport:
    """All that a queue stores about a job. ``call`` is None once the job has finished.

    A chain also has ``chain``, and a step of one has ``step_of``.
    """

    id: str
    status: JobStatus
    call: Body | None
    events: history.Events
    digest: str = ""
    similar_failure: Failure | None = None
    chain: ChainReport | None = None
    step_of: ChainId | None = None

    @property
    def traceback(self) -> str:
        """The job's own traceback, or else that of a similar failure."""
        return (self.similar_failure or self.status.counts).traceback

    @property
    def traceback_note(self) -> str:
        """Why the job's own traceback is not shown, or an empty string."""
        similar = self.similar_failure
        if not _lacks_traceback(self.status) or (similar and similar.id == self.id):
            return ""
        limit = "While 100 jobs of a queue are retrying, a further failure stores no traceback."
        if similar:
            return f"{limit} This one is from another job with the same task and error type, {similar.id}."
        return f"{limit} Search the worker's log for this task and error type."

    @property
    def known(self) -> bool:
        """Whether the queue has any trace of the job."""
        return self.status.state != "gone" or bool(self.events.entries)

    @property
    def task(self) -> str:
        """The name of the task, or an empty string if it is unknown."""
        if self.call:
            return self.call.task
        return next((entry.task for entry in self.events.entries if entry.task), "")

    @property
    def version(self) -> str:
        """The ``job_version()`` of a delayed job."""
        return job_version(self.status.at, self.status.counts, self.digest)

    @property
    def latest_state(self) -> str:
        """The job's state. Once its result has expired, only the history says how it ended."""
        if self.status.state != "gone":
            return self.status.state
        last = self.events.entries[0].what if self.events.entries else ""
        return last if last in ("done", "cancelled") else "no longer queued"


async def read_job(
    io: Port, queue: QueueContext, id: str, max_events: float = math.inf
) -> JobReport:
    """Return a job's state and call, and its part of the queue's last ``max_events`` events."""
    # The status comes first, so that an action on its version cannot reach a job that is not shown.
    status = await protocol.status(io, queue, stored_id(id))
    record = await _read_record(io, queue, id)
    events = await history.of_job(io, queue, id, max_events)
    if record is None:
        return JobReport(id, status, None, events)
    body = unpack_for_display(record)
    similar = None
    if _lacks_traceback(status):
        similar = await _similar_failure(io, queue, body.task, status.counts.reason)
    report = JobReport(id, status, own_call(body), events, record_digest(record), similar)
    match body.metadata and body.metadata.chain:
        case Progress() as progress:
            return replace(report, chain=await read_chain(io, queue, progress))
        case Link() as link:
            return replace(report, step_of=ChainId(link.queue, unescape(link.id)))
    return report


async def _similar_failure(io: Port, queue: QueueContext, task: str, reason: str) -> Failure | None:
    """Return the latest failure with the same task and error type, if it has a traceback."""
    error_type = reason.partition(":")[0]
    # A job that 2.0.0 has stored shares no traceback, but may match the queue's latest failure.
    latest = await last_error(io, queue)
    if not (latest and (latest.task, latest.reason.partition(":")[0]) == (task, error_type)):
        latest = await last_error(io, queue, task, error_type)
    return latest if latest and latest.traceback else None


def _lacks_traceback(status: JobStatus) -> bool:
    """A crash, a snooze and a requested retry never have one."""
    has_raised = re.match(r"(?!Retry:)\w+:", status.counts.reason) is not None
    return has_raised and status.state != "dead" and not status.counts.traceback


async def make_ready(
    io: Port, queue: QueueContext, id: str
) -> Literal["ready", "restarted", "not waiting"]:
    """Make a waiting job ready. A job whose time has already come keeps its place.

    The exception is a job with a relative ``expires``, which is ``restarted``. Its due time decides
    both its place and its expiry, so in its old place it could be cancelled instead of running.
    """
    status = await protocol.status(io, queue, stored_id(id))
    due_ms = round(status.at * 1000)
    overdue = status.state == "due" and due_ms <= await protocol.server_time_ms(io)
    has_place = overdue or status.state == "ready"
    restarts = has_place and _expiry_follows_due_time(await _read_record(io, queue, id), status)
    if status.state == "ready" and not restarts:
        return "ready"
    when = str(due_ms) if overdue and not restarts else "+0"
    if not await protocol.move(io, queue, stored_id(id), when):
        return "not waiting"
    return "restarted" if restarts else "ready"


def _expiry_follows_due_time(record: bytes | None, status: JobStatus) -> bool:
    body = unpack_for_display(record) if record else None
    metadata = body.metadata if body and body.metadata else Metadata()
    if metadata.deadline and metadata.deadline.tries == status.counts.tries:
        return False
    return metadata.expires.startswith("+")


async def _read_record(io: Port, queue: QueueContext, id: str) -> bytes | None:
    record: bytes | None = await io.run(commands.read("HGET", queue.keys.bodies, stored_id(id)))
    return record


# -- Find out why the jobs of a queue are failing now.
#
# A queue's `last_error` cannot answer that. It outlives its job, and it omits a lost worker and a
# job that is left to other workers.

_SAMPLE: Final = 50
_DEEP_SAMPLE: Final = 1000
_MAX_CAUSES: Final = 3
_RECENT_MS: Final = 86_400_000  # A nightly job that has died is still reported by day.


@dataclass(frozen=True, slots=True)
class Cause:
    """An error that jobs have in common, with one of those jobs as an example.

    Attributes:
        id: The job's id.
        task: Name of its task, or an empty string if the record is unreadable.
        reason: Its stored error.
        cannot_run: Whether the worker lacks the task, or cannot read the job.
        age: Seconds since the latest of these failures whose time is stored, if there is one.
    """

    id: str
    task: str
    reason: str
    cannot_run: bool
    age: float | None


async def read_causes(client: ClientContext, row: QueueReport) -> list[Cause]:
    """Return the most common errors in a sample of the retrying and recently dead jobs.

    Jobs that the worker cannot run come first. The latest error is included while it is current.
    """
    io, queue = client.port, queue_context(client, row.queue)
    if not (sample := await _sample(io, queue, row)):
        return []
    now_ms = await server_time_ms(io)
    failed: dict[str, Counts] = {}
    ages = {}
    latest = ""
    if row.last_error:
        latest = stored_id(row.last_error.id)
        ages[latest] = now_ms / 1000 - row.last_error.at
    for id, counts, died_ms in sample:
        if died_ms is None:
            if _is_error(counts):
                failed[id] = counts
        elif now_ms - float(died_ms) < _RECENT_MS:
            failed[id] = counts
            ages[id] = (now_ms - float(died_ms)) / 1000
    groups = _by_cause(failed)
    groups.sort(key=lambda group: (not _cannot_run(failed[group[0]]), -len(group)))
    shown = [group for rank, group in enumerate(groups) if rank < _MAX_CAUSES or latest in group]
    causes = []
    for group in shown:
        id = group[0]
        if record := await io.run(commands.read("HGET", queue.keys.bodies, id)):
            task = own_call(unpack_for_display(record)).task
            age = min((max(ages[each], 0) for each in group if each in ages), default=None)
            causes.append(
                Cause(unescape(id), task, failed[id].reason, _cannot_run(failed[id]), age)
            )
    return causes


async def read_current_error(
    client: ClientContext, row: QueueReport, *, or_dead: bool = False
) -> Failure | None:
    """Return the error of a retrying job, or with ``or_dead`` that of a retrying or dead job.

    That is the queue's latest failure while its job still has it. Otherwise it is the most common
    error in a sample, whose time is unknown and therefore 0.
    """
    io, queue = client.port, queue_context(client, row.queue)
    sample = await _sample(io, queue, row)
    failed = {id: counts for id, counts, died_ms in sample if or_dead or died_ms is None}
    latest = row.last_error
    if latest and failed.get(stored_id(latest.id), Counts()).reason == latest.reason:
        return latest
    errors = [id for id in failed if _is_error(failed[id]) and not _cannot_run(failed[id])]
    if not errors:
        return None
    id = max(_by_cause({id: failed[id] for id in errors}), key=len)[0]
    job = await read_job(io, queue, unescape(id), max_events=0)
    return Failure(job.id, job.task, 0, failed[id].reason, job.traceback)


def _is_error(counts: Counts) -> bool:
    """Return whether a waiting job has failed, and has not only snoozed or asked for a retry."""
    return counts.reason not in ("", SNOOZED) and not counts.reason.startswith("Retry:")


def _by_cause(failed: dict[str, Counts]) -> list[list[str]]:
    """Group jobs whose messages differ at most in a number, such as the id of a user."""
    return [*grouped((re.sub(r"\d+", "0", failed[id].reason), id) for id in failed).values()]


def unrunnable(causes: list[Cause], shown: Failure | None) -> list[Cause]:
    """Return the causes for which a worker cannot run jobs, except that of the ``shown`` error."""
    return [cause for cause in causes if cause.cannot_run and not (shown and shown.id == cause.id)]


async def _sample(
    io: Port, queue: QueueContext, row: QueueReport
) -> list[tuple[str, Counts, float | None]]:
    """Return some retrying and dead jobs, each with its counts and the time of its death, if any.

    Many dead jobs can hide a retry in the counts, and many delayed jobs in its set. This therefore
    reads both, and reads further in the sets if there are dead jobs.
    """
    if not (row.retrying or row.dead):
        return []
    keys = queue.keys
    depth = _DEEP_SAMPLE if row.retrying and row.dead else _SAMPLE
    reads = [commands.read("ZRANGE", key, 0, depth) for key in (keys.due, keys.ready, keys.claimed)]
    pages = await io.all([commands.read("ZREVRANGE", keys.dead, 0, _SAMPLE), *reads])
    _, fields = await io.run(commands.read("HSCAN", keys.counts, 0, "COUNT", _SAMPLE))
    pages.append(fields[::2])
    latest = [stored_id(row.last_error.id)] if row.last_error else []
    if not (ids := [*dict.fromkeys(latest + [id.decode() for page in pages for id in page])]):
        return []
    stored = await io.run(commands.read("HMGET", keys.counts, *ids))
    deaths = await io.run(commands.read("ZMSCORE", keys.dead, *ids))
    jobs = zip(ids, stored, deaths, strict=True)
    return [(id, parse_counts(text), died_ms) for id, text, died_ms in jobs if text]


def _cannot_run(counts: Counts) -> bool:
    has_started = counts.tries or counts.crashes or counts.unseen
    return not has_started or counts.reason.startswith("this worker ")
