"""The task objects that ``@queue.cron()`` and ``@queue.every()`` return."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from datetime import UTC, datetime
from typing import Any, ParamSpec, Protocol, TypeVar, overload

from fencepost.jobs.cron.schedule import Schedule
from fencepost.jobs.task_api import AsyncTask, SyncTask

P = ParamSpec("P")
R = TypeVar("R")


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


class AsyncCronTask(_Recurring, AsyncTask[P, R]):
    """A scheduled task of an async client. It can also be sent like any other task."""


class AsyncCronDecorator(Protocol):
    """Turns a function into a scheduled task of an async client, and keeps its signature."""

    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncCronTask[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> AsyncCronTask[P, R]: ...


class CronTask(_Recurring, SyncTask[P, R]):
    """A scheduled task of a sync client. It can also be sent like any other task."""


class CronDecorator(Protocol):
    """Turns a function into a scheduled task of a sync client, and keeps its signature."""

    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> CronTask[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> CronTask[P, R]: ...
