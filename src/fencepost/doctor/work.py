"""Find the jobs, schedules, locks and journals that are not moving, and name the likely cause.

A stopped worker looks like one that cron starts, and a hung job looks like a long one. These checks
therefore return symptoms, which only the operator's ``--max-late`` turns into warnings.
"""

import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from shlex import quote
from typing import Final

from fencepost._context import ClientContext
from fencepost._core.keys import unescape
from fencepost._core.text import printable
from fencepost.doctor.findings import MIN_AGE, Finding, Symptom, Unchecked, masked, symptom
from fencepost.errors import FencepostError, ServerError
from fencepost.jobs.protocol import server_time_ms
from fencepost.journal.advice import like_command
from fencepost.journal.stalls import LOCKED
from fencepost.operations import locks, queues
from fencepost.operations.discovery import Discovery
from fencepost.operations.jobs import Cause, read_causes
from fencepost.operations.journals import JournalRow, journal_shards, read_journal
from fencepost.operations.queues import QueueReport, RunningJobs
from fencepost.operations.text import NO_FLUSHER, counted, duration, skipped_runs, some

_MAX_READ: Final = 1_000  # Queues, and locks of each kind.
_LONG_HOLD: Final = 3600
_MAX_ERROR: Final = 200  # Characters.
_LIMIT_KEY: Final = re.compile(r"\[.*\]", re.DOTALL)  # It is made from a job's arguments.
_START: Final = (
    "Start a worker of this queue with this server, database number and namespace: "
    "`fencepost jobs work MODULE:NAME`, or in Django `manage.py fencepost_worker`."
)
_RESTART: Final = "If it hangs, restart its worker, whose running jobs then run again."


async def check_work(client: ClientContext, discovery: Discovery) -> list[Finding]:
    """Return the symptoms of the discovered queues and locks. Whatever cannot be read is one note."""
    findings: list[Finding] = []
    errors = [] if discovery.complete else ["the keys could not all be listed"]
    reports = []
    try:
        for kind in ("jobs", *locks.KINDS):
            names = [*dict.fromkeys([*discovery.contended(kind), *discovery.names(kind)])]
            if len(names) > _MAX_READ:
                errors.append(f"only {_MAX_READ:,} of {len(names):,} were examined")
            for stored in names[:_MAX_READ]:
                try:
                    if kind == "jobs":
                        row = await queues.read_queue(client, unescape(stored))
                        running = await queues.read_running(client, row)
                        reports.append((row, running))
                        findings += _failures(row, await read_causes(client, row))
                        findings += await _late_but_moving(client, row, running)
                    elif not locks.is_election(kind, stored):
                        findings += _holders(await locks.read_holders(client, kind, stored))
                except (ServerError, ValueError) as error:  # One bad key must not hide the others.
                    errors.append(f"{stored!r}: {error}")
        findings += await _check_queues(client, reports)
    except FencepostError as error:
        errors.append(str(error))
    if errors:
        text = f"Some queues or locks were not checked for stuck work: {errors[-1]}"
        fix = "Run `fencepost jobs stats QUEUE` for each queue, and `fencepost locks`."
        findings.append(Unchecked("note", "work", text, fix, ("jobs", "locks")))
    return findings


async def _check_queues(
    client: ClientContext, reports: list[tuple[QueueReport, RunningJobs | None]]
) -> list[Symptom]:
    now = await server_time_ms(client.port) / 1000 if reports else 0
    polled = [row.queue for row, _ in reports if row.active_workers]
    unserved = [
        row.queue
        for row, _ in reports
        if not (row.active_workers or row.paused)
        and max([row.late, *_late_schedules(row, now).values()]) > MIN_AGE
    ]
    elsewhere: dict[str, list[str]] = {}
    with suppress(FencepostError):  # An ACL may hide the other namespaces.
        elsewhere = await queues.polling_namespaces(client, unserved)
    symptoms: list[Symptom] = []
    for row, running in reports:
        hint = f" Workers poll only {some(polled)}." if polled else ""
        if namespaces := elsewhere.get(row.queue):
            hint += f" A worker polls this queue in the namespace {some(namespaces)}."
        symptoms += _waiting_jobs(row, running, hint)
        symptoms += _schedules(row, now, hint)
    return symptoms


def _waiting_jobs(row: QueueReport, running: RunningJobs | None, hint: str) -> Iterator[Symptom]:
    name = quote(row.queue)
    text = f"Queue {row.queue!r}: {row.waiting:,} ready, the oldest {duration(row.late)} late"
    oldest = show = ""
    if running:
        oldest = (
            f" The oldest running job, of {running.task}, started {duration(running.longest)} ago "
            f"on {running.worker}."
        )
        show = f"Run `fencepost jobs show {name} {quote(running.id)}`. {_RESTART}"
    if row.stuck and row.paused:
        fix = (
            f"Find out why it was paused. If that is resolved, run `fencepost jobs resume {name}`. "
            f"If the queue is retired, `fencepost jobs purge {name}` deletes its waiting jobs for good."
        )
        yield symptom("paused queues", row.late, f"{text}, because {row.stuck}.", fix)
    elif row.stuck:
        text += f", because {row.stuck}.{hint}{oldest}"
        if row.workers and not running:
            last = min(row.workers, key=row.workers.__getitem__)
            text += f" Its last worker, {last}, has ended or is frozen."
        yield symptom("queues without a worker", row.late, text, f"{_START} {show}".strip())
    elif running and not row.active_workers:
        silence = min([running.shortest, *row.workers.values()])
        text = f"Queue {row.queue!r}: {row.running:,} running, but no worker polls.{oldest}"
        fix = f"{show} If that worker has ended, start another."
        yield symptom("queues without a worker", silence, text, fix)
    elif _waits_for_slots(row) and running:
        text += f", although a worker polls. Every running job has taken {duration(running.shortest)} or more."
        if limits := sorted({_LIMIT_KEY.sub("", limit) for limit in row.full_limits}):
            text += f" Full limits: {some(limits)}."
        yield symptom("blocked queues", min(row.late, running.shortest), text + oldest, show)
    elif row.waiting > row.limited:
        text += (
            ", although a worker polls and no job runs. Other queues, or handlers that have "
            "outlived their jobs, may occupy the worker."
        )
        fix = f"Run `fencepost jobs health {name}` on the worker's host, and read its log."
        yield symptom("blocked queues", row.late, text, fix)


async def _late_but_moving(
    client: ClientContext, row: QueueReport, running: RunningJobs | None
) -> list[Symptom]:
    """A planned import looks like a flood, so this stays a note, even beyond ``--max-late``."""
    if row.stuck or row.late <= MIN_AGE or not running or running.shortest > MIN_AGE:
        return []
    sample = await queues.sample_ready(client, row)
    # The lateness of a queue includes the jobs that wait for a limit, as they are meant to.
    late = max((wait for _, wait in sample), default=0) if row.limited else row.late
    if not sample or late <= MIN_AGE:
        return []
    [(task, count)] = Counter(task for task, _ in sample).most_common(1)
    text = (
        f"Queue {row.queue!r} moves, but is {duration(late)} late, with "
        f"{row.waiting - row.limited:,} ready. The task {task!r} has {count} of {len(sample)} sampled "
        f"jobs. The oldest running job, of {running.task!r}, started {duration(running.longest)} ago."
    )
    fix = (
        "If a bulk task delays others, give it its own queue. If a task has become slow, check the "
        "services that it calls, and add workers only if those can take more."
    )
    return [Symptom("note", "late", text, fix, ("jobs",), kind="late queues", rank=(int(late),))]


def _waits_for_slots(row: QueueReport) -> bool:
    """Return whether the end of a running job would start another. It frees no rate limit."""
    return row.waiting > row.limited or any(text.endswith("at once)") for text in row.full_limits)


def _late_schedules(row: QueueReport, now: float) -> dict[str, float]:
    return {each.name: now - each.next_run for each in row.schedule_details if each.next_run}


def _schedules(row: QueueReport, now: float, hint: str) -> Iterator[Symptom]:
    name = quote(row.queue)
    for schedule in row.schedule_details:
        if run := schedule.blocked_by:
            text = f"Queue {row.queue!r}, schedule {schedule.name!r}: {skipped_runs(run)}."
            fix = f"Run `fencepost jobs show {name} {quote(run.id)}`. {_RESTART}"
            yield symptom("skipped schedules", now - run.first_skipped, text, fix)
    late = {key: age for key, age in _late_schedules(row, now).items() if age > 0}
    if late and not (row.active_workers or row.paused):
        age = max(late.values())
        text = (
            f"Queue {row.queue!r}: the schedule {some([*late])} is {duration(age)} late, because no "
            f"worker polls.{hint}"
        )
        fix = f"{_START} If the queue is retired, `fencepost jobs pause {name}` ends this report."
        yield symptom("queues with late schedules", age, text, fix)


def _failures(row: QueueReport, causes: list[Cause]) -> Iterator[Symptom]:
    """No count of successes is stored, so one failure in a million looks like a total failure."""
    if not causes:
        return
    errors = "; ".join(map(_describe, causes))
    text = f"Queue {row.queue!r}: {row.retrying:,} retrying, {row.dead:,} dead. {errors}"
    fix = f"Run `fencepost jobs show {quote(row.queue)} {quote(causes[0].id)}`."
    if causes[0].cannot_run:
        fix = f"If the workers run older code than the sender, deploy them. {fix}"
    rank = (row.retrying, row.dead)
    yield Symptom("note", "stuck", text, fix, ("jobs",), kind="queues with failures", rank=rank)


def _describe(cause: Cause) -> str:
    """Describe an error for a deploy's log, without SQL, PostgreSQL's values or likely secrets."""
    error = masked(cause.reason)
    error = error if len(error) <= _MAX_ERROR else f"{error[:_MAX_ERROR]}..."
    when = "" if cause.age is None else f" {duration(cause.age)} ago"
    event = "cannot run" if cause.cannot_run else f"failed{when}"
    return printable(f"Task {cause.task!r} {event}: {error}")


def _holders(holders: list[locks.HolderRow]) -> Iterator[Symptom]:
    if not holders:
        return
    holders = sorted(holders, key=lambda row: row.since)
    oldest = holders[0]
    name = f"{oldest.kind.capitalize()} {oldest.name!r}"
    held = f"held for {duration(oldest.held)} by"
    fix = "Run `fencepost locks`. If the holder hangs, stop its process, and its lease expires."
    # A semaphore whose permits still change hands is only busy, so its newest holder counts.
    if oldest.waiters:
        owners = some([*dict.fromkeys(row.owner for row in holders)])
        text = f"{name}: {oldest.waiters:,} waiting, {held} {owners}."
        yield symptom("locks with waiters", holders[-1].held, text, fix, "locks")
    if oldest.held > _LONG_HOLD and not (oldest.waiters and holders[-1].held > MIN_AGE):
        # It may be a long import, so this stays a note, even beyond --max-late.
        text = f"{name}: {held} {oldest.owner!r}."
        rank = (int(oldest.held),)
        yield Symptom("note", "stuck", text, fix, ("locks",), kind="long-held locks", rank=rank)


# -- Check that the changes of likes, reactions and write-behind caches are being saved.

_MAX_SCANS: Final = 1_000  # Of 1,000 keys each.


async def check_journals(client: ClientContext, discovery: Discovery) -> list[Finding]:
    """Warn about each journal that is stuck. Whatever cannot be read is only a note.

    The scan fills ``discovery``, so that other checks need no scan of their own.
    """
    findings = []
    try:
        await discovery.advance(_MAX_SCANS)
        if not discovery.complete:
            findings.append(_unchecked("The server has too many keys to find every journal."))
    except FencepostError as error:
        findings.append(_unchecked(f"The journals could not be listed: {error}"))
    for (kind, stored), numbers in journal_shards(discovery).items():
        try:
            findings += _assess(await read_journal(client, kind, stored, numbers))
        except (FencepostError, ValueError) as error:
            findings.append(_unchecked(f"The journal {stored!r} could not be read: {error}"))
    return findings


def _unchecked(text: str) -> Finding:
    fix = "Run `fencepost likes status --app MODULE:NAME` or `fencepost cache status NAME`."
    return Unchecked("note", "backlog", text, fix, ("likes", "write-behind"))


def _assess(row: JournalRow) -> Iterator[Finding]:
    subject = f"{row.feature.capitalize()} {row.name!r}"
    if problem := _problem(row):
        cause, remedy = problem
        pending = counted(row.pending, row.unit)
        text = f"{subject}: {pending} pending, the oldest for {duration(row.lag)}. {cause}"
        fix = f"{remedy} Then run {_command(row, 'status')}."
        yield Finding("warning", "backlog", text, fix, (row.feature,))
    if row.dead_letters:
        text = f"{subject}: the database has rejected changes. Dead letters: {row.dead_letters:,}."
        fix = f"For their errors, run {_command(row, 'dead-letters')}."
        yield Finding("note", "backlog", text, fix, (row.feature,))


def _problem(row: JournalRow) -> tuple[str, str] | None:
    """Return why a journal is stuck, and the remedy."""
    cause = f"Flushes fail: {masked(row.failure)}"
    if row.failure.startswith(LOCKED):  # A healthy site locks rows too, but briefly.
        remedy = "If that transaction may be rolled back, end it. Otherwise let it finish."
        return (cause, remedy) if row.lag > MIN_AGE else None
    if row.failure:
        return cause, "Correct that error, and a running flusher saves the changes."
    if row.overdue > MIN_AGE:
        return NO_FLUSHER, "Start one, or read its log."
    return None


def _command(row: JournalRow, action: str) -> str:
    if row.kind == "cache":
        return f"`fencepost cache {action} {quote(row.name)}`"
    return like_command(action, row.name)
