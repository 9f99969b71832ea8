"""Pass the results of native jobs to the next stage, and to the caller of ``result()``.

A value takes the way that ``result()`` and ``send()`` would give it. The chain's worker needs a step's
task for that, unless the value is plain data. It never guesses a type.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import msgspec

from fencepost._serialization.values import PLAIN_TYPES, measure
from fencepost.errors import Refused
from fencepost.jobs.binding import QueueBinding
from fencepost.jobs.chains.plan import Plan, Stage, Step
from fencepost.jobs.encoding import record as records
from fencepost.jobs.encoding.chain import PLACEHOLDER, Progress, with_value
from fencepost.jobs.encoding.record import Body, Metadata, UnknownTask, Unreadable
from fencepost.jobs.job import Job
from fencepost.jobs.task import Task, Tasks

InThread = Callable[[Callable[[], Any]], Awaitable[Any]]
_PORTABLE_TYPES: Final = PLAIN_TYPES | {tuple}
_Part = tuple[str, str, bool, bytes]
"""The queue, the task, ``is_typed`` and the packed result of one of a chain's last steps."""


class Adapter:
    """The values and hooks of one attempt of a chain. Django's tasks have a subclass.

    ``in_thread`` calls a function that may block, such as the receiver of a signal.
    """

    def __init__(self, home: QueueBinding, plan: Plan, job: Job, in_thread: InThread) -> None:
        self.home = home
        self.plan = plan
        self.job = job
        self.in_thread = in_thread
        self._find = _TaskFinder(home)

    async def on_running(self, progress: Progress) -> None:
        """Note that the chain has started, or is still running after a long time."""

    async def on_done(self, progress: Progress, result: bytes) -> None:
        """Note that the chain has succeeded."""

    async def on_failed(self, progress: Progress, error: Exception) -> None:
        """Note that the chain is dead or cancelled."""

    def value_of(self, step: Step, result: bytes) -> Any:
        """Return what a step has returned, or raise ``Unreadable``."""
        return _read(self._find, (step.queue, step.task, step.is_typed, result))

    def with_previous(self, step: Step, value: Any) -> bytes:
        """Return the record of a step in which ``PREVIOUS`` is ``value``.

        Raises:
            Refused: The task does not accept the value, or the record is too large.
            UnknownTask: This worker lacks the task, and the value is not plain data.
        """
        body = records.unpack(step.record)
        metadata = body.metadata or Metadata()
        task = self._find(step.queue, step.task)
        if task is not None and _fits(task, body):
            self._add_exact_copies(task, body, metadata, step.previous, value)
        elif not measure(value)[1] <= _PORTABLE_TYPES:
            raise _unknown(step.queue, step.task)
        args, kwargs = with_value(body.args, body.kwargs, step.previous, value)
        return records.with_call(step.record, self.pack(body.task, args, kwargs, metadata))

    def result_of(self, stage: Stage, results: Sequence[bytes]) -> bytes:
        """Return the packed result of a last stage, or raise ``Unreadable`` if there is none.

        It is plain data. If a task must rebuild a part of that, the steps' own results follow it.
        """
        values = [records.unpack_value(result) for result in results]
        packed = self.pack_result(values if stage.is_parallel else values[0])
        parts: list[_Part] = [
            (step.queue, step.task, step.is_typed, result)
            for step, result in zip(stage.steps, results, strict=True)
        ]
        if not any(map(_needs_task, parts)):
            return packed
        return records.with_exact_copy(packed, msgspec.msgpack.encode([stage.is_parallel, parts]))

    def pack(
        self, task: str, args: tuple[Any, ...], kwargs: dict[str, Any], metadata: Metadata | None
    ) -> bytes:
        """Encode the body of a step with ``PREVIOUS``, or raise ``Refused``."""
        return records.pack(task, args, kwargs, self.plan.max_size, metadata)

    def pack_result(self, value: Any) -> bytes:
        """Encode the chain's result, or raise ``Unreadable`` if it is too large."""
        packed = records.pack_value(value, "its result", measure(value)[1])
        if len(packed) > self.plan.max_size:
            raise Unreadable(
                f"its result takes {len(packed)} bytes, more than {self.plan.max_size}"
            )
        return packed

    def _add_exact_copies(
        self, task: Task[..., Any], body: Body, metadata: Metadata, at: Sequence[int], value: Any
    ) -> None:
        """Verify a value as ``send()`` does. The step's sender has verified the other arguments."""
        others = range(len(body.args) + len(body.kwargs))
        args, kwargs = with_value(
            *with_value(body.args, body.kwargs, others, PLACEHOLDER), at, value
        )
        record = task._header + self.pack(body.task, args, kwargs, None)
        exact, dropped = task._verify(record, [*args, *kwargs.values()], measure(value)[1])
        metadata.exact |= exact
        metadata.ignored = sorted({*metadata.ignored, *dropped})


def read_result(home: QueueBinding, packed: bytes) -> Any:
    """Decode what ``Adapter.result_of`` has returned, or raise ``Unreadable``."""
    if not (copy := records.exact_copy_of(packed)):
        return records.unpack_value(packed)
    is_parallel, parts = msgspec.msgpack.decode(copy, type=tuple[bool, list[_Part]])
    find = _TaskFinder(home)
    try:
        values = [_read(find, part) for part in parts]
    except UnknownTask:
        raise Unreadable(
            "its result cannot be rebuilt; if you need its types, import the tasks of its last "
            "stage. Otherwise call queue.handle(id).result(), which returns plain data"
        ) from None
    return values if is_parallel else values[0]


class _TaskFinder:
    """Finds a task among the queues that this process has created from one client."""

    def __init__(self, home: QueueBinding) -> None:
        self._home = home
        self._found: dict[tuple[str, str], Task[..., Any] | None] = {}

    def __call__(self, queue: str, name: str) -> Task[..., Any] | None:
        if (queue, name) not in self._found:
            registries = [getattr(each, "tasks", None) for each in self._home.client._components]
            tasks = [each.by_name.get(name) for each in registries if isinstance(each, Tasks)]
            matches = [task for task in tasks if task and task._binding.name == queue]
            # A program may create a queue twice, and the worker's own object then comes first.
            matches.sort(key=lambda task: task._binding is not self._home)
            self._found[queue, name] = matches[0] if matches else None
        return self._found[queue, name]


def _read(find: _TaskFinder, part: _Part) -> Any:
    queue, name, _, result = part
    if (task := find(queue, name)) is not None:
        return task._read_result(result)
    if _needs_task(part):
        raise _unknown(queue, name)
    return records.unpack_value(result)


def _needs_task(part: _Part) -> bool:
    _, _, is_typed, result = part
    return is_typed or records.exact_copy_of(result) is not None


def _fits(task: Task[..., Any], body: Body) -> bool:
    """Return whether a task has the parameters that the step's sender knew. A deploy changes them."""
    if body.metadata and task._positions.have_moved(body.metadata.names, len(body.args)):
        return False
    try:
        task._converter.is_plain(body.args, body.kwargs)
    except Refused:
        return False
    return True


def _unknown(queue: str, task: str) -> UnknownTask:
    return UnknownTask(
        f"this worker needs the sender's task {task!r} of queue {queue!r} to keep the types of "
        "PREVIOUS; let the workers of the chain's queue import that task, or pass only plain data"
    )
