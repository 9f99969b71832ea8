"""Enqueue Django tasks as a chain, which follows the commit and the outbox like one task."""

# ruff: noqa: SLF001  # This module is the backend's part for chains.

import json
import time
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, Final, Self, TypeAlias

import msgspec
from asgiref.sync import sync_to_async

from fencepost._core.text import brief
from fencepost._core.validate import Key
from fencepost.errors import Refused
from fencepost.integrations.django.tasks import framework
from fencepost.integrations.django.tasks.backend import FencepostBackend, home_queue, priority_level
from fencepost.integrations.django.tasks.options import declared
from fencepost.integrations.django.tasks.records import TaskCall, encode_arguments
from fencepost.integrations.django.tasks.runner import check_arguments
from fencepost.integrations.django.translation import translating
from fencepost.jobs import Message, TaskOptions
from fencepost.jobs.chains import task as native
from fencepost.jobs.encoding.chain import MISPLACED_PREVIOUS, previous_positions, with_value
lazy from fencepost.integrations.django.tasks.chain_task import run_chain


@dataclass(frozen=True, slots=True)
class Step:
    """A call of a task for a chain. ``step()`` creates it."""

    task: Any
    args: list[Any]
    kwargs: dict[str, Any]
    previous: tuple[int, ...]


Stage: TypeAlias = Step | Iterable[Step]
_Stages: TypeAlias = list[Step | list[Step]]


def step(task: Any, /, *args: Any, **kwargs: Any) -> Step:
    """Describe a call of a task for ``chain.enqueue()``, without enqueuing it.

    Args:
        task: A task, or the result of its ``using()``.
        *args: Its positional arguments. ``fencepost.jobs.PREVIOUS`` becomes the result of the stage
            before.
        **kwargs: Its keyword arguments, which can be ``PREVIOUS`` too.

    Raises:
        TypeError: An argument cannot be represented as JSON.
        Refused: The task has a ``key``, or the arguments do not fit it.
    """
    if isinstance(task, Chain):
        raise Refused(native.NESTED)
    if not isinstance(task, framework.base.Task):
        raise Refused(f"step() takes a task and then its arguments, got {brief(task)}")
    if declared.get(task.module_path, {}).get("key"):
        raise Refused(
            f"task {task.module_path!r} cannot be a step of a chain, because its key could drop "
            "the job; let a task without a key run it with call()"
        )
    check_arguments(task, args, kwargs)
    previous = previous_positions(args, kwargs)
    plain_args, plain_kwargs = json.loads(
        encode_arguments(*with_value(args, kwargs, previous, None))
    )
    return Step(task, plain_args, plain_kwargs, previous)


@dataclass(frozen=True, slots=True)
class Chain:
    """The class of ``chain``, which has the methods of a task."""

    _changes: dict[str, Any] = field(default_factory=dict)

    def using(
        self,
        *,
        priority: int | None = None,
        queue_name: str | None = None,
        run_after: datetime | None = None,
        backend: str | None = None,
    ) -> Self:
        """Return a copy whose own job has other options. Each step keeps those of its task.

        By default, that job has the highest priority. It waits in the queue ``"default"``, or else
        in the first of ``QUEUES``.
        """
        given = {
            "priority": priority,
            "queue_name": queue_name,
            "run_after": run_after,
            "backend": backend,
        }
        changes = {name: value for name, value in given.items() if value is not None}
        return replace(self, _changes=self._changes | changes)

    @translating()
    def enqueue(
        self, *stages: Stage, on_failure: Step | None = None, key: Key | None = None
    ) -> Any:
        """Enqueue a chain, and return a ``TaskResult`` whose value is that of the last stage.

        It is sent at the commit or through the outbox, as a task is. With ``ImmediateBackend``, the
        steps run here, one after another.

        Args:
            *stages: Each is one ``step()``, or an iterable of them that run in parallel.
            on_failure: The step to enqueue if another one fails, or is cancelled or lost.
            key: While a chain with this key is unfinished, return its result and enqueue nothing.

        Raises:
            Refused: ``PREVIOUS`` is misplaced, a step has another kind of backend than the chain,
                or the chain is too large.
            Unavailable: The chain was not sent, and no outbox could take it.
            OutcomeUnknown: The chain may have been sent, and no outbox could take it.
        """
        listed: _Stages = [
            [*map(_checked, each)] if native.is_parallel(each) else _checked(each)
            for each in stages
        ]
        failure_steps = [] if on_failure is None else [_checked(on_failure)]
        if any(each.previous for each in _steps(listed[:1]) + failure_steps):
            raise Refused(MISPLACED_PREVIOUS)
        task = self._task(_steps(listed) + failure_steps)
        if isinstance(backend := task.get_backend(), FencepostBackend):
            return _submit(backend, task, listed, on_failure, key)
        described = [
            [*map(_as_json, each)] if isinstance(each, list) else _as_json(each) for each in listed
        ]
        return task.enqueue(described, on_failure and _as_json(on_failure))

    async def aenqueue(
        self, *stages: Stage, on_failure: Step | None = None, key: Key | None = None
    ) -> Any:
        """Enqueue a chain from async code. ``enqueue()`` describes the arguments."""
        return await sync_to_async(self.enqueue)(*stages, on_failure=on_failure, key=key)

    def get_result(self, result_id: str) -> Any:
        """Return a chain's current ``TaskResult``. It is ``RUNNING`` from the first stage on."""
        return self._task([]).get_result(result_id)

    async def aget_result(self, result_id: str) -> Any:
        """Return a chain's current ``TaskResult`` from async code."""
        return await sync_to_async(self.get_result)(result_id)

    def _task(self, steps: list[Step]) -> Any:
        """Return the task that stands for a chain of these steps, or raise ``Refused``."""
        aliases = dict.fromkeys(each.task.backend for each in steps)
        kinds = [_kind(alias) for alias in aliases]
        alias = self._changes.get("backend")
        if alias is None and kinds and kinds[0] is not FencepostBackend:
            alias = next(iter(aliases))
        options: dict[str, Any] = home_queue(alias)
        kind = _kind(options["backend"])
        if any(each is not kind for each in kinds):
            raise Refused(f"all steps of this chain need a {kind.__name__}, as the chain has")
        if kind is FencepostBackend:
            options["priority"] = framework.base.TASK_MAX_PRIORITY
        return run_chain.using(**options | self._changes)


chain: Final = Chain()
"""Runs tasks in stages, as in ``chain.enqueue(step(first), [step(part, 1), step(part, 2)])``."""


class _ChainOfTasks(native.BaseChainTask):
    def record(self, stages: list[Any], on_failure: Message | None, call: TaskCall) -> bytes:
        plan = self._plan(stages, on_failure)
        plan.django_call = msgspec.json.encode(call)
        return self._record(plan, is_named=False)


def _submit(
    backend: FencepostBackend, task: Any, stages: _Stages, on_failure: Step | None, key: Key | None
) -> Any:
    call = backend._call(task, (), {}, time.time())
    tasks = backend._tasks(call.queue)
    options = TaskOptions(
        name=native.OPTIONS.name,
        crashes=native.OPTIONS.crashes,
        priority=priority_level(call.priority),
        result_ttl=tasks.options_of(call.path)["result_ttl"],
        unique=None if key is None else "running",
    )
    job_task = _ChainOfTasks(tasks.queue, options, None if key is None else lambda: key)
    messages = [
        [*map(_message, each)] if isinstance(each, list) else _message(each) for each in stages
    ]
    record = job_task.record(messages, _message(on_failure) if on_failure else None, call)
    return backend._submit(call, lambda id: tasks.chain_message(id, call, job_task, record))


def _checked(step: object) -> Step:
    if not isinstance(step, Step):
        raise Refused(f"a step of a chain must be the result of step(task, ...), got {brief(step)}")
    return step


def _steps(stages: _Stages) -> list[Step]:
    return [step for each in stages for step in (each if isinstance(each, list) else [each])]


def _kind(alias: str) -> type:
    """Return the class of a backend that can run chains, or raise ``Refused``."""
    for kind in (FencepostBackend, framework.ImmediateBackend, framework.DummyBackend):
        if isinstance(framework.task_backends[alias], kind):
            return kind
    raise Refused(f"TASKS[{alias!r}] cannot run a chain; use FencepostBackend or ImmediateBackend")


def _message(step: Step) -> Message:
    backend: FencepostBackend = step.task.get_backend()
    call = backend._call(step.task, step.args, step.kwargs, 0.0)  # Its worker sets the time.
    return backend._tasks(call.queue).step_message(call, step.previous)


def _as_json(step: Step) -> dict[str, Any]:
    task = step.task
    return {
        "path": task.module_path,
        "using": {"backend": task.backend, "queue_name": task.queue_name},
        "args": step.args,
        "kwargs": step.kwargs,
        "previous": step.previous,
    }
