"""List the jobs of a queue, with the arguments that their senders passed."""

from dataclasses import dataclass
from typing import Any, Final, Literal, TypeAlias

from fencepost._core import commands, validate
from fencepost._core.port import Port
from fencepost.jobs import history, inspect
from fencepost.jobs.binding import QueueBinding
from fencepost.jobs.encoding.record import MAIL_TASK, Body
from fencepost.jobs.protocol import QueueContext
from fencepost.jobs.search import INTERNAL_PREFIX, Search, select_jobs
from fencepost.jobs.selection import Selection, own_call

ListedState: TypeAlias = Literal["due", "ready", "running", "dead"]
_MAX_NAMES: Final = 5
_SAMPLE: Final = 500
_SAMPLE_BYTES: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class QueuedJob:
    """A job in the result of ``list_jobs()``.

    Attributes:
        id: The job's id, for ``queue.handle()`` or Django's ``get_result()``.
        task: Name of the task, or an empty string if the record is unreadable. A Django task has
            its import path, also in a named schedule.
        args: Positional arguments, as plain values. A dataclass or a model is a dict.
        kwargs: Keyword arguments, in the same form as ``args``.
        state: The state that was listed.
        at: Unix time at which a waiting job is due, a running job started or a dead job failed.
        tries: Number of failed attempts.
        reason: The reason for the most recent failure, or an empty string.
        worker: Name of the worker that is running the job, or an empty string.
    """

    id: str
    task: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    state: ListedState
    at: float
    tries: int
    reason: str
    worker: str


async def read_page(
    queue: QueueBinding, state: ListedState, first: int, limit: int, selection: Selection
) -> list[QueuedJob]:
    """Return up to ``limit`` selected jobs in one state, after skipping ``first``."""
    validate.choice("state", state, inspect.STATES)
    validate.integer("first", first)
    validate.integer("limit", limit)
    found = await select_jobs(queue, state, selection, limit, first)
    return [_queued_job(job, body, state) for job, body, _ in found]


async def closest_tasks(
    io: Port, queue: QueueContext, task: str, max_jobs: int = 100_000
) -> list[str]:
    """Return the closest names if a queue has no trace of a task, and otherwise none."""
    known = await declared_tasks(io, queue)
    if task not in known:
        known |= await _sample_tasks(io, queue)
    if task in known:
        return []
    search = Search(io, queue, inspect.STATES, Selection(task), max_jobs=max_jobs)
    found, progress = await search.find(1)
    return [] if found or progress.cursor else rank_tasks(task, known)


def rank_tasks(task: str, names: set[str]) -> list[str]:
    """Return the closest names. Those that contain the text come first, however long their path is."""
    containing = {name for name in names if task.casefold() in name.casefold()}
    return [*_closest(task, containing), *_closest(task, names - containing)][:_MAX_NAMES]


async def is_likely_typo(io: Port, queue: QueueContext, task: str) -> bool:
    """Return whether a name is almost that of a declared task. This reads no job."""
    declared = await declared_tasks(io, queue)
    return task not in declared and bool(_closest(task, declared, cutoff=0.85))


def _closest(task: str, names: set[str], cutoff: float = 0) -> list[str]:
    from difflib import get_close_matches  # Only tools need it, so a site does not import it.

    return get_close_matches(task, names, n=_MAX_NAMES, cutoff=cutoff)


async def declared_tasks(io: Port, queue: QueueContext) -> set[str]:
    """Return the tasks that workers have declared. Django's workers need not declare theirs."""
    rules = await io.run(commands.hgetall(queue.keys.rules))
    names = {field[1:] for field in rules if field.startswith("t")}
    return set(filter(is_suggested, names))


async def _sample_tasks(io: Port, queue: QueueContext) -> set[str]:
    """Return the tasks in a sample of the jobs and of the history."""
    events = await history.attempts(io, queue, Selection(), _SAMPLE, _SAMPLE)
    names = {entry.task for entry in events.entries}
    for state in inspect.STATES:
        search = Search(io, queue, [state], Selection(), max_bytes=_SAMPLE_BYTES)
        found, _ = await search.find(_SAMPLE)
        names.update(call.task for job in found for call in (job.body, own_call(job.body)))
    return set(filter(is_suggested, names))


def is_suggested(task: str) -> bool:
    """Return whether a search offers a task. Of fencepost's own, a site sends only the mail task."""
    return task == MAIL_TASK or (bool(task) and not task.startswith(INTERNAL_PREFIX))


def _queued_job(job: inspect.JobSummary, body: Body, state: ListedState) -> QueuedJob:
    call = own_call(body)
    return QueuedJob(
        id=job.id,
        task=call.task,
        args=tuple(call.args),
        kwargs=call.kwargs,
        state=state,
        at=job.at,
        tries=job.counts.tries,
        reason=job.counts.reason,
        worker=job.worker,
    )
