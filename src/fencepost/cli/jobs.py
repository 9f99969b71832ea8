"""``fencepost jobs``: inspect and manage job queues."""

from __future__ import annotations

import dataclasses
import socket
from collections.abc import Callable, Iterable
from datetime import datetime
from shlex import quote
from typing import Final, TypeVar

import click

from fencepost import Client
from fencepost._core.port import Port, run_sync
from fencepost.cli.jobs_work import work
from fencepost.cli.output import echo, echo_json
from fencepost.cli.params import DURATION
from fencepost.cli.server import ServerGroup, read_or_skip, server_options, with_client
from fencepost.dashboard.queries.queues import QueueReport, format_call, read_queue
from fencepost.dashboard.text import utc
from fencepost.jobs import DeadJob, Jobs, JobStatus, inspect, protocol
from fencepost.jobs.inspect import STATES, HistoryEntry, JobSummary
from fencepost.jobs.protocol import QueueContext
from fencepost.jobs.record import Unreadable, unpack_value
from fencepost.jobs.worker.api import MAX_SILENCE, name_prefix
from fencepost.jobs.worker.renewer import LONG_RUN

T = TypeVar("T")
_PAGE: Final = 100
_PROGRESS_STEP: Final = 10_000
_STATE_LABELS: Final = {
    "due": "due",
    "ready": "ready since",
    "running": "running since",
    "dead": "dead since",
}
_limit_option: Final = click.option(
    "--limit",
    "--most",
    type=click.IntRange(1, 10_000),
    default=20,
    show_default=True,
    help="Maximum number of jobs.",
)


@dataclasses.dataclass(frozen=True)
class _Settings:
    url: str | None
    namespace: str
    as_json: bool

    def run(self, queue: str, action: Callable[[Jobs], T], *, must_exist: bool = False) -> T:
        """Connect, and call ``action`` with the named queue."""

        def on_queue(client: Client) -> T:
            target = client.jobs(queue)
            if must_exist and not run_sync(inspect.exists(*_access(target))):
                raise click.ClickException(f"there is no {self.describe(queue)}")
            return action(target)

        result: T = with_client(self.url, self.namespace, on_queue)
        return result

    def describe(self, queue: str) -> str:
        return f"queue {queue!r} in namespace {self.namespace!r}"

    def print(self, value: object, lines: Iterable[str], *, ok: bool = True) -> None:
        """Print ``value`` as JSON or ``lines`` as text, and exit with status 1 unless ``ok``."""
        if self.as_json:
            echo_json(value)
        else:
            for line in lines:
                echo(line)
        if not ok:
            raise SystemExit(1)


def _access(queue: Jobs) -> tuple[Port, QueueContext]:
    return queue.binding.client.port, queue.binding.context


@click.group(cls=ServerGroup, invoke_without_command=True)
@server_options
@click.pass_context
def jobs(context: click.Context, url: str | None, namespace: str, as_json: bool) -> None:
    """Run workers and manage job queues. Without a command, list the queues."""
    context.obj = settings = _Settings(url, namespace, as_json)
    if context.invoked_subcommand is None:
        rows = with_client(url, namespace, _all_stats)
        settings.print(
            rows, [_format_stats(row) for row in rows] or [f"no queues in namespace {namespace!r}"]
        )


jobs.add_command(work)


# -- Queues


@jobs.command()
@click.argument("queue")
@click.option(
    "--max-late",
    type=DURATION,
    help="Exit 2 if a due job has waited longer than this, or 1 if the queue does not exist.",
)
@click.pass_obj
def stats(settings: _Settings, queue: str, max_late: float | None) -> None:
    """Show the job counts, lateness, workers and schedules of QUEUE."""
    row = settings.run(queue, _stats, must_exist=max_late is not None)
    lines = [_format_stats(row) if row.exists else f"there is no {settings.describe(queue)}"]
    lines += [f"  worker {name}: polled {age:.0f} s ago" for name, age in row.workers.items()]
    lines += [f"  schedule {name}: checked up to {utc(at)}" for name, at in row.schedules.items()]
    settings.print(row, lines)
    if max_late is not None and row.late > max_late:
        raise SystemExit(2)


def _all_stats(client: Client) -> list[QueueReport]:
    names = run_sync(inspect.queues(client.port, client.namespace))
    return [row for name in names for row in read_or_skip(name, _stats, client.jobs(name))]


def _stats(queue: Jobs) -> QueueReport:
    return run_sync(read_queue(queue.binding.client, queue.name))


def _format_stats(row: QueueReport) -> str:
    line = f"{row.queue}: {row.ready} ready, {row.due} due, {row.running} running"
    if row.dead:
        line += f", {row.dead} dead"
    if row.late > 0:
        line += f"; the oldest job is {row.late:.1f} s late"
    if row.full_limits:
        names = ", ".join(row.full_limits[:3]) + (" and others" if row.full_limits[3:] else "")
        line += f"; up to {row.limited} wait for a limit: {names}"
    if row.stuck:
        return f"{line}; STUCK: {row.stuck}"
    return f"{line}; paused" if row.paused else line


@jobs.command()
@click.argument("queue")
@click.option("--name", help="The worker's --name. The default matches the workers of this host.")
@click.option(
    "--max-silence",
    type=DURATION,
    default=MAX_SILENCE,
    show_default=True,
    help="Maximum time since the last poll.",
)
@click.option(
    "--long-run",
    type=DURATION,
    default=LONG_RUN,
    show_default=True,
    help="List the jobs that have run for longer. They do not affect the exit status.",
)
@click.pass_obj
def health(
    settings: _Settings, queue: str, name: str | None, max_silence: float, long_run: float
) -> None:
    """Exit 0 if a worker of this host is polling QUEUE, and 1 otherwise. Use it as a probe."""
    worker_name = name or socket.gethostname()
    ages, running = settings.run(
        queue,
        lambda target: (
            run_sync(inspect.workers(*_access(target))),
            run_sync(inspect.long_running(*_access(target), long_run)),
        ),
    )
    prefix = name_prefix(worker_name)
    alive = {key: age for key, age in ages.items() if key.startswith(prefix) and age <= max_silence}
    slow = {id: seconds for id, (worker, seconds) in running.items() if worker.startswith(prefix)}
    problem = f"no worker named {worker_name!r} polled {settings.describe(queue)} within {max_silence:g} s"
    lines = [f"worker {worker} polled {age:.1f} s ago" for worker, age in alive.items()] or [
        problem
    ]
    lines += [f"job {quote(id)} has run for {seconds:.0f} s" for id, seconds in slow.items()]
    report = {"healthy": bool(alive), "workers": alive, "long_running": slow}
    settings.print(report, lines, ok=bool(alive))


@jobs.command()
@click.argument("queue")
@click.pass_obj
def pause(settings: _Settings, queue: str) -> None:
    """Stop all workers from starting jobs of QUEUE. Running jobs continue."""
    settings.run(queue, Jobs.pause, must_exist=True)
    settings.print({"queue": queue, "paused": True}, [f"paused {settings.describe(queue)}"])


@jobs.command()
@click.argument("queue")
@click.pass_obj
def resume(settings: _Settings, queue: str) -> None:
    """Let workers start jobs of QUEUE again."""
    settings.run(queue, Jobs.resume, must_exist=True)
    settings.print({"queue": queue, "paused": False}, [f"resumed {settings.describe(queue)}"])


@jobs.command()
@click.argument("queue")
@click.option("--task", help="Delete only the jobs of this task.")
@click.option("--keep-delayed", is_flag=True, help="Keep the jobs that are not due yet.")
@click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")
@click.pass_obj
def purge(settings: _Settings, queue: str, task: str | None, keep_delayed: bool, yes: bool) -> None:
    """Delete the waiting jobs of QUEUE. Running and dead jobs remain."""
    next_report = _PROGRESS_STEP

    def report(deleted: int) -> None:
        nonlocal next_report
        if deleted >= next_report:
            click.echo(f"{deleted} deleted so far", err=True)
            next_report += _PROGRESS_STEP

    if not yes:
        counts = settings.run(queue, Jobs.count, must_exist=True)
        scope = f"{counts.ready + counts.overdue} ready"
        scope += "" if keep_delayed else f" and {counts.due - counts.overdue} delayed"
        which = "the" if task is None else f"the jobs of task {task!r} among the"
        question = f"Permanently delete {which} {scope} jobs of {settings.describe(queue)}?"
        click.confirm(question, abort=True, err=True)
    deleted = settings.run(
        queue,
        lambda target: run_sync(protocol.purge(*_access(target), task, not keep_delayed, report)),
        must_exist=True,
    )
    settings.print({"queue": queue, "deleted": deleted}, [f"{deleted} deleted"])


# -- Jobs


@jobs.command("list")
@click.argument("queue")
@click.option(
    "--state", type=click.Choice(STATES), help="List only this state instead of each one."
)
@_limit_option
@click.option("--first", type=click.IntRange(0, 2**53), default=0, help="Number of jobs to skip.")
@click.pass_obj
def list_(settings: _Settings, queue: str, state: str | None, limit: int, first: int) -> None:
    """List the jobs of QUEUE in queue order. Dead jobs are listed newest first."""

    def read(target: Jobs) -> list[JobSummary]:
        return [
            job
            for name in ([state] if state else STATES)
            for job in run_sync(inspect.list_jobs(*_access(target), name, limit, first))
        ]

    found = settings.run(queue, read)
    lines = [
        f"{quote(job.id)} {format_call(job.task, job.arguments)} {_STATE_LABELS[job.state]} "
        f"{utc(job.at)}{_format_details(job)}"
        for job in found
    ]
    settings.print(found, lines or [f"no jobs in {settings.describe(queue)}"])


def _format_details(job: JobSummary | JobStatus) -> str:
    text = f" on {job.worker}, epoch {job.epoch}" if job.worker else ""
    if job.counts.tries:
        text += f", {job.counts.tries} failed"
    if job.counts.crashes:
        text += f", {job.counts.crashes} crashed"
    return f"{text}: {job.counts.reason}" if job.counts.reason else text


@jobs.command()
@click.argument("queue")
@click.argument("id")
@click.pass_obj
def show(settings: _Settings, queue: str, id: str) -> None:
    """Show the state, history and traceback of job ID. Exit 1 if the job is unknown."""
    status, entries = settings.run(
        queue,
        lambda target: (
            target.handle(id).status(),
            run_sync(inspect.history(*_access(target), id)),
        ),
    )
    known = status.state != "gone" or bool(entries)
    at = f" at {utc(status.at)}" if status.at else ""
    lines = [f"{id}: {status.state}{at}{_format_details(status)}"]
    lines += [f"  {utc(entry.at)} {_format_event(entry)}" for entry in entries]
    lines += [f"  {line}" for line in status.counts.traceback.splitlines()]
    row = dataclasses.asdict(status) | {"outcome": _decode_outcome(status), "history": entries}
    settings.print(
        row, lines if known else [f"no job {id!r} in {settings.describe(queue)}"], ok=known
    )


def _decode_outcome(status: JobStatus) -> object:
    if status.state != "done":
        return status.outcome.decode(errors="replace") or None
    try:
        return unpack_value(status.outcome)
    except Unreadable:
        return None


def _format_event(entry: HistoryEntry) -> str:
    if not entry.began:
        return f"{entry.what}, due {utc(entry.due)}" if entry.due else entry.what
    timing = f"ran for {entry.at - entry.began:.3f} s, started {entry.late:.3f} s late"
    return f"{entry.what} by {entry.worker}, epoch {entry.epoch}, {timing}"


@jobs.command()
@click.argument("queue")
@click.argument("ids", nargs=-1, required=True)
@click.pass_obj
def retry(settings: _Settings, queue: str, ids: tuple[str, ...]) -> None:
    """Run dead or delayed jobs now. Exit 1 if any job is neither dead nor waiting."""
    results = settings.run(
        queue,
        lambda target: {
            id: bool(target.dead.replay(id)) or target.handle(id).move(seconds=0) for id in ids
        },
    )
    problem = f"neither dead nor waiting in {settings.describe(queue)}"
    lines = [f"{id}: {'ready' if found else problem}" for id, found in results.items()]
    settings.print(results, lines, ok=all(results.values()))


@jobs.command()
@click.argument("queue")
@click.argument("ids", nargs=-1, required=True)
@click.option("--running", is_flag=True, help="Also stop jobs that are running.")
@click.pass_obj
def cancel(settings: _Settings, queue: str, ids: tuple[str, ...], running: bool) -> None:
    """Remove jobs from QUEUE. Exit 1 if any job was not removed."""
    results = settings.run(
        queue, lambda target: {id: target.handle(id).cancel(running=running) for id in ids}
    )
    where = f" ({settings.describe(queue)})"
    lines = [f"{id}: {result}{'' if result else where}" for id, result in results.items()]
    settings.print(results, lines, ok=all(results.values()))


@jobs.command()
@click.argument("queue")
@click.argument("id")
@click.option("--at", help="New due time with a UTC offset, such as 2026-03-01T18:30:00+01:00.")
@click.option("--in", "seconds", type=DURATION, help="New delay from now, such as 90s or 10m.")
@click.pass_obj
def move(settings: _Settings, queue: str, id: str, at: str | None, seconds: float | None) -> None:
    """Change the due time of a waiting job. Exit 1 if the job is not waiting."""
    if (at is None) == (seconds is None):
        raise click.UsageError("pass either --at or --in")
    try:
        moment = None if at is None else datetime.fromisoformat(at)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--at") from error
    moved = settings.run(
        queue, lambda target: target.handle(id).move(at=moment, seconds=seconds or 0)
    )
    result = "moved" if moved else f"not waiting in {settings.describe(queue)}"
    settings.print({id: moved}, [f"{id}: {result}"], ok=moved)


@jobs.command()
@click.argument("queue")
@_limit_option
@click.option("--all", "every", is_flag=True, help="Act on all dead jobs, whatever --limit is.")
@click.option("--replay", is_flag=True, help="Requeue the listed jobs.")
@click.option("--discard", is_flag=True, help="Delete the listed jobs.")
@click.pass_obj
def dead(
    settings: _Settings, queue: str, limit: int, every: bool, replay: bool, discard: bool
) -> None:
    """List the dead jobs of QUEUE, newest first."""
    if replay and discard:
        raise click.UsageError("pass either --replay or --discard")

    def apply(target: Jobs) -> tuple[list[DeadJob], int, int]:
        # All pages are read first, so a job that dies again is not replayed twice.
        found = target.dead.list(limit=_PAGE if every else limit)
        while every and (page := target.dead.list(first=len(found), limit=_PAGE)):
            found += page
        found = list({job.id: job for job in found}.values())
        action = target.dead.replay if replay else target.dead.discard
        count = action(*[job.id for job in reversed(found)]) if replay or discard else 0
        return found, count, target.count().dead

    found, count, left = settings.run(queue, apply)
    lines = [
        f"{quote(job.id)} {format_call(job.task, job.args)} dead since {utc(job.at)}, "
        f"{job.tries} failed, {job.crashes} crashed: {job.reason}"
        for job in found
    ] or [f"no dead jobs in {settings.describe(queue)}"]
    if replay or discard:
        lines.append(f"{count} {'replayed' if replay else 'discarded'}")
    settings.print(found, lines)
    if (others := left if replay or discard else left - len(found)) > 0:
        hint = "" if every else "; pass --all to include them"
        click.echo(f"{others} other jobs are dead{hint}", err=True)
