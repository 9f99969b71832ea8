"""Read the results of native steps, in a process that may have other classes than their workers.

A step's worker marks its result as plain data, or adds an exact copy. A reader therefore never guesses a
type. It needs the step's task only to find the application's classes.
"""

from collections.abc import Sequence
from typing import Any, Final

import msgspec

from fencepost.jobs.binding import QueueBinding
from fencepost.jobs.chains.plan import Stage
from fencepost.jobs.encoding import record as records
from fencepost.jobs.encoding.arguments import rebuild_undeclared
from fencepost.jobs.encoding.record import UnknownTask, Unreadable
from fencepost.jobs.task import Task, Tasks

_NONE: Final = records.pack_value(None, "None")
_Part = tuple[str, str, bytes]
"""The queue, the task and the packed result of one of a chain's last steps."""


class LostResult(Unreadable):
    """No worker can read a step's result, because it was not stored whole."""


class TaskFinder:
    """Finds tasks in ``queues``, which are those that this process has created from one client."""

    def __init__(self, home: QueueBinding) -> None:
        self.queues: list[Any] = [
            each
            for each in home.client._components
            if isinstance(getattr(each, "tasks", None), Tasks)
        ]
        # A program may create a queue twice, and the worker's own object then comes first.
        self.queues.sort(key=lambda each: each.binding is not home)

    def __call__(self, queue: str, name: str) -> Task[..., Any] | None:
        """Return a task, or None if this process lacks it."""
        tasks = (each.tasks.by_name.get(name) for each in self.queues if each.name == queue)
        return next(filter(None, tasks), None)


def unknown_task(queue: str, task: str) -> UnknownTask:
    """Return the error of a worker that lacks the task of a step."""
    return UnknownTask(
        f"this worker needs the sender's task {task!r} of queue {queue!r} to keep the types of "
        "PREVIOUS; let the workers of the chain's queue import that task, or pass only plain data"
    )


def plain_value(result: bytes) -> Any:
    """Return a step's result as plain data, or raise ``LostResult``."""
    try:
        return records.unpack_value(result)
    except Unreadable as error:
        raise LostResult(str(error)) from None


def read_step_result(
    find: TaskFinder, queue: str, name: str, result: bytes, dropped: set[str]
) -> Any:
    """Return what a step has returned, and add the fields that this process lacks to ``dropped``.

    Raises:
        LostResult: The result was not stored whole.
        UnknownTask: This process lacks the task, which declares a class of the result.
        Unreadable: The task of this process has other classes.
    """
    copy = records.exact_copy_of(result)
    if copy == records.PLAIN_COPY:
        return plain_value(result)
    task = find(queue, name)
    if copy is None:  # The result is None or missing, or a worker of 2.1.0 has run the step.
        value = plain_value(result)
        return task._read_result(result) if task else value
    if not copy:
        raise LostResult(
            "its result cannot be rebuilt; if the task's return annotation lacks its class, add "
            "that. Otherwise return plain data"
        )
    try:
        if task is None:
            return rebuild_undeclared(copy)
        return task._converter.rebuild_result(result, copy, dropped)
    except Exception as error:  # An application's constructor may raise anything.
        if task is None:
            raise unknown_task(queue, name) from None
        raise Unreadable(
            f"its result does not fit this worker's classes ({type(error).__name__}); give all "
            "workers the same version of the task"
        ) from None


def with_step_results(packed: bytes, stage: Stage, results: Sequence[bytes]) -> bytes:
    """Add the results of a chain's last steps to its own plain one, unless they are plain too."""
    if all(each == _NONE or records.exact_copy_of(each) == records.PLAIN_COPY for each in results):
        return packed
    parts: list[_Part] = [
        (step.queue, step.task, result) for step, result in zip(stage.steps, results, strict=True)
    ]
    return records.with_exact_copy(packed, msgspec.msgpack.encode([stage.is_parallel, parts]))


def read_chain_result(home: QueueBinding, packed: bytes) -> Any:
    """Decode what ``with_step_results`` has returned, or raise ``Unreadable``."""
    if not (copy := records.exact_copy_of(packed)):
        return records.unpack_value(packed)
    is_parallel, parts = msgspec.msgpack.decode(copy, type=tuple[bool, list[_Part]])
    find = TaskFinder(home)
    try:
        values = [read_step_result(find, *part, set()) for part in parts]
    except Unreadable:
        raise Unreadable(
            "its result cannot be rebuilt; if you need its types, import the tasks of its last "
            "stage, whose return annotations must have its classes. Otherwise call "
            "queue.handle(id).result(), which returns plain data"
        ) from None
    return values if is_parallel else values[0]
