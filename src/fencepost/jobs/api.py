"""The sync and async job queues that ``client.jobs()`` returns."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Unpack

from fencepost._context import AsyncContext, SyncContext
from fencepost._core.port import run_sync
from fencepost._core.validate import Duration, Key
from fencepost.jobs import protocol
from fencepost.jobs.base import QueueBase
from fencepost.jobs.cron.expression import Cron
from fencepost.jobs.cron.schedule import Interval
from fencepost.jobs.dead import AsyncDeadJobs, DeadJobs
from fencepost.jobs.handles import AsyncJobHandle, JobHandle
from fencepost.jobs.options import QueueOptions, ScheduleKwargs, SenderKwargs, TaskKwargs
from fencepost.jobs.scripts import QueueStats
from fencepost.jobs.task import Message, stored_id
from fencepost.jobs.task_api import (
    AsyncCronDecorator,
    AsyncCronTask,
    AsyncDecorator,
    AsyncTask,
    AsyncTiming,
    CronDecorator,
    CronTask,
    Decorator,
    SyncTask,
    SyncTiming,
)
from fencepost.jobs.worker.api import AsyncWorker, Worker

__all__ = [
    "AsyncDead",
    "AsyncJobs",
    "AsyncTask",
    "AsyncTiming",
    "DeadJobs",
    "Jobs",
    "SyncTask",
    "SyncTiming",
]

AsyncDead = AsyncDeadJobs  # The name from release 0.1.0.


class AsyncJobs(QueueBase):
    """A job queue with at-least-once delivery. Create it with ``AsyncClient.jobs()``.

    Workers know only the tasks that are registered on this object, so create it once and import it.

    Attributes:
        name: Name of the queue.
        options: The queue's options.
        dead: The dead-lettered jobs.
    """

    def __init__(self, client: AsyncContext, name: str, options: QueueOptions) -> None:
        super().__init__(client, name, options)
        self.dead = AsyncDeadJobs(self.binding)

    def job(
        self, *, key: Callable[..., Key] | None = None, **options: Unpack[TaskKwargs]
    ) -> AsyncDecorator:
        """Return a decorator that registers a sync or async function as a task.

        Args:
            key: Computes a job's unique key from its arguments. All tasks of the queue share keys.
            **options: Retries, time limit, priority and the other fields of ``TaskOptions``.

        Raises:
            Refused: An option is invalid, or the task's name is taken.
        """
        return self._task_decorator(AsyncTask, key, options)

    def cron(
        self,
        expression: str,
        *,
        tz: str = "UTC",
        missed: str = "one",
        overlap: str = "skip",
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        **options: Unpack[ScheduleKwargs],
    ) -> AsyncCronDecorator:
        """Return a decorator that runs a function on a cron schedule, once across all workers.

        Args:
            expression: Minute, hour, day of month, month and weekday, or an alias like ``@daily``.
            tz: IANA name of the expression's time zone.
            missed: Runs to catch up on after an outage: ``"one"`` (the latest), ``"all"`` (the
                latest 100) or ``"skip"`` (none).
            overlap: Whether to ``"skip"`` or ``"allow"`` a run while the previous one is unfinished.
            args: Positional arguments for each run.
            kwargs: Keyword arguments for each run.
            **options: The fields of ``TaskOptions``, except ``unique`` and ``debounce``.

        Raises:
            Refused: The expression, the time zone, an argument or an option is invalid.
        """
        return self._schedule_decorator(
            AsyncCronTask, Cron(expression, tz), missed, overlap, args, kwargs, options
        )

    def every(
        self,
        interval: Duration,
        *,
        missed: str = "one",
        overlap: str = "skip",
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        **options: Unpack[ScheduleKwargs],
    ) -> AsyncCronDecorator:
        """Return a decorator that runs a function at a fixed interval, once across all workers.

        Args:
            interval: Time between runs, at least 1 s. Runs fall on its multiples in Unix time.
            missed: Runs to catch up on after an outage: ``"one"``, ``"all"`` or ``"skip"``.
            overlap: Whether to ``"skip"`` or ``"allow"`` a run while the previous one is unfinished.
            args: Positional arguments for each run.
            kwargs: Keyword arguments for each run.
            **options: The fields of ``TaskOptions``, except ``unique`` and ``debounce``.
        """
        return self._schedule_decorator(
            AsyncCronTask, Interval(interval), missed, overlap, args, kwargs, options
        )

    def task(
        self, name: str, *, key: Callable[..., Key] | None = None, **options: Unpack[SenderKwargs]
    ) -> AsyncTask[..., Any]:
        """Return a task by name, to send it without importing its code.

        If only the workers define the task, its name and arguments cannot be checked here. Its
        ``key`` and the ``options`` that are stored with each job then come from this call.
        """
        return self._task_by_name(AsyncTask, name, key, options)

    async def add_many(self, messages: Iterable[Message]) -> list[AsyncJobHandle[Any]]:
        """Send the results of ``task.message()`` in batches, and return their handles in order.

        Raises:
            Unavailable: A batch and all later ones were not sent. Earlier batches were.
            OutcomeUnknown: A batch may have been sent, and later ones were not.
        """
        added = await self._add_many(messages)
        return [
            AsyncJobHandle(self.binding, id, verdict, message.task)
            for message, (verdict, id) in added
        ]

    def handle(self, id: Key) -> AsyncJobHandle[Any]:
        """Return a handle for a job id, without checking that the job exists."""
        return AsyncJobHandle(self.binding, stored_id(id), "", None)

    async def pause(self) -> None:
        """Stop all workers from starting jobs. Running jobs continue, and sending still works."""
        await protocol.pause(self.binding.client.port, self.binding.context, True)

    async def resume(self) -> None:
        """Let workers start jobs again after ``pause()``."""
        await protocol.pause(self.binding.client.port, self.binding.context, False)

    async def purge(self, task: str | None = None, *, delayed: bool = True) -> int:
        """Delete the jobs that have not started or that wait for a retry, and return their number.

        Their status becomes ``gone``. Jobs that are sent during the call may be deleted too.

        Args:
            task: Name of the only task whose jobs are deleted.
            delayed: Whether to delete jobs that are not due yet.
        """
        return await protocol.purge(self.binding.client.port, self.binding.context, task, delayed)

    async def count(self) -> QueueStats:
        """Return the number of jobs in each state, and how late the queue is."""
        return await protocol.count(self.binding.client.port, self.binding.context)

    def worker(
        self, *, concurrency: int = 10, grace: Duration = 20.0, name: str | None = None
    ) -> AsyncWorker:
        """Create a worker. Start it with ``run()`` or ``async with``.

        Args:
            concurrency: Number of jobs to run at once, from 1 to 1000.
            grace: Time that running jobs get to finish on shutdown, before they are requeued.
            name: Prefix of the worker's name in logs and the CLI. The default is ``host:pid``.
        """
        return AsyncWorker(self, concurrency, grace, name)


class Jobs(QueueBase):
    """A job queue with at-least-once delivery. Create it with ``Client.jobs()``.

    Workers know only the tasks that are registered on this object, so create it once and import it.

    Attributes:
        name: Name of the queue.
        options: The queue's options.
        dead: The dead-lettered jobs.
    """

    def __init__(self, client: SyncContext, name: str, options: QueueOptions) -> None:
        super().__init__(client, name, options)
        self.dead = DeadJobs(self.binding)

    def job(
        self, *, key: Callable[..., Key] | None = None, **options: Unpack[TaskKwargs]
    ) -> Decorator:
        """Return a decorator that registers a sync or async function as a task.

        Args:
            key: Computes a job's unique key from its arguments. All tasks of the queue share keys.
            **options: Retries, time limit, priority and the other fields of ``TaskOptions``.

        Raises:
            Refused: An option is invalid, or the task's name is taken.
        """
        return self._task_decorator(SyncTask, key, options)

    def cron(
        self,
        expression: str,
        *,
        tz: str = "UTC",
        missed: str = "one",
        overlap: str = "skip",
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        **options: Unpack[ScheduleKwargs],
    ) -> CronDecorator:
        """Return a decorator that runs a function on a cron schedule, once across all workers.

        Args:
            expression: Minute, hour, day of month, month and weekday, or an alias like ``@daily``.
            tz: IANA name of the expression's time zone.
            missed: Runs to catch up on after an outage: ``"one"`` (the latest), ``"all"`` (the
                latest 100) or ``"skip"`` (none).
            overlap: Whether to ``"skip"`` or ``"allow"`` a run while the previous one is unfinished.
            args: Positional arguments for each run.
            kwargs: Keyword arguments for each run.
            **options: The fields of ``TaskOptions``, except ``unique`` and ``debounce``.

        Raises:
            Refused: The expression, the time zone, an argument or an option is invalid.
        """
        return self._schedule_decorator(
            CronTask, Cron(expression, tz), missed, overlap, args, kwargs, options
        )

    def every(
        self,
        interval: Duration,
        *,
        missed: str = "one",
        overlap: str = "skip",
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        **options: Unpack[ScheduleKwargs],
    ) -> CronDecorator:
        """Return a decorator that runs a function at a fixed interval, once across all workers.

        Args:
            interval: Time between runs, at least 1 s. Runs fall on its multiples in Unix time.
            missed: Runs to catch up on after an outage: ``"one"``, ``"all"`` or ``"skip"``.
            overlap: Whether to ``"skip"`` or ``"allow"`` a run while the previous one is unfinished.
            args: Positional arguments for each run.
            kwargs: Keyword arguments for each run.
            **options: The fields of ``TaskOptions``, except ``unique`` and ``debounce``.
        """
        return self._schedule_decorator(
            CronTask, Interval(interval), missed, overlap, args, kwargs, options
        )

    def task(
        self, name: str, *, key: Callable[..., Key] | None = None, **options: Unpack[SenderKwargs]
    ) -> SyncTask[..., Any]:
        """Return a task by name, to send it without importing its code.

        If only the workers define the task, its name and arguments cannot be checked here. Its
        ``key`` and the ``options`` that are stored with each job then come from this call.
        """
        return self._task_by_name(SyncTask, name, key, options)

    def add_many(self, messages: Iterable[Message]) -> list[JobHandle[Any]]:
        """Send the results of ``task.message()`` in batches, and return their handles in order.

        Raises:
            Unavailable: A batch and all later ones were not sent. Earlier batches were.
            OutcomeUnknown: A batch may have been sent, and later ones were not.
        """
        added = run_sync(self._add_many(messages))
        return [
            JobHandle(self.binding, id, verdict, message.task) for message, (verdict, id) in added
        ]

    def handle(self, id: Key) -> JobHandle[Any]:
        """Return a handle for a job id, without checking that the job exists."""
        return JobHandle(self.binding, stored_id(id), "", None)

    def pause(self) -> None:
        """Stop all workers from starting jobs. Running jobs continue, and sending still works."""
        run_sync(protocol.pause(self.binding.client.port, self.binding.context, True))

    def resume(self) -> None:
        """Let workers start jobs again after ``pause()``."""
        run_sync(protocol.pause(self.binding.client.port, self.binding.context, False))

    def purge(self, task: str | None = None, *, delayed: bool = True) -> int:
        """Delete the jobs that have not started or that wait for a retry, and return their number.

        Their status becomes ``gone``. Jobs that are sent during the call may be deleted too.

        Args:
            task: Name of the only task whose jobs are deleted.
            delayed: Whether to delete jobs that are not due yet.
        """
        return run_sync(
            protocol.purge(self.binding.client.port, self.binding.context, task, delayed)
        )

    def count(self) -> QueueStats:
        """Return the number of jobs in each state, and how late the queue is."""
        return run_sync(protocol.count(self.binding.client.port, self.binding.context))

    def worker(
        self, *, concurrency: int = 10, grace: Duration = 20.0, name: str | None = None
    ) -> Worker:
        """Create a worker. Start it with ``run()`` or ``with``.

        Args:
            concurrency: Number of jobs to run at once, from 1 to 1000.
            grace: Time that running jobs get to finish on shutdown, before they are requeued.
            name: Prefix of the worker's name in logs and the CLI. The default is ``host:pid``.
        """
        return Worker(self, concurrency, grace, name)
