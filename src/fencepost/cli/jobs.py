"""``fencepost jobs``: inspect and manage job queues."""

from __future__ import annotations

import dataclasses
import socket
import sys
from collections.abc import Callable
from datetime import datetime
from shlex import quote
from typing import Any, Final

import click

from fencepost._core.keys import unescape
from fencepost._core.port import Port, run_sync
from fencepost.cli.dead_letters import yes_option
from fencepost.cli.jobs_work import work
from fencepost.cli.output import echo
from fencepost.cli.params import DURATION
from fencepost.cli.server import ServerGroup, Target, pass_target, read_or_skip, server_options
from fencepost.dashboard.queries.discovery import discover
from fencepost.dashboard.queries.jobs import make_ready, read_job
from fencepost.dashboard.queries.queues import QueueReport, read_queue
from fencepost.dashboard.text import utc
from fencepost.jobs import DeadJob, Jobs, JobStatus, inspect, protocol
from fencepost.jobs.cron import registry
from fencepost.jobs.dead import replay_dead
from fencepost.jobs.encoding.record import Body, Unreadable, unpack_value
from fencepost.jobs.history import attempts
from fencepost.jobs.inspect import STATES, FoundJob, HistoryEntry, JobSummary
from fencepost.jobs.listing import closest_tasks
from fencepost.jobs.protocol import QueueContext
from fencepost.jobs.search import WAITING, Search, select_jobs
from fencepost.jobs.selection import TERMINAL_WIDTH, Selection, format_arguments, format_call
from fencepost.jobs.task import stored_id
from fencepost.jobs.worker.api import MAX_SILENCE, name_prefix
from fencepost.jobs.worker.renewer import LONG_RUN

_PAGE: Final = 100
_PREVIEW: Final = 10
_EXPIRED: Final = "expired, so it stays dead; send it again or discard it"
_RESTARTED: Final = "its expires counts from now, so it is behind the other ready jobs"
_LEFT_ALONE: Final = "left alone, because they have run or changed since the search"
_PROGRESS_STEP: Final = 10_000
_STATE_LABELS: Final = {
    "due": "due",
    "ready": "ready since",
    "running": "running since",
    "dead": "dead since",
}
_limit_option: Final = click.option(  # --most is the name of --limit in earlier releases.
    "--limit", "--most", type=click.IntRange(1, 10_000), default=20, help="Maximum number of jobs."
)


def _not_blank(context: click.Context, option: click.Parameter, value: str | None) -> str | None:
    if value is not None and not value.strip():
        raise click.BadParameter("it must not be blank; leave it out to select all jobs")
    return value


_task_option: Final = click.option(
    "--task", callback=_not_blank, help="Select only the jobs of this task."
)
_match_option: Final = click.option(
    "--match",
    callback=_not_blank,
    help="Select only the jobs with this text in their id, arguments or last error, "
    "or with this whole call, such as 'receipt(42)'.",
)


def _open(target: Target, name: str, *, must_exist: bool = False) -> Jobs:
    queue = target.client.jobs(name)
    if not run_sync(inspect.exists(*_access(queue))):
        problem = f"there is no {target.describe('queue', name)}"
        if must_exist:
            raise click.ClickException(problem)
        if not target.as_json:
            echo(f"{problem}; `fencepost jobs` lists the queues", err=True)
    return queue


def _note_unknown_task(target: Target, queue: Jobs, task: str | None) -> None:
    """Explain an empty result, if the queue has no trace of the selected task."""
    if task is None or target.as_json:
        return
    if closest := ", ".join(run_sync(closest_tasks(*_access(queue), task))):
        echo(f"task {task!r} was not found; the closest names are {closest}", err=True)


def _queue_command(name: str | None = None) -> Callable[[Any], Any]:
    """Register a subcommand that receives the ``Target`` and has the first argument QUEUE."""
    return lambda command: jobs.command(name)(click.argument("queue")(pass_target(command)))


def _access(queue: Jobs) -> tuple[Port, QueueContext]:
    return queue.binding.client.port, queue.binding.context


@click.group(cls=ServerGroup, invoke_without_command=True)
@server_options
def jobs(target: Target) -> None:
    """Run workers and manage job queues. Without a command, list the queues."""
    if click.get_current_context().invoked_subcommand is None:
        names = sorted(map(unescape, run_sync(discover(target.client)).names("jobs")))
        rows = [
            row for name in names for row in read_or_skip(name, read_queue(target.client, name))
        ]
        nothing = f"no queues in namespace {target.namespace!r}"
        target.print(rows, [*map(_format_stats, rows)] or [nothing])


jobs.add_command(work)


# -- Queues


@_queue_command()
@click.option(
    "--max-late",
    type=DURATION,
    help="Exit 2 if a due job has waited longer than this, or 1 if the queue does not exist.",
)
def stats(target: Target, queue: str, max_late: float | None) -> None:
    """Show the job counts, lateness, workers and schedules of QUEUE."""
    if max_late is not None:
        _open(target, queue, must_exist=True)
    row = run_sync(read_queue(target.client, queue))
    lines = [_format_stats(row) if row.exists else f"there is no {target.describe('queue', queue)}"]
    lines += [f"  worker {name}: polled {age:.0f} s ago" for name, age in row.workers.items()]
    for schedule in row.schedule_details:
        lines += [f"  schedule {schedule.key}: checked up to {utc(schedule.checked)}"]
        lines += [f"    {_format_runs(schedule)}"]
    if error := row.last_error:
        lines += [f"  latest error, in job {quote(error.id)} of {error.task} at {utc(error.at)}:"]
        lines += [f"    {line}" for line in (error.traceback or error.reason).splitlines()]
    target.print(row, lines)
    if max_late is not None and row.late > max_late:
        raise SystemExit(2)


def _format_stats(row: QueueReport) -> str:
    line = f"{row.queue}: {row.ready} ready, {row.due} due, {row.running} running"
    if row.dead:
        line += f", {row.dead} dead"
    if row.retrying:
        line += f"; {row.retrying} retrying"
    if row.overrunning:
        line += f"; {row.overrunning} running too long"
    if row.late > 0:
        line += f"; the oldest job is {row.late:.1f} s late"
    if row.full_limits:
        names = ", ".join(row.full_limits[:3]) + (" and others" if row.full_limits[3:] else "")
        line += f"; up to {row.limited} wait for a limit: {names}"
    if row.stuck:
        return f"{line}; STUCK: {row.stuck}"
    return f"{line}; paused" if row.paused else line


@_queue_command()
@click.option("--name", help="The worker's --name. The default matches the workers of this host.")
@click.option(
    "--max-silence", type=DURATION, default=MAX_SILENCE, help="Maximum time since the last poll."
)
@click.option(
    "--long-run",
    type=DURATION,
    default=LONG_RUN,
    help="List the jobs that have run for longer. They do not affect the exit status.",
)
def health(
    target: Target, queue: str, name: str | None, max_silence: float, long_run: float
) -> None:
    """Exit 0 if a worker of this host is polling QUEUE and none has a hung job. Use it as a probe."""
    worker_name = name or socket.gethostname()
    access = _access(_open(target, queue))
    ages = run_sync(inspect.workers(*access))
    running = run_sync(inspect.long_running(*access, long_run))
    prefix = name_prefix(worker_name)
    alive = {key: age for key, age in ages.items() if key.startswith(prefix) and age <= max_silence}
    slow = {id: seconds for id, (worker, seconds) in running.items() if worker.startswith(prefix)}
    problem = f"no worker named {worker_name!r} polled {target.describe('queue', queue)} within {max_silence:g} s"
    lines = [f"worker {worker} polled {age:.1f} s ago" for worker, age in alive.items()]
    lines = lines or [problem]
    lines += [f"job {quote(id)} has run for {seconds:.0f} s" for id, seconds in slow.items()]
    hung = [id for id, worker in run_sync(inspect.hung(*access)).items() if worker in alive]
    lines += [f"job {quote(id)} is hung; restart its worker" for id in hung]
    healthy = bool(alive) and not hung
    report = {"healthy": healthy, "workers": alive, "long_running": slow, "hung": hung}
    target.print(report, lines, ok=healthy)


@_queue_command()
def pause(target: Target, queue: str) -> None:
    """Stop all workers from starting jobs of QUEUE. Running jobs continue."""
    _open(target, queue, must_exist=True).pause()
    target.print({"queue": queue, "paused": True}, [f"paused {target.describe('queue', queue)}"])


@_queue_command()
def resume(target: Target, queue: str) -> None:
    """Let workers start jobs of QUEUE again."""
    _open(target, queue, must_exist=True).resume()
    target.print({"queue": queue, "paused": False}, [f"resumed {target.describe('queue', queue)}"])


@_queue_command()
@click.option("--task", help="Delete only the jobs of this task.")
@click.option("--keep-delayed", is_flag=True, help="Keep the jobs that are not due yet.")
@yes_option
def purge(target: Target, queue: str, task: str | None, keep_delayed: bool, yes: bool) -> None:
    """Delete the waiting jobs of QUEUE. Running and dead jobs remain."""
    next_report = _PROGRESS_STEP

    def report(deleted: int) -> None:
        nonlocal next_report
        if deleted >= next_report:
            click.echo(f"{deleted} deleted so far", err=True)
            next_report += _PROGRESS_STEP

    opened = _open(target, queue, must_exist=True)
    if not yes:
        counts = opened.count()
        scope = f"{counts.ready + counts.overdue} ready"
        scope += "" if keep_delayed else f" and {counts.due - counts.overdue} delayed"
        which = "the" if task is None else f"the jobs of task {task!r} among the"
        question = f"Permanently delete {which} {scope} jobs of {target.describe('queue', queue)}?"
        click.confirm(question, abort=True, err=True)
    deleted = run_sync(protocol.purge(*_access(opened), task, not keep_delayed, report))
    target.print({"queue": queue, "deleted": deleted}, [f"{deleted} deleted"])
    if not deleted:
        _note_unknown_task(target, opened, task)


# -- Schedules


@_queue_command()
def schedules(target: Target, queue: str) -> None:
    """List the schedules of QUEUE, with their next run and last result."""
    rows = run_sync(registry.read(*_access(_open(target, queue))))
    lines = [f"{quote(row.name)} ({row.trigger}): {_format_runs(row)}" for row in rows]
    target.print(rows, lines or [f"no schedules in {target.describe('queue', queue)}"])


def _format_runs(schedule: registry.ScheduleReport) -> str:
    text = f"next run at {utc(schedule.next_run)}" if schedule.next_run else "next run unknown"
    if (last := schedule.last_run) is None:
        return f"{text}; no result yet"
    text += f"; last run {last.result} at {utc(last.at)}"
    return f"{text}: {last.reason}" if last.reason else text


@_queue_command("run")
@click.argument("schedule")
def run_schedule(target: Target, queue: str, schedule: str) -> None:
    """Run SCHEDULE now. Exit 1 if it is unknown, or must not overlap a job that is running."""
    access = _access(_open(target, queue, must_exist=True))
    id, ready = run_sync(registry.run_now(*access, schedule))
    line = f"{id}: {'ready' if ready else 'already running'}"
    target.print({"id": id, "ready": ready}, [line], ok=ready)


# -- Jobs


@_queue_command("list")
@click.option(
    "--state", type=click.Choice(STATES), help="List only this state instead of each one."
)
@_limit_option
@click.option(
    "--first",
    type=click.IntRange(0, 2**53),
    default=0,
    show_default=False,
    help="Number of jobs to skip.",
)
@_task_option
@_match_option
def list_(
    target: Target,
    queue: str,
    state: str | None,
    limit: int,
    first: int,
    task: str | None,
    match: str | None,
) -> None:
    """List the jobs of QUEUE in queue order. Dead jobs are listed newest first."""
    opened = _open(target, queue)
    found: list[FoundJob] = []
    selection = Selection(task, match)
    for name in [state] if state else STATES:
        page = run_sync(select_jobs(*_access(opened), name, selection, limit, first))
        found += page
        if selection and len(page) == limit:
            echo(f"more {name} jobs may match; raise --limit to see them", err=True)
    lines = [_format_found(job, selection) for job in found]
    nothing = "no matching jobs" if selection else "no jobs"
    rows = [job.summary for job in found]
    target.print(rows, lines or [f"{nothing} in {target.describe('queue', queue)}"])
    if not found:
        _note_unknown_task(target, opened, task)


def _format_found(job: FoundJob, selection: Selection) -> str:
    summary = job.summary
    details = f"{_STATE_LABELS[summary.state]} {utc(summary.at)}{_format_details(summary)}"
    return _format_row(summary.id, job.body, details, selection)


def _format_dead(job: DeadJob, selection: Selection) -> str:
    details = f"dead since {utc(job.at)}, {job.tries} failed, {job.crashes} crashed: {job.reason}"
    return _format_row(job.id, Body(job.task, list(job.args), job.kwargs), details, selection)


def _format_row(id: str, body: Body, details: str, selection: Selection) -> str:
    """Format a job in a list. ``details`` has its whole error, so that needs no excerpt."""
    call = format_call(body, TERMINAL_WIDTH)
    excerpt = selection.excerpt(id, body, "", f"{id} {call}")
    return f"{quote(id)} {call} {details}" + (f"; matched: {excerpt}" if excerpt else "")


def _format_details(job: JobSummary | JobStatus) -> str:
    text = f" on {job.worker}, epoch {job.epoch}" if job.worker else ""
    if job.counts.tries:
        text += f", {job.counts.tries} failed"
    if job.counts.crashes:
        text += f", {job.counts.crashes} crashed"
    return f"{text}: {job.counts.reason}" if job.counts.reason else text


@_queue_command()
@click.argument("id")
def show(target: Target, queue: str, id: str) -> None:
    """Show the state, arguments, history and traceback of job ID. Exit 1 if it is unknown."""
    job = run_sync(read_job(*_access(_open(target, queue)), id))
    status = job.status
    entries = job.events.entries[::-1]
    at = f" at {utc(status.at)}" if status.at else ""
    gone = " (it has left the queue, and no result is stored)" if status.state == "gone" else ""
    lines = [f"{id}: {status.state}{gone}{at}{_format_details(status)}"]
    lines += [f"  {utc(entry.at)} {_format_event(entry)}" for entry in entries]
    if job.call:
        lines.append(f"  {job.task or 'unreadable'}({', '.join(format_arguments(job.call))})")
    elif job.task:
        lines.append(f"  {job.task}, whose arguments are no longer stored")
    lines += [f"  {line}" for line in status.counts.traceback.splitlines()]
    row = dataclasses.asdict(status) | {"outcome": _decode_outcome(status), "history": entries}
    row |= {"task": job.task or None, "args": None, "kwargs": None}
    if job.call:
        row |= {"args": job.call.args, "kwargs": job.call.kwargs}
    unknown = f"no job {id!r} in {target.describe('queue', queue)}"
    try:
        target.print(row, lines if job.known else [unknown], ok=job.known)
    except RecursionError:  # A record can nest its arguments more deeply than JSON output can.
        target.print(row | {"args": None, "kwargs": None}, lines, ok=job.known)


@_queue_command()
@_task_option
@_limit_option
def history(target: Target, queue: str, task: str | None, limit: int) -> None:
    """List the ended attempts of QUEUE, newest first. This needs the queue option `history`."""
    opened = _open(target, queue, must_exist=True)
    events = run_sync(attempts(*_access(opened), Selection(task), limit))
    entries = events.entries
    lines = [
        f"{utc(entry.at)} {quote(entry.id)} {entry.task or '(unknown task)'} {_format_event(entry)}"
        for entry in entries
    ]
    which = "" if task is None else f" of task {task!r}"
    advice = "" if events.examined else "; client.jobs(name, history=N) keeps N events"
    target.print(entries, lines or [f"no attempts{which} are recorded{advice}"])
    if not entries:
        _note_unknown_task(target, opened, task)
    if events.since:
        echo(f"the history goes back to {utc(events.since)}; earlier runs are unknown", err=True)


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


@_queue_command()
@click.argument("ids", nargs=-1)
@click.option("--all", "every", is_flag=True, help="Run all jobs that wait for a retry.")
@click.option("--task", help="Run the jobs of this task that wait for a retry.")
@_match_option
def retry(
    target: Target,
    queue: str,
    ids: tuple[str, ...],
    every: bool,
    task: str | None,
    match: str | None,
) -> None:
    """Run retrying jobs now, or the delayed or dead jobs IDS.

    A dead job is replayed. A ready job keeps its place, unless its `expires` is a duration, which
    then restarts. Exit 1 if any of IDS has expired, or is in another state.
    """
    if bool(ids) == (every or task is not None or match is not None):
        raise click.UsageError("pass either job ids, or --all, --task or --match")
    if not ids:
        _run_retries(target, queue, task, match)
        return
    opened = _open(target, queue)
    problem = f"neither dead nor waiting in {target.describe('queue', queue)}"
    results = {}
    lines = []
    for id in dict.fromkeys(ids):
        replayed, expired = run_sync(replay_dead(opened.binding, [id]))
        outcome = "ready" if replayed else run_sync(make_ready(*_access(opened), id))
        results[id] = outcome != "not waiting"
        if outcome == "restarted" and not target.as_json:
            echo(f"{id}: {_RESTARTED}", err=True)
        failure = _EXPIRED if expired else problem
        lines.append(f"{id}: {'ready' if results[id] else failure}")
    target.print(results, lines, ok=all(results.values()))


def _run_retries(target: Target, queue: str, task: str | None, match: str | None) -> None:
    opened = _open(target, queue, must_exist=True)
    if match is None:
        count = opened.retry_now(task)
    else:
        found = _find_retrying(opened, Selection(task, match))
        count = run_sync(protocol.run_listed(*_access(opened), _versions(found)))
        if skipped := len(found) - count:
            echo(f"{skipped} {_LEFT_ALONE}", err=True)
    target.print({"queue": queue, "retried": count}, [f"{count} ready"])
    if count or target.as_json:
        return
    if opened.count().dead:
        echo(f"dead jobs are not included; see `fencepost jobs dead {quote(queue)}`", err=True)
    if match is not None or sys.stderr.isatty():  # Scripts compare the whole output of --task.
        _note_unknown_task(target, opened, task)


def _find_retrying(queue: Jobs, selection: Selection, *, to_cancel: bool = False) -> list[FoundJob]:
    _require_one_call(queue, selection)
    states = WAITING if to_cancel else ["due"]
    search = Search(*_access(queue), states, selection, failed_only=True, to_cancel=to_cancel)
    found, _ = run_sync(search.find(sys.maxsize))
    return found


def _require_one_call(queue: Jobs, selection: Selection) -> None:
    """Refuse to change jobs if a pasted call is shortened, and stands for several in any state."""
    if "…" not in (selection.match or ""):
        return
    found, _ = run_sync(Search(*_access(queue), STATES, selection).find(sys.maxsize))
    calls = {selection.unshortened(job.body) for job in found} - {""}
    if len(calls) > 1:
        raise click.ClickException(
            f"--match is a shortened call that stands for {len(calls)} different ones, so nothing "
            "was changed; pass job ids, or a whole call as `jobs show` prints it"
        )


def _versions(found: list[FoundJob]) -> dict[str, str]:
    return {stored_id(job.summary.id): job.version for job in found}


@_queue_command()
@click.argument("ids", nargs=-1)
@click.option("--running", is_flag=True, help="Also stop those of IDS that are running.")
@click.option("--retrying", is_flag=True, help="Cancel the waiting jobs whose last attempt failed.")
@_task_option
@_match_option
@yes_option
def cancel(
    target: Target,
    queue: str,
    ids: tuple[str, ...],
    running: bool,
    retrying: bool,
    task: str | None,
    match: str | None,
    yes: bool,
) -> None:
    """Remove the jobs IDS, or retrying jobs, from QUEUE. Exit 1 if any job was not removed."""
    selection = Selection(task, match)
    if (selection or yes) and not retrying:
        raise click.UsageError("--task, --match and --yes need --retrying instead of job ids")
    if bool(ids) == retrying:
        raise click.UsageError("pass either job ids or --retrying")
    if retrying and running:
        raise click.UsageError("--running needs job ids instead of --retrying")
    if retrying:
        _cancel_retries(target, queue, selection, yes)
        return
    opened = _open(target, queue)
    results = {id: opened.handle(id).cancel(running=running) for id in ids}
    where = f" ({target.describe('queue', queue)})"
    lines = [f"{id}: {result}{'' if result else where}" for id, result in results.items()]
    target.print(results, lines, ok=all(results.values()))


def _cancel_retries(target: Target, queue: str, selection: Selection, yes: bool) -> None:
    opened = _open(target, queue, must_exist=True)
    found = _find_retrying(opened, selection, to_cancel=True)
    if found and not yes:
        for job in found[:_PREVIEW]:
            echo(_format_found(job, selection), err=True)
        if len(found) > _PREVIEW:
            echo(f"and {len(found) - _PREVIEW} more", err=True)
        question = f"Cancel {len(found)} retrying jobs of {target.describe('queue', queue)}?"
        click.confirm(question, abort=True, err=True)
    count = run_sync(protocol.cancel_listed(*_access(opened), _versions(found)))
    skipped = len(found) - count
    lines = [f"{count} cancelled"]
    if skipped:
        lines.append(f"{skipped} {_LEFT_ALONE}")
    target.print({"queue": queue, "cancelled": count, "skipped": skipped}, lines, ok=not skipped)
    if not found:
        _note_unknown_task(target, opened, selection.task)


@_queue_command()
@click.argument("id")
@click.option("--at", help="New due time with a UTC offset, such as 2026-03-01T18:30:00+01:00.")
@click.option("--in", "seconds", type=DURATION, help="New delay from now, such as 90s or 10m.")
def move(target: Target, queue: str, id: str, at: str | None, seconds: float | None) -> None:
    """Change the due time of a waiting job. Exit 1 if the job is not waiting."""
    if (at is None) == (seconds is None):
        raise click.UsageError("pass either --at or --in")
    try:
        moment = None if at is None else datetime.fromisoformat(at)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--at") from error
    moved = _open(target, queue).handle(id).move(at=moment, seconds=seconds or 0)
    result = "moved" if moved else f"not waiting in {target.describe('queue', queue)}"
    target.print({id: moved}, [f"{id}: {result}"], ok=moved)


@_queue_command()
@_limit_option
@click.option("--all", "every", is_flag=True, help="Act on all selected jobs, whatever --limit is.")
@click.option("--replay", is_flag=True, help="Replay the jobs that this run lists.")
@click.option("--discard", is_flag=True, help="Delete the jobs that this run lists.")
@click.option("--keep-expired", is_flag=True, help="With --replay, leave expired jobs dead.")
@_task_option
@_match_option
def dead(
    target: Target,
    queue: str,
    limit: int,
    every: bool,
    replay: bool,
    discard: bool,
    keep_expired: bool,
    task: str | None,
    match: str | None,
) -> None:
    """List the dead jobs of QUEUE, newest first."""
    if replay and discard:
        raise click.UsageError("pass either --replay or --discard")
    if keep_expired and not replay:
        raise click.UsageError("--keep-expired needs --replay")
    opened = _open(target, queue)
    selection = Selection(task, match)
    nothing = "no matching dead jobs" if selection else "no dead jobs"
    # All pages are read first, so a job that dies again is not replayed twice.
    found = _read_dead(opened, selection, None if every else limit + 1)
    has_more = not every and len(found) > limit
    if has_more:
        found.pop()
    if replay or discard:
        _require_one_call(opened, selection)
    others = opened.count().dead - len(found)  # After a replay, some may have died again.
    ids = [job.id for job in reversed(found)]
    count, expired = run_sync(replay_dead(opened.binding, ids if replay else [], keep_expired))
    if discard:
        count = opened.dead.discard(*ids)
    lines = [_format_dead(job, selection) for job in found]
    lines = lines or [f"{nothing} in {target.describe('queue', queue)}"]
    if replay or discard:
        lines.append(f"{count} {'replayed' if replay else 'discarded'}")
    target.print(found, lines)
    if not found:
        _note_unknown_task(target, opened, task)
    effect = _EXPIRED if keep_expired else "expired, so a worker will cancel it; send it again"
    for id in expired:
        echo(f"{quote(id)}: {effect}", err=True)
    if selection:
        if has_more:
            echo("more dead jobs match; pass --all to include them", err=True)
    elif others > 0:
        hint = "" if every else "; pass --all to include them"
        click.echo(f"{others} other jobs are dead{hint}", err=True)


def _read_dead(queue: Jobs, selection: Selection, limit: int | None) -> list[DeadJob]:
    """Return the selected dead jobs. Without ``limit``, return all of them."""
    if selection or limit:
        return queue.dead.list(
            limit=limit or sys.maxsize, task=selection.task, match=selection.match
        )
    found: list[DeadJob] = []
    while page := queue.dead.list(first=len(found), limit=_PAGE):
        found += page
    return list({job.id: job for job in found}.values())
