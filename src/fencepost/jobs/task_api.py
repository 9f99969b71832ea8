"""The sync and async task objects of ``@queue.job()``, ``cron()``, ``every()`` and ``chain``."""

from datetime import UTC, datetime
from typing import Any

from fencepost._core.port import run_sync
from fencepost._core.validate import Duration, Key
from fencepost.jobs.chains.task import BaseChainTask, StageMessages
from fencepost.jobs.cron.schedule import Schedule
from fencepost.jobs.handles import AsyncJobHandle, JobHandle
from fencepost.jobs.task import Message, Task, Timing


class AsyncTask[**P, R](Task[P, R]):
    """A task of an async client. ``send()`` enqueues a job, and a plain call runs the function."""

    async def send(self, *args: P.args, **kwargs: P.kwargs) -> AsyncJobHandle[R]:
        """Enqueue a job that calls the function with these arguments.

        Returns:
            A handle, whose ``verdict`` shows whether the job was created or was a duplicate.

        Raises:
            Refused: The arguments do not match the function, cannot be encoded or are too large.
            Unavailable: The job was not sent.
            OutcomeUnknown: The job may still run. Only ``named(id, remember=...)`` is safe to repeat.
        """
        [(verdict, id)] = await self._binding.enqueue([self._new_job(args, kwargs)])
        return AsyncJobHandle(self._binding, id, verdict, self)

    def after(
        self, seconds: Duration = 0, *, minutes: float = 0, hours: float = 0, days: float = 0
    ) -> AsyncTiming[P, R]:
        """Delay the job on the server's clock, as in ``welcome.after(hours=24).send(7)``."""
        return AsyncTiming(self).after(seconds, minutes=minutes, hours=hours, days=days)

    def at(self, at: datetime) -> AsyncTiming[P, R]:
        """Delay the job until ``at``, which must have a time zone."""
        return AsyncTiming(self).at(at)

    def named(self, id: Key, *, remember: Duration = 0) -> AsyncTiming[P, R]:
        """Set the job's id. A second send is dropped while the first job waits or runs.

        While that job is dead, a send raises ``Refused``. Once it is done, its id is free again.
        If both sends pass ``remember``, the second is dropped for that time, whatever the outcome.
        """
        return AsyncTiming(self).named(id, remember=remember)

    def expires(self, deadline: datetime | Duration) -> AsyncTiming[P, R]:
        """Cancel the job unless it starts by a datetime, or within a duration of becoming due."""
        return AsyncTiming(self).expires(deadline)

    def time_limit(self, limit: Duration) -> AsyncTiming[P, R]:
        """Replace the ``time_limit``, which the task must declare, for each attempt of this job."""
        return AsyncTiming(self).time_limit(limit)


class AsyncTiming[**P, R](Timing[P, R]):
    """A task of an async client, with a delay, an id, an expiry or a time limit."""

    async def send(self, *args: P.args, **kwargs: P.kwargs) -> AsyncJobHandle[R]:
        """Enqueue a job with these arguments and the chosen options, and return its handle.

        Raises:
            Refused: The arguments do not match the function, cannot be encoded or are too large.
            Unavailable: The job was not sent.
            OutcomeUnknown: The job may still run. Only ``named(id, remember=...)`` is safe to repeat.
        """
        [(verdict, id)] = await self.task._binding.enqueue([self._new(args, kwargs)])
        return AsyncJobHandle(self.task._binding, id, verdict, self.task)


class SyncTask[**P, R](Task[P, R]):
    """A task of a sync client. ``send()`` enqueues a job, and a plain call runs the function."""

    def send(self, *args: P.args, **kwargs: P.kwargs) -> JobHandle[R]:
        """Enqueue a job that calls the function with these arguments.

        Returns:
            A handle, whose ``verdict`` shows whether the job was created or was a duplicate.

        Raises:
            Refused: The arguments do not match the function, cannot be encoded or are too large.
            Unavailable: The job was not sent.
            OutcomeUnknown: The job may still run. Only ``named(id, remember=...)`` is safe to repeat.

        Examples:
            >>> job = welcome.send(user_id=7)
            >>> job.status().state  # It waits for a worker.
            'ready'
        """
        [(verdict, id)] = run_sync(self._binding.enqueue([self._new_job(args, kwargs)]))
        return JobHandle(self._binding, id, verdict, self)

    def after(
        self, seconds: Duration = 0, *, minutes: float = 0, hours: float = 0, days: float = 0
    ) -> SyncTiming[P, R]:
        """Delay the job on the server's clock, as in ``welcome.after(hours=24).send(7)``.

        Examples:
            >>> job = welcome.after(hours=24).send(7)
            >>> job.status().state
            'due'
        """
        return SyncTiming(self).after(seconds, minutes=minutes, hours=hours, days=days)

    def at(self, at: datetime) -> SyncTiming[P, R]:
        """Delay the job until ``at``, which must have a time zone."""
        return SyncTiming(self).at(at)

    def named(self, id: Key, *, remember: Duration = 0) -> SyncTiming[P, R]:
        """Set the job's id. A second send is dropped while the first job waits or runs.

        While that job is dead, a send raises ``Refused``. Once it is done, its id is free again.
        If both sends pass ``remember``, the second is dropped for that time, whatever the outcome.

        Examples:
            >>> for _ in range(2):
            ...     job = welcome.named("welcome:7", remember=3600).send(7)
            >>> job.id, mail.count().ready
            ('welcome:7', 1)
        """
        return SyncTiming(self).named(id, remember=remember)

    def expires(self, deadline: datetime | Duration) -> SyncTiming[P, R]:
        """Cancel the job unless it starts by a datetime, or within a duration of becoming due."""
        return SyncTiming(self).expires(deadline)

    def time_limit(self, limit: Duration) -> SyncTiming[P, R]:
        """Replace the ``time_limit``, which the task must declare, for each attempt of this job."""
        return SyncTiming(self).time_limit(limit)


class SyncTiming[**P, R](Timing[P, R]):
    """A task of a sync client, with a delay, an id, an expiry or a time limit."""

    def send(self, *args: P.args, **kwargs: P.kwargs) -> JobHandle[R]:
        """Enqueue a job with these arguments and the chosen options, and return its handle.

        Raises:
            Refused: The arguments do not match the function, cannot be encoded or are too large.
            Unavailable: The job was not sent.
            OutcomeUnknown: The job may still run. Only ``named(id, remember=...)`` is safe to repeat.
        """
        [(verdict, id)] = run_sync(self.task._binding.enqueue([self._new(args, kwargs)]))
        return JobHandle(self.task._binding, id, verdict, self.task)


class _Recurring:
    schedule: Schedule
    """The task's schedule."""

    def preview(self, n: int = 5, after: datetime | None = None) -> list[datetime]:
        """Return the next ``n`` run times in the schedule's time zone, without I/O.

        Args:
            n: Number of times to return.
            after: Aware datetime to start after. The default is the current time.
        """
        return self.schedule.cron.preview(n, datetime.now(UTC) if after is None else after)


class AsyncCronTask[**P, R](_Recurring, AsyncTask[P, R]):
    """A scheduled task of an async client. It can also be sent like any other task."""


class CronTask[**P, R](_Recurring, SyncTask[P, R]):
    """A scheduled task of a sync client. It can also be sent like any other task."""


class AsyncChainTask(BaseChainTask, AsyncTask[..., Any]):
    """The task ``queue.chain`` of an async client, which runs jobs in stages."""

    async def send(
        self, *stages: StageMessages, on_failure: Message | None = None
    ) -> AsyncJobHandle[Any]:
        """Enqueue a chain, which sends each stage once the one before it has succeeded.

        Args:
            *stages: Each is one ``task.message()``, or an iterable of them that run in parallel.
                An argument ``PREVIOUS`` becomes the result of the stage before.
            on_failure: The message to send if a step is dead, cancelled or lost.

        Returns:
            The chain's handle, whose result is that of the last stage.

        Raises:
            Refused: A step has a key or an id, ``PREVIOUS`` is misplaced, or the chain is too large.
            Unavailable: The chain was not sent.
            OutcomeUnknown: It may still run. Only ``named(id, remember=...)`` is safe to repeat.
        """
        return await super().send(*stages, on_failure=on_failure)


class ChainTask(BaseChainTask, SyncTask[..., Any]):
    """The task ``queue.chain`` of a sync client, which runs jobs in stages."""

    def send(self, *stages: StageMessages, on_failure: Message | None = None) -> JobHandle[Any]:
        """Enqueue a chain, which sends each stage once the one before it has succeeded.

        Args:
            *stages: Each is one ``task.message()``, or an iterable of them that run in parallel.
                An argument ``PREVIOUS`` becomes the result of the stage before.
            on_failure: The message to send if a step is dead, cancelled or lost.

        Returns:
            The chain's handle, whose result is that of the last stage.

        Raises:
            Refused: A step has a key or an id, ``PREVIOUS`` is misplaced, or the chain is too large.
            Unavailable: The chain was not sent.
            OutcomeUnknown: It may still run. Only ``named(id, remember=...)`` is safe to repeat.

        Examples:
            >>> chain = mail.chain.send(welcome.message(7), map(welcome.message, [8, 9]))
            >>> mail.worker().run(burst=True)
            >>> chain.result()
            ['welcomed 8', 'welcomed 9']
        """
        return super().send(*stages, on_failure=on_failure)
