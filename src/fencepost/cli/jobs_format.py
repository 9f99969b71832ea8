"""Format queues, schedules and jobs as the lines that ``fencepost jobs`` prints."""

from shlex import quote
from typing import Final

from fencepost.jobs import DeadJob, JobStatus
from fencepost.jobs.cron import registry
from fencepost.jobs.encoding.record import Body
from fencepost.jobs.inspect import FoundJob, HistoryEntry, JobSummary
from fencepost.jobs.selection import TERMINAL_WIDTH, Selection, format_call
from fencepost.operations.chains import ChainReport, StepReport
from fencepost.operations.queues import QueueReport
from fencepost.operations.text import skipped_runs, utc

_STATE_LABELS: Final = {
    "due": "due",
    "ready": "ready since",
    "running": "running since",
    "dead": "dead since",
}


def queue_line(row: QueueReport) -> str:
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


def runs_text(schedule: registry.ScheduleReport) -> str:
    text = f"next run at {utc(schedule.next_run)}" if schedule.next_run else "next run unknown"
    if schedule.blocked_by:
        text += f"; {skipped_runs(schedule.blocked_by)}"
    if (last := schedule.last_run) is None:
        return f"{text}; no result yet"
    text += f"; last run {last.result} at {utc(last.at)}"
    return f"{text}: {last.reason}" if last.reason else text


def job_line(job: FoundJob, selection: Selection) -> str:
    summary = job.summary
    details = f"{_STATE_LABELS[summary.state]} {utc(summary.at)}{details_text(summary)}"
    return _format_row(summary.id, job.body, details, selection)


def dead_line(job: DeadJob, selection: Selection) -> str:
    details = f"dead since {utc(job.at)}, {job.tries} failed, {job.crashes} crashed: {job.reason}"
    return _format_row(job.id, Body(job.task, list(job.args), job.kwargs), details, selection)


def _format_row(id: str, body: Body, details: str, selection: Selection) -> str:
    """Format a job in a list. ``details`` has its whole error, so that needs no excerpt."""
    call = format_call(body, TERMINAL_WIDTH)
    excerpt = selection.excerpt(id, body, "", f"{id} {call}")
    return f"{quote(id)} {call} {details}" + (f"; matched: {excerpt}" if excerpt else "")


def details_text(job: JobSummary | JobStatus) -> str:
    text = f" on {job.worker}, epoch {job.epoch}" if job.worker else ""
    if job.counts.tries:
        text += f", {job.counts.tries} failed"
    if job.counts.crashes:
        text += f", {job.counts.crashes} crashed"
    return f"{text}: {job.counts.reason}" if job.counts.reason else text


def chain_lines(chain: ChainReport) -> list[str]:
    """Each step starts with its queue and its id, which are the arguments of ``show``."""
    lines = [f"  {chain.summary}", *(f"    {_step_text(step)}" for step in chain.steps)]
    if others := sum(chain.counts.values()) - len(chain.steps):
        lines.append(f"    and {others} more steps")
    if chain.on_failure:
        lines += ["  on_failure:", f"    {_step_text(chain.on_failure)}"]
    return lines


def _step_text(step: StepReport) -> str:
    text = f"{quote(step.queue)} {step.id} {step.task} {step.state}"
    return f"{text}: {step.reason}" if step.reason else text


def event_text(entry: HistoryEntry) -> str:
    if not entry.began:
        return f"{entry.what}, due {utc(entry.due)}" if entry.due else entry.what
    timing = f"ran for {entry.at - entry.began:.3f} s, started {entry.late:.3f} s late"
    return f"{entry.what} by {entry.worker}, epoch {entry.epoch}, {timing}"
