"""Registration of tasks, schedules and hooks, shared by the sync and async queues."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

from fencepost._context import ClientContext
from fencepost._core.validate import Key
from fencepost.errors import Refused
from fencepost.jobs.binding import QueueBinding
from fencepost.jobs.cron.schedule import Schedule, Trigger, check_policies
from fencepost.jobs.dead import DeadHook, DeadHookTask
from fencepost.jobs.hooks import LifecycleHook, Middleware, SendHook
from fencepost.jobs.log import log
from fencepost.jobs.options import (
    QueueOptions,
    ScheduleKwargs,
    SenderKwargs,
    TaskKwargs,
    TaskOptions,
)
from fencepost.jobs.protocol import MAX_BATCH, Added, NewJob, batch_length
from fencepost.jobs.task import Message, Task, Tasks, remote_function
from fencepost.jobs.task_api import AsyncCronTask, CronTask

M = TypeVar("M", bound=Middleware)
S = TypeVar("S", bound=SendHook)
L = TypeVar("L", bound=LifecycleHook)
D = TypeVar("D", bound=DeadHook)
T = TypeVar("T", bound=Task[..., Any])


class QueueBase:
    """The methods of a queue that do no I/O."""

    def __init__(self, client: ClientContext, name: str, options: QueueOptions) -> None:
        self.name = name
        self.options = options
        self.tasks = Tasks()
        self.binding = QueueBinding(client, name, options)

    def middleware(self, function: M) -> M:
        """Register a function that wraps every attempt of every job. Use this as a decorator.

        The function receives the ``Job``. It is a sync or async generator that yields once, or it
        returns a context manager. The handler's exception is raised at the ``yield``.

        Async middleware runs first, on the event loop. Sync middleware runs inside it, in the
        handler's thread. Within each kind, the first one registered is the outermost.
        """
        self.binding.hooks.add_middleware(function)
        return function

    def before_send(self, function: S) -> S:
        """Register ``function(task_name, headers)``, which can add strings to the ``headers`` dict.

        It runs in the caller's context during ``send()``, ``message()`` and ``outbox.add()``. The
        job receives the result as ``job.headers``. Scheduled runs have no headers.
        """
        if not callable(function) or inspect.iscoroutinefunction(function):
            raise Refused(f"before_send takes a sync function, got {function!r}")
        self.binding.hooks.before_send.append(function)
        return function

    def on_startup(self, function: L) -> L:
        """Register a sync or async function that each worker calls before its first job.

        An exception prevents the worker from starting. With ``--processes``, each child calls it.
        """
        self.binding.hooks.startup.append(function)
        return function

    def on_shutdown(self, function: L) -> L:
        """Register a sync or async function that each worker calls after its last job.

        Hooks run in reverse order, and exceptions are logged. With ``--processes``, each child that
        exits normally or after a time limit calls it.
        """
        self.binding.hooks.shutdown.append(function)
        return function

    def on_dead(self, function: D) -> D:
        """Register a sync or async function that receives a ``DeadJob`` when a job becomes dead.

        The call is a job of this queue with the highest priority. It runs at least once, inside the
        middleware, and is retried like a task with default options. Its own failure does not call the hooks again.
        """
        hooks = self.binding.hooks
        self.tasks.add(DeadHookTask(self, function, hooks.dead_count + 1))
        hooks.dead_count += 1
        return function

    def _task_decorator(
        self, task_type: type[Task[..., Any]], key: Callable[..., Key] | None, options: TaskKwargs
    ) -> Callable[[Any], Any]:
        validated = TaskOptions(**{**self.binding.client.defaults.of("task"), **options})

        def decorate(function: Callable[..., Any]) -> Task[..., Any]:
            task = task_type(self, function, validated, key)
            if validated.unique is not None and key is None:
                log.warning(
                    "task %r has unique= but no key=, so duplicates are not dropped", task.name
                )
            self.tasks.add(task)
            return task

        return decorate

    def _schedule_decorator(
        self,
        task_type: type[CronTask[..., Any] | AsyncCronTask[..., Any]],
        trigger: Trigger,
        missed: str,
        overlap: str,
        args: Sequence[Any],
        kwargs: Mapping[str, Any] | None,
        options: ScheduleKwargs,
    ) -> Callable[[Any], Any]:
        check_policies(missed, overlap)
        if rejected := {"unique", "debounce", "key"} & options.keys():
            raise Refused(f"a schedule does not take {', '.join(sorted(rejected))}; use overlap=")
        if not isinstance(args, list | tuple):
            raise Refused(f"args must be a tuple or a list, got {args!r}")
        defaults = self.binding.client.defaults.of("schedule")
        validated = TaskOptions(**{**defaults, **options}, unique="running")

        def decorate(function: Callable[..., Any]) -> Task[..., Any]:
            def key(*_args: Any, **_kwargs: Any) -> str:
                # A unique key is held from the enqueue until the last retry has finished.
                return f"cron:{task.name}"

            task = task_type(self, function, validated, key if overlap == "skip" else None)
            record = task.encode(tuple(args), dict(kwargs or {}), headers={})
            task.schedule = Schedule(
                name=task.name, cron=trigger, missed=missed, overlap=overlap, record=record
            )
            self.tasks.add(task)
            self.tasks.schedules.append(task.schedule)
            return task

        return decorate

    def _task_by_name(
        self, task_type: type[T], name: str, key: Callable[..., Key] | None, options: SenderKwargs
    ) -> T:
        if not isinstance(name, str):
            raise Refused(f"a task name must be a str, got {name!r}")
        registered = self.tasks.by_name.get(name)
        if not isinstance(registered, task_type):
            return task_type(self, remote_function, TaskOptions(name=name, **options), key)
        if key or options:
            raise Refused(f"task {name!r} is defined in this program; set its options in job()")
        return registered

    async def _add_many(self, messages: Iterable[Message]) -> Iterator[tuple[Message, Added]]:
        messages = list(messages)
        for message in messages:
            if not isinstance(message, Message):
                raise Refused(f"add_many() takes the results of task.message(), got {message!r}")
            if message.task.queue is not self:
                raise Refused(f"task {message.task.name!r} belongs to another queue")
        added: list[Added] = []
        for batch in _batches([message.new for message in messages]):
            added += await self.binding.enqueue(batch)
        return zip(messages, added, strict=True)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r}, tasks={sorted(self.tasks.by_name)})"


def _batches(jobs: Sequence[NewJob]) -> Iterator[Sequence[NewJob]]:
    sizes, start = [len(job.record) for job in jobs], 0
    while count := batch_length(sizes[start : start + MAX_BATCH]):
        yield jobs[start : start + count]
        start += count
