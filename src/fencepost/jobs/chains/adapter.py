"""Pass the results of native jobs to the next stage, and to the caller of ``result()``.

A value takes the way that ``result()`` and ``send()`` would give it. The chain's worker needs the task of
the receiving step for that, unless the value is plain data.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from fencepost._serialization.values import PLAIN_TYPES, measure
from fencepost.errors import Refused
from fencepost.jobs.binding import QueueBinding
from fencepost.jobs.chains.plan import Plan, Stage, Step
from fencepost.jobs.chains.results import (
    TaskFinder,
    read_step_result,
    unknown_task,
    with_step_results,
)
from fencepost.jobs.encoding import record as records
from fencepost.jobs.encoding.chain import PLACEHOLDER, Progress, with_value
from fencepost.jobs.encoding.record import Body, Metadata, Unreadable
from fencepost.jobs.job import Job
from fencepost.jobs.task import Task

InThread = Callable[[Callable[[], Any]], Awaitable[Any]]
_PORTABLE_TYPES: Final = PLAIN_TYPES | {tuple}


class UnknownFields(Unreadable):
    """This worker's classes would drop fields of ``PREVIOUS``."""


class Adapter:
    """The values and hooks of one attempt of a chain. Django's tasks have a subclass.

    ``in_thread`` calls a function that may block, such as the receiver of a signal.

    Attributes:
        max_size: The limit for a step with ``PREVIOUS`` and for the chain's result.
    """

    def __init__(self, home: QueueBinding, plan: Plan, job: Job, in_thread: InThread) -> None:
        self.home = home
        self.plan = plan
        self.job = job
        self.in_thread = in_thread
        self._find = TaskFinder(home)
        self._dropped: set[str] = set()  # The fields of the read results that this worker lacks.
        used = [each for each in self._find.queues if each.name in (home.name, *plan.histories)]
        self.max_size: int = max([plan.max_size, *(each.binding.options.max_body for each in used)])

    async def on_running(self, progress: Progress) -> None:
        """Note that the chain has started, or is still running after a long time."""

    async def on_done(self, progress: Progress, result: bytes, missing: str) -> None:
        """Note that the chain has succeeded. ``missing`` says why it has no result, if it has none."""

    async def on_failed(self, progress: Progress, error: Exception) -> None:
        """Note that the chain is dead or cancelled."""

    def value_of(self, step: Step, result: bytes) -> Any:
        """Return what a step has returned, or raise ``Unreadable``."""
        return read_step_result(self._find, step.queue, step.task, result, self._dropped)

    def with_previous(self, step: Step, value: Any) -> bytes:
        """Return the record of a step in which ``PREVIOUS`` is ``value``.

        Raises:
            Refused: The task does not accept the value, or the record is too large.
            UnknownTask: This worker lacks the task, and the value is not plain data.
            UnknownFields: The step would not get all fields of the value.
        """
        body = records.unpack(step.record)
        metadata = body.metadata or Metadata()
        task = self._find(step.queue, step.task)
        if task is not None and _fits(task, body):
            self._add_exact_copies(task, body, metadata, step.previous, value)
        elif not measure(value)[1] <= _PORTABLE_TYPES:
            raise unknown_task(step.queue, step.task)
        args, kwargs = with_value(body.args, body.kwargs, step.previous, value)
        return records.with_call(step.record, self.pack(body.task, args, kwargs, metadata))

    def result_of(self, stage: Stage, results: Sequence[bytes]) -> bytes:
        """Return the packed result of a last stage, or raise ``Unreadable`` if there is none.

        It is plain data. If a task must rebuild a part of that, the steps' own results follow it.
        """
        values = [records.unpack_value(result) for result in results]
        packed = self.pack_result(values if stage.is_parallel else values[0])
        return with_step_results(packed, stage, results)

    def missing_result(self, reason: str) -> bytes:
        """Return the packed result of a chain that has succeeded without one."""
        return records.pack_missing_value(reason)

    def pack(
        self, task: str, args: tuple[Any, ...], kwargs: dict[str, Any], metadata: Metadata | None
    ) -> bytes:
        """Encode the body of a step with ``PREVIOUS``, or raise ``Refused``."""
        return records.pack(task, args, kwargs, self.max_size, metadata)

    def pack_result(self, value: Any) -> bytes:
        """Encode the chain's result, or raise ``Unreadable`` if it is too large."""
        packed = records.pack_value(value, "its result", measure(value)[1])
        if len(packed) > self.max_size:
            raise Unreadable(f"its result takes {len(packed)} bytes, more than {self.max_size}")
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
        sent = [*args, *kwargs.values()]
        exact, dropped, keys = task._converter.verify(record, sent, measure(value)[1])
        if unknown := sorted(field for field in keys | self._dropped if not task._ignores(field)):
            raise UnknownFields(
                f"this worker does not know {', '.join(unknown)[:200]}; if the step needs those "
                "values, declare their fields. Otherwise list them in ignore_fields= of task "
                f"{task.name!r}"
            )
        metadata.exact |= exact
        metadata.ignored = sorted({*metadata.ignored, *dropped})


def _fits(task: Task[..., Any], body: Body) -> bool:
    """Return whether a task has the parameters that the step's sender knew. A deploy changes them."""
    if body.metadata and task._positions.have_moved(body.metadata.names, len(body.args)):
        return False
    try:
        task._converter.is_plain(body.args, body.kwargs)
    except Refused:
        return False
    return True
