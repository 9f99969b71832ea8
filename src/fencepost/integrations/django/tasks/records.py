"""What a job queue does not keep of a task: the details of its result, and its wait for a commit.

A record is a hash with the call and one field per attempt, named by the attempt's fencing token.
A worker that lost its claim therefore cannot overwrite its successor. The status and the return
value always come from the queue, which accepts only the current claim's outcome.
"""

import json
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from importlib.resources import files
from typing import Any, Final

import msgspec
from django.conf import settings
from django.utils.module_loading import import_string

from fencepost._core.commands import parse_map
from fencepost._libraries.django import undocumented
from fencepost._serialization.values import parts_of
from fencepost._transactions import State, Transaction
from fencepost.errors import Refused
from fencepost.integrations.django.outages import Guard
from fencepost.integrations.django.tasks.framework import base, normalize_json
from fencepost.jobs.details import details_key
from fencepost.jobs.encoding.chain import MISPLACED_PREVIOUS, Previous
from fencepost.port import command, run_sync, script

UNFINISHED_TTL: Final = 30 * 86_400.0
"""Seconds for which the record of a due task is kept. A worker restores it from the job."""
SUPPRESSED: Final = (None, "null")
"""The finishing time and the value of a task whose exception a middleware has suppressed."""
_RECENT_ATTEMPTS: Final = 3
CHAIN_PATH: Final = f"{__package__}.chain_task.run_chain"

_RECORD: Final = script((files(__package__) / "lua" / "record.lua").read_text("utf-8"))

waiting: Final[dict[str, Deferred]] = {}
"""The tasks of this process that have been neither sent nor dropped, by id."""


class TaskCall(msgspec.Struct, omit_defaults=True):
    """An enqueued task. ``arguments`` is ``[args, kwargs]`` as JSON, and times are Unix times.

    ``duplicate_of`` is the id of the task that was queued with its key when its transaction committed.
    """

    path: str
    arguments: str
    backend: str
    queue: str
    priority: int
    enqueued_at: float
    run_after: float | None
    duplicate_of: str = ""

    def task(self) -> Any:
        """Import the task. A job can run only a function that was declared as one."""
        task = import_string(self.path)
        if not isinstance(task, base.Task):
            raise TypeError(f"{self.path!r} is not a task; decorate it with @task")
        declared = (task.priority, task.queue_name, task.backend)
        if self.run_after is None and (self.priority, self.queue, self.backend) == declared:
            return task  # Django would validate a copy again.
        return task.using(
            priority=self.priority,
            queue_name=self.queue,
            run_after=_datetime(self.run_after),
            backend=self.backend,
        )


def encode_arguments(args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
    """Return the ``arguments`` of a ``TaskCall``, or raise ``TypeError`` if they are not JSON."""
    try:
        return json.dumps(normalize_json([args, kwargs]))
    except TypeError:
        if Previous in map(type, parts_of([args, kwargs])):
            raise Refused(MISPLACED_PREVIOUS) from None
        raise


class Attempt(msgspec.Struct):
    """One run of a task.

    Attributes:
        error: The exception's class path and its traceback.
        postponed: Whether an outage ended the run, which then used no retry.
        databases: The aliases that must answer before a postponed task starts again.
        number: The position among all attempts, from 1. It is 0 if it follows the previous one.
        expired_at: When the task expired or was replaced while it waited for the next attempt.
    """

    fence: int
    worker: str
    started_at: float
    error: tuple[str, str] | None = None
    postponed: bool = False
    number: int = 0
    expired_at: float | None = None
    databases: tuple[str, ...] = ()


@dataclass
class Record:
    """A task's call and its attempts, oldest first. ``task`` is ``call.task()``, if it is known."""

    id: str
    call: TaskCall
    attempts: list[Attempt]
    task: object = None

    def result(self, status: str, finished_at: float | None = None, value: str = "null") -> Any:
        """Build Django's ``TaskResult``. ``value`` is the return value as JSON."""
        args, kwargs = json.loads(self.call.arguments)
        attempts: list[Attempt] = []
        for attempt in self.attempts:  # An attempt also represents the deleted ones before it.
            attempts += [attempt] * max(attempt.number - len(attempts), 1)
        errors = [attempt.error for attempt in attempts if attempt.error]
        result = base.TaskResult(
            task=self.task or self.call.task(),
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
        undocumented.set_return_value(result, json.loads(value))
        return result


def save(
    guard: Guard,
    id: str,
    call: TaskCall,
    attempt: Attempt | None,
    ttl: float,
    earlier: Sequence[Attempt] = (),
) -> Any:
    """Store the call and an attempt for ``ttl`` seconds, shorten ``earlier``, and return all fields."""
    encode = msgspec.json.encode
    field = (0, b"") if attempt is None else (attempt.fence, encode(attempt))
    arguments = (encode(call), *field, int(ttl * 1000), *_shortened(earlier, attempt))
    port = guard.port if attempt is None else guard.worker_port
    return run_sync(port.run(_RECORD((_key(guard, id),), arguments)))


def finish_replaced(guard: Guard, id: str, ttl: float) -> None:
    """Record the end of a replaced task, and keep its record for ``ttl`` seconds."""
    record = load(guard, id, in_worker=True)
    if record is None or not record.attempts:
        return
    *earlier, last = record.attempts
    last.expired_at = time.time()
    if last.error:  # While a task keeps failing, each of its sends leaves such a record.
        last.error = _without_traceback(last.error)
    save(guard, id, record.call, last, ttl, earlier)


def _without_traceback(error: tuple[str, str]) -> tuple[str, str]:
    return error[0], error[1].rstrip().rpartition("\n")[2][:200]


def _shortened(earlier: Sequence[Attempt], current: Attempt | None) -> list[int | bytes]:
    """Keep the first attempt, the latest ones and the start of an outage, with one traceback."""
    outage_start = len(earlier)
    while outage_start and earlier[outage_start - 1].postponed:
        outage_start -= 1
    kept = {0, outage_start - 1, outage_start, *range(len(earlier))[-_RECENT_ATTEMPTS:]}
    fields: list[int | bytes] = []
    for index, attempt in enumerate(earlier):
        error = attempt.error
        if error and current and current.error:
            error = _without_traceback(error)
        value = msgspec.json.encode(msgspec.structs.replace(attempt, error=error))
        fields += (attempt.fence, value if index in kept else b"")
    return fields


def load(guard: Guard, id: str, *, in_worker: bool = False) -> Record | None:
    """Return a task's record, or None if there is none."""
    port = guard.worker_port if in_worker else guard.port
    reply = run_sync(port.run(command("HGETALL", _key(guard, id), resend=True)))
    return parse(id, reply) if reply else None


def parse(id: str, reply: list[bytes] | dict[bytes, bytes]) -> Record:
    """Return the record that consists of these fields."""
    fields = parse_map(reply)
    call = msgspec.json.decode(fields.pop(b"call"), type=TaskCall)
    attempts = [msgspec.json.decode(data, type=Attempt) for data in fields.values()]
    attempts.sort(key=lambda attempt: attempt.fence)
    number = 0
    for attempt in attempts:
        number = attempt.number = attempt.number or number + 1
    return Record(id, call, attempts)


def _key(guard: Guard, id: str) -> str:
    return details_key(guard.client.namespace, id)


def _datetime(timestamp: float | None) -> datetime | None:
    if timestamp is None:
        return None
    return datetime.fromtimestamp(timestamp, UTC if settings.USE_TZ else None)


# -- Holding an enqueued task back until its caller's transactions have committed.


class Deferred:
    """Calls ``send`` after the last commit, or ``drop`` after the first rollback."""

    def __init__(
        self,
        record: Record,
        transactions: Sequence[Transaction],
        send: Callable[[], object],
        drop: Callable[[], object],
    ) -> None:
        self.record = record
        self._send = send
        self._drop = drop
        self._steps = [transaction.step() for transaction in transactions]
        waiting[record.id] = self
        for transaction in transactions:
            transaction.after_commit(self._send_if_committed, late=True, raises=True)
            transaction.after_end(self._drop_if_undone, late=True)

    @property
    def is_undone(self) -> bool:
        """Whether a transaction or a savepoint around the task has been rolled back."""
        return any(
            step.is_undone or step.transaction.state is State.ROLLED_BACK for step in self._steps
        )

    def _send_if_committed(self) -> None:
        if all(step.is_committed for step in self._steps):
            try:
                self._send()
            finally:
                del waiting[self.record.id]

    def _drop_if_undone(self) -> None:
        if self.is_undone and waiting.pop(self.record.id, None) is not None:
            self._drop()
