"""Read the state of a job queue."""

import math
from collections.abc import Collection
from dataclasses import asdict, dataclass, field
from typing import Final

from fencepost._context import ClientContext
from fencepost._core import commands
from fencepost._core.keys import job_keys, unescape
from fencepost.jobs import QueueOptions, QueueStats, inspect, protocol
from fencepost.jobs.binding import QueueBinding
from fencepost.jobs.cron import registry
from fencepost.jobs.encoding.record import unpack_for_display
from fencepost.jobs.selection import own_call
from fencepost.jobs.task import stored_id
from fencepost.jobs.worker.api import MAX_SILENCE

_LIST_WORKERS_FOR: Final = 3600.0
_SAMPLE: Final = 20  # Jobs, each of which is read whole.
_MAX_SCANS: Final = 1_000  # Of 1,000 keys each.


@dataclass(frozen=True, slots=True)
class QueueReport(QueueStats):
    """A queue's counts and health. The fields are the JSON output of ``fencepost jobs stats``.

    Attributes:
        queue: The queue's name.
        workers: Seconds since the last poll of each worker that polled within an hour.
        schedules: The Unix time up to which each schedule has been checked.
        stuck: Why waiting jobs are not being started, or an empty string.
        exists: Whether the queue has jobs or has been used by a worker.
        full_limits: Some of the concurrency and rate limits that hold jobs back.
        last_error: The latest failure, while any job is retrying or dead.
        schedule_details: The last result and the next run of each schedule.
    """

    queue: str
    workers: dict[str, float]
    schedules: dict[str, float]
    stuck: str
    exists: bool
    full_limits: list[str] = field(default_factory=list, kw_only=True)
    last_error: inspect.Failure | None = field(default=None, kw_only=True)
    schedule_details: list[registry.ScheduleReport] = field(default_factory=list, kw_only=True)

    @property
    def waiting(self) -> int:
        """The number of jobs that could start now."""
        return self.ready + self.overdue

    @property
    def active_workers(self) -> int:
        """The number of workers that polled recently enough to count as alive."""
        return sum(age <= MAX_SILENCE for age in self.workers.values())


@dataclass(frozen=True, slots=True)
class RunningJobs:
    """A queue's oldest running job, and the seconds for which its oldest and newest have run."""

    id: str
    task: str
    worker: str
    longest: float
    shortest: float


def queue_context(client: ClientContext, name: str) -> protocol.QueueContext:
    """Return the protocol context of a queue with default options."""
    return QueueBinding(client, name, QueueOptions()).context


async def read_queue(client: ClientContext, name: str) -> QueueReport:
    """Return the counts, workers and schedules of a queue."""
    io, queue = client.port, queue_context(client, name)
    counts, ages = await protocol.count(io, queue), await inspect.workers(io, queue)
    schedules = await registry.read(io, queue)
    return QueueReport(
        **asdict(counts),
        queue=name,
        workers={worker: age for worker, age in ages.items() if age <= _LIST_WORKERS_FOR},
        schedules={schedule.key: schedule.checked for schedule in schedules},
        schedule_details=schedules,
        stuck=_why_stuck(counts, ages),
        exists=await inspect.exists(io, queue),
        full_limits=await inspect.full_limits(io, queue) if counts.limited else [],
        last_error=await inspect.last_error(io, queue) if counts.retrying or counts.dead else None,
    )


async def read_running(client: ClientContext, row: QueueReport) -> RunningJobs | None:
    """Describe the running jobs of a queue, if it has any."""
    io, queue = client.port, queue_context(client, row.queue)
    running = await inspect.long_running(io, queue, -math.inf) if row.running else {}
    if not running:
        return None
    id = max(running, key=lambda id: running[id][1])
    record = await io.run(commands.read("HGET", queue.keys.bodies, stored_id(id)))
    task = own_call(unpack_for_display(record)).task if record else ""
    return RunningJobs(id, task, *running[id], min(seconds for _, seconds in running.values()))


async def sample_ready(client: ClientContext, row: QueueReport) -> list[tuple[str, float]]:
    """Return the task and the wait of a few jobs from all over the queue that no limit holds back."""
    io, queue = client.port, queue_context(client, row.queue)
    ready = row.ready - row.limited
    if ready <= 0:
        return []
    ranks = range(0, ready, math.ceil(ready / _SAMPLE))
    reads = [commands.with_scores("ZRANGE", queue.keys.ready, rank, rank) for rank in ranks]
    scores = {id: score for page in await io.all(reads) for id, score in page.items()}
    jobs = await inspect.read_stored(io, queue, "ready", [*scores]) if scores else {}
    now = await protocol.server_time_ms(io) / 1000
    return [
        (own_call(unpack_for_display(job.record)).task, now - inspect.due_at(scores[id]))
        for id, job in jobs.items()
    ]


async def polling_namespaces(
    client: ClientContext, queues: Collection[str]
) -> dict[str, list[str]]:
    """Return the namespaces in which a live worker polls each queue. This scans the server."""
    io = client.port
    found: dict[str, list[str]] = {}
    wanted = {job_keys("fp", queue).alive.partition(":")[2]: queue for queue in queues}
    cursor = b"0"
    for _ in range(_MAX_SCANS if wanted else 0):
        scan = commands.read("SCAN", cursor, "MATCH", "{*:jobs:*}:l", "COUNT", 1000)
        cursor, keys = await io.run(scan)
        for key in keys:
            namespace, _, rest = key.decode(errors="replace")[1:].partition(":")
            if rest in wanted:
                since_ms = await protocol.server_time_ms(io) - protocol.ms(MAX_SILENCE)
                if await io.run(commands.read("ZCOUNT", key.decode(), since_ms, "+inf")):
                    found.setdefault(wanted[rest], []).append(unescape(namespace))
        if cursor == b"0":
            break
    return found


def _why_stuck(counts: QueueStats, ages: dict[str, float]) -> str:
    if not (counts.ready or counts.overdue):
        return ""
    if counts.paused:
        return "it is paused"
    if not ages:
        return "no worker has polled"
    silence = min(ages.values())
    return f"no worker has polled for {silence:.0f} s" if silence > MAX_SILENCE else ""
