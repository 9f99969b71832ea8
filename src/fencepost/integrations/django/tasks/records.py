"""The details of a ``TaskResult`` that a job queue does not keep: arguments, times and errors.

A record is a hash with the call and one field per attempt, named by the attempt's fencing token.
A worker that lost its claim therefore cannot overwrite its successor. The status and the return
value always come from the queue, which accepts only the current claim's outcome.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import UTC, datetime
from importlib.resources import files
from typing import Any, Final
from urllib.parse import quote

import msgspec
from django.conf import settings
from django.utils.module_loading import import_string

from fencepost.integrations.django.outages import Guard
from fencepost.integrations.django.tasks.framework import base
from fencepost.port import command, run_sync, script

UNFINISHED_TTL: Final = 30 * 86_400.0
"""Seconds for which the record of a due task is kept. A worker restores it from the job."""

_RECORD: Final = script((files(__package__) / "lua" / "record.lua").read_text("utf-8"))


class TaskCall(msgspec.Struct):
    """An enqueued task. ``arguments`` is ``[args, kwargs]`` as JSON, and times are Unix times."""

    path: str
    arguments: str
    backend: str
    queue: str
    priority: int
    enqueued_at: float
    run_after: float | None

    def task(self) -> Any:
        """Import the task. A job can run only a function that was declared as one."""
        task = import_string(self.path)
        if not isinstance(task, base.Task):
            raise TypeError(f"{self.path!r} is not a task; decorate it with @task")
        return task.using(
            priority=self.priority,
            queue_name=self.queue,
            run_after=_datetime(self.run_after),
            backend=self.backend,
        )


class Attempt(msgspec.Struct):
    """One run of a task.

    Attributes:
        error: The exception's class path and its traceback.
        postponed: Whether an outage ended the run, which then used no retry.
    """

    fence: int
    worker: str
    started_at: float
    error: tuple[str, str] | None = None
    postponed: bool = False


@dataclass
class Record:
    """A task's call and its attempts, oldest first."""

    id: str
    call: TaskCall
    attempts: list[Attempt]

    def result(self, status: str, finished_at: float | None = None, value: str = "null") -> Any:
        """Build Django's ``TaskResult``. ``value`` is the return value as JSON."""
        args, kwargs = json.loads(self.call.arguments)
        attempts = self.attempts
        errors = [attempt.error for attempt in attempts if attempt.error]
        result = base.TaskResult(
            task=self.call.task(),
            id=self.id,
            status=base.TaskResultStatus(status),
            enqueued_at=_datetime(self.call.enqueued_at),
            started_at=_datetime(attempts[0].started_at) if attempts else None,
            last_attempted_at=_datetime(attempts[-1].started_at) if attempts else None,
            finished_at=_datetime(finished_at),
            args=args,
            kwargs=kwargs,
            backend=self.call.backend,
            errors=[
                base.TaskError(exception_class_path=path, traceback=text) for path, text in errors
            ],
            worker_ids=[attempt.worker for attempt in attempts],
        )
        object.__setattr__(result, "_return_value", json.loads(value))  # Django has no setter.
        return result


def save(guard: Guard, id: str, call: TaskCall, attempt: Attempt | None, ttl: float) -> Record:
    """Store the call and an attempt for ``ttl`` seconds, and return the whole record."""
    encode = msgspec.json.encode
    field = (0, b"") if attempt is None else (attempt.fence, encode(attempt))
    request = _RECORD((_key(guard, id),), (encode(call), *field, int(ttl * 1000)))
    port = guard.port if attempt is None else guard.worker_port
    return _parse(id, run_sync(port.run(request)))


def load(guard: Guard, id: str) -> Record | None:
    """Return a task's record, or None if there is none."""
    reply = run_sync(guard.port.run(command("HGETALL", _key(guard, id), resend=True)))
    return _parse(id, reply) if reply else None


def _parse(id: str, reply: list[bytes] | dict[bytes, bytes]) -> Record:
    fields = reply if isinstance(reply, dict) else dict(zip(reply[::2], reply[1::2], strict=True))
    call = msgspec.json.decode(fields.pop(b"call"), type=TaskCall)
    attempts = [msgspec.json.decode(data, type=Attempt) for data in fields.values()]
    return Record(id, call, sorted(attempts, key=lambda attempt: attempt.fence))


def _key(guard: Guard, id: str) -> str:
    return f"{quote(guard.client.namespace)}:django-task:{quote(id, errors='replace')}"


def _datetime(timestamp: float | None) -> datetime | None:
    if timestamp is None:
        return None
    return datetime.fromtimestamp(timestamp, UTC if settings.USE_TZ else None)
