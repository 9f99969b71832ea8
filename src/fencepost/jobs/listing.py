"""List the jobs of a queue, with the arguments that their senders passed."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

from fencepost._core import validate
from fencepost.jobs import inspect
from fencepost.jobs.binding import QueueBinding
from fencepost.jobs.encoding.record import Body

ListedState: TypeAlias = Literal["due", "ready", "running", "dead"]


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


def unwrap_django_call(stored_args: Sequence[object]) -> Body | None:
    """Return a Django task's own path and arguments, or None for any other job.

    The backend's ``TaskCall`` is recognized by its fields, because the reader may not have Django.
    """
    match stored_args:
        case [{"path": str(path), "arguments": str(encoded), "backend": str(), "enqueued_at": _}]:
            with contextlib.suppress(ValueError, RecursionError):
                match json.loads(encoded):
                    case [list(args), dict(kwargs)]:
                        return Body(path, args, kwargs)
    return None


async def read_page(
    queue: QueueBinding, state: ListedState, first: int, limit: int
) -> list[QueuedJob]:
    """Return up to ``limit`` jobs in one state, after skipping ``first``."""
    validate.choice("state", state, inspect.STATES)
    validate.integer("first", first)
    validate.integer("limit", limit)
    found = await inspect.list_with_bodies(queue.client.port, queue.context, state, limit, first)
    return [_queued_job(job, body, state) for job, body in found]


def _queued_job(job: inspect.JobSummary, body: Body, state: ListedState) -> QueuedJob:
    call = unwrap_django_call(body.args) or body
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
