"""The task whose arguments are the stages of a chain."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, TypeAlias, TypeGuard

from fencepost._core.text import brief
from fencepost._core.validate import Key
from fencepost.errors import Refused
from fencepost.jobs.chains.plan import MIN_MAX_SIZE, MIN_RESULT_TTL, Plan, Stage, Step, new_prefix
from fencepost.jobs.chains.results import read_chain_result
from fencepost.jobs.encoding import record as records
from fencepost.jobs.encoding.chain import CHAIN_TASK, MISPLACED_PREVIOUS, Progress
from fencepost.jobs.encoding.record import Metadata
from fencepost.jobs.options import TaskOptions
from fencepost.jobs.protocol import NewJob
from fencepost.jobs.task import Message, Task, Template, new_id

StageMessages: TypeAlias = Message | Iterable[Message]
# The crashes of all its attempts add up, and a chain has at least one attempt per stage.
OPTIONS: Final = TaskOptions(name=CHAIN_TASK, priority=0, crashes=20)
NESTED: Final = "a chain cannot be a step; pass its stages to the outer chain instead"


def _chain(*stages: StageMessages, on_failure: Message | None = None) -> Any:
    """Run jobs in stages."""
    raise Refused("a chain cannot be called directly; use send() to run it")


class BaseChainTask(Task[..., Any]):
    """The part of a chain's task that the sync API, the async API and Django share."""

    _has_own_signature = False

    def __init__(
        self, queue: Any, options: TaskOptions = OPTIONS, key: Callable[[], Key] | None = None
    ) -> None:
        super().__init__(queue, _chain, options, key)

    def _new_job(
        self,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        when: str = "",
        id: str = "",
        remember: float = 0.0,
        expires: str = "",
        time_limit_ms: int = 0,
    ) -> NewJob:
        if unknown := kwargs.keys() - {"on_failure"}:
            raise Refused(f"a chain takes only the keyword on_failure, got {min(unknown)!r}")
        plan = self._plan(args, kwargs.get("on_failure"))
        record = self._record(plan, is_named=bool(id))
        return NewJob(id or new_id(), when or self._when, record, False, remember, kept=not id)

    def _plan(self, stages: Sequence[object], on_failure: object) -> Plan:
        """Return the plan of a chain, or raise ``Refused``."""
        plan = Plan([], None, max(MIN_MAX_SIZE, self._binding.options.max_body), {})

        def step(message: object) -> Step:
            if not isinstance(message, Message):
                raise Refused(
                    f"a step of a chain must be the result of task.message(), got {brief(message)}"
                )
            queue = message.task._binding
            if queue.client is not self._binding.client:
                raise Refused(f"task {message.task.name!r} has another client than its chain")
            plan.max_size = max(plan.max_size, queue.options.max_body)
            plan.histories[queue.name] = queue.options.history
            return _as_step(message)

        for stage in stages:
            if is_parallel(stage):
                plan.stages.append(Stage([*map(step, stage)], is_parallel=True))
            else:
                plan.stages.append(Stage([step(stage)], is_parallel=False))
        plan.on_failure = None if on_failure is None else step(on_failure)
        first_steps = plan.stages[0].steps if plan.stages else []
        if any(each and each.previous for each in (*first_steps, plan.on_failure)):
            raise Refused(MISPLACED_PREVIOUS)
        return plan

    def _record(self, plan: Plan, *, is_named: bool) -> bytes:
        """Run the ``before_send`` hooks, and return the record to store."""
        progress = Progress(plan.pack(), new_prefix(), is_named)
        metadata = Metadata(self._binding.hooks.headers_for(self.name), chain=progress)
        header = self._header if self._key is None else self._keyed_header(self._key())
        # The chain's result is that of its last steps, so it stays for as long as they ask.
        ttls = [step.result_ttl for stage in plan.stages[-1:] for step in stage.steps]
        header = records.with_result_ttl(
            header, max(self.options.result_ttl, MIN_RESULT_TTL, *ttls)
        )
        return header + records.pack(self.name, (*plan.describe(0),), {}, plan.max_size, metadata)

    def _read_result(self, packed: bytes) -> Any:
        return read_chain_result(self._binding, packed)


def is_parallel(stage: object) -> TypeGuard[Iterable[object]]:
    """Return whether a stage is a collection of steps."""
    return isinstance(stage, Iterable) and not isinstance(stage, str | bytes | Mapping)


def _as_step(message: Message) -> Step:
    task = message.task
    if isinstance(task, BaseChainTask):
        raise Refused(NESTED)
    task._refuse_key_in_step()
    if message.is_named:
        raise Refused(
            f"a step of task {task.name!r} cannot have an id of its own; to drop a repeated send, "
            "use queue.chain.named(id)"
        )
    if isinstance(message, Template):
        job, previous = message.incomplete, message.previous
    else:
        job, previous = message.new, ()
    return Step(task._binding.name, task.name, job.when, job.record, previous)
