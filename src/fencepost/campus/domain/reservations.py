"""The desk: seats that are held and released, reminders that come in time; jobs do the later part.

Whatever is to happen later is written with what it is about, in one transaction (an outbox), so there
is no held seat without its release and no moved activity with its old reminder. Jobs look at the rows
again when they run, and change nothing that is not theirs any more.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from sqlalchemy.exc import SQLAlchemyError
from starlette.concurrency import run_in_threadpool

from fencepost._core.aio import run_to_completion
from fencepost._core.background import BackgroundTask, FailureLog
from fencepost.campus.domain import seats
from fencepost.campus.domain.seats import Room, Rule, Seat
from fencepost.campus.logs import log
from fencepost.campus.problems import Problem
from fencepost.errors import FencepostError
from fencepost.jobs import Backoff, Cancel, Snooze, outbox
from fencepost.sql.transactions import transact

if TYPE_CHECKING:
    from sqlalchemy import Connection, Engine

    from fencepost import AsyncClient
    from fencepost.jobs import AsyncWorker

T = TypeVar("T")
HOLD: Final = 600.0
_WAIT: Final = 2.0
SWEEP_INTERVAL: Final = 3.0
_SWEEP_BATCH: Final = 200
# A job gets this long before the sweep steps in. It also covers the rounding of `until`.
_SWEEP_GRACE: Final = timedelta(seconds=2)
_FAR: Final = timedelta(days=3650)  # activities may be later than a queue can count


class Desk:
    """Seats and reminders of a campus.

    Args:
        client: Of the server that the jobs wait on.
        engine: Of the database.
        hold: Seconds for which a seat is held.
    """

    def __init__(self, client: AsyncClient, engine: Engine, hold: float = HOLD) -> None:
        self._engine = engine
        self.holds = hold
        self._unchecked: list[int] | None = None
        self.queue = client.jobs("desk", history=10_000)
        self.relay = outbox.AsyncRelay(client, engine, every=_WAIT)
        self.worker: AsyncWorker = self.queue.worker(concurrency=8, grace=1.0)
        again: dict[str, Any] = {
            "lease": 5.0,
            "retries": 50,
            "backoff": Backoff(1.0, cap=600.0),
            "result_ttl": 0,
        }

        @self.queue.job(**again)
        def release(activity_id: int, user: str, name: str) -> bool:
            return self._do(lambda one: seats.release(one, activity_id, user, name))

        # One an activity: a second one moves the first. Its key is free once it runs, so a change
        # that comes just then is not taken for known.
        @self.queue.job(key=str, unique="pending", debounce=0.001, **again)
        def remind(activity_id: int) -> int:
            return self._remind(activity_id)

        self.release, self.remind = release, remind

    def _do(self, work: Callable[[Connection], T]) -> T:
        return transact(self._engine, work, write=True)

    async def _ask(self, work: Callable[[Connection], T], *, write: bool = True) -> T:
        return await run_in_threadpool(transact, self._engine, work, write=write)

    # -- seats

    async def hold(self, activity_id: int, user: str) -> Seat:
        """Hold a seat for ten minutes; the one that the user has, if there is one.

        Raises:
            UnknownItem: There is no such activity.
            Problem: The activity has begun, or no seat is free (409).
        """

        def work(connection: Connection) -> Seat:
            seat, name = seats.hold(connection, activity_id, user, self.holds)
            if name:  # in the same transaction: no hold without its end
                later = self.release.after(seconds=self.holds)
                outbox.add(connection, later, activity_id, user, name)
            return seat

        seat = await self._ask(work)
        self.relay.ring()
        return seat

    async def confirm(self, activity_id: int, user: str) -> Seat:
        """Take the held seat for good.

        Raises:
            Problem: None is held (409).
        """
        if not await self._ask(lambda one: seats.confirm(one, activity_id, user)):
            raise Problem("hold-over", "No seat is held for this user, or not any more.")
        return Seat(seats.TAKEN, None)

    async def give_back(self, activity_id: int, user: str) -> bool:
        """Let a seat go, held or taken; whether there was one."""
        return await self._ask(lambda one: seats.give_back(one, activity_id, user))

    async def seat(self, activity_id: int, user: str) -> Seat | None:
        """A user's seat."""
        return await self._ask(lambda one: seats.find(one, activity_id, user), write=False)

    async def room(self, activity_id: int) -> Room:
        """How many seats there are; ``UnknownItem`` if there is no such activity."""
        return await self._ask(lambda one: seats.room(one, activity_id), write=False)

    # -- reminders

    async def set_rule(self, activity_id: int, user: str, rule: Rule) -> datetime:
        """Have a user reminded of an activity; when that will be. Raises as ``seats.set_rule`` does."""

        def work(connection: Connection) -> datetime:
            when = seats.set_rule(connection, activity_id, user, rule)
            self.changed(connection, activity_id)
            return when

        when = await self._ask(work)
        self.relay.ring()
        return when

    async def drop_rule(self, activity_id: int, user: str) -> bool:
        """Remind a user no more; whether that was asked for."""
        # The job comes all the same, and finds who is left.
        return await self._ask(lambda one: seats.drop_rule(one, activity_id, user))

    async def rule(self, activity_id: int, user: str) -> Rule | None:
        """When a user is reminded of an activity."""
        return await self._ask(lambda one: seats.rule_of(one, activity_id, user), write=False)

    async def notices(self, user: str, most: int) -> list[Any]:
        """What a user was reminded of, the newest first."""
        return await self._ask(lambda one: seats.notices_of(one, user, most), write=False)

    async def seats_of(self, user: str) -> list[Any]:
        """What a user has a seat or a reminder for."""
        return await self._ask(lambda one: seats.seats_of(one, user), write=False)

    def changed(self, connection: Connection, activity_id: int) -> None:
        """In the transaction that changes an activity or its reminders: the job that reminds moves along."""
        due = seats.update_next_due(connection, activity_id)
        if due is not None:
            outbox.add(connection, self.remind.at(_soon(due)), activity_id)

    def removed(self, connection: Connection, activity_id: int) -> None:
        """In the transaction that deletes an activity, before it does."""
        if seats.update_next_due(connection, activity_id) is not None:
            # It runs at once, finds nothing, and ends as cancelled.
            outbox.add(connection, self.remind.after(seconds=0), activity_id)

    def _remind(self, activity_id: int) -> int:
        count, later = self._do(lambda one: seats.remind(one, activity_id))
        if later is not None:  # others are still to come, or it was moved meanwhile
            raise Snooze(max((_soon(later) - datetime.now(UTC)).total_seconds(), 0.0))
        if not count:
            raise Cancel("the activity is gone, or nobody is to be reminded")
        return count

    def sweep(self) -> float:
        """Do the overdue work of lost jobs, and return the seconds until the next sweep.

        The first sweeps also reschedule all upcoming reminders. That covers a database that was
        upgraded or edited while campus was stopped.
        """
        before = datetime.now(UTC) - _SWEEP_GRACE
        with self._engine.connect() as connection:
            if self._unchecked is None:
                self._unchecked = seats.upcoming(connection)
            holds = seats.expired_holds(connection, before, _SWEEP_BATCH)
            overdue = seats.overdue(connection, before, _SWEEP_BATCH)

        def catch_up(activity_id: int, connection: Connection) -> None:
            seats.remind(connection, activity_id)
            self.changed(connection, activity_id)

        if holds:
            self._do(lambda connection: [seats.release(connection, *hold) for hold in holds])
        for activity_id in {*overdue, *self._unchecked[:_SWEEP_BATCH]}:
            self._do(partial(catch_up, activity_id))
        del self._unchecked[:_SWEEP_BATCH]
        return 0.1 if holds or overdue or self._unchecked else SWEEP_INTERVAL

    @asynccontextmanager
    async def open(self) -> AsyncIterator[None]:
        """Run the job worker, the outbox relay and the sweep while the block runs."""
        worker = _background("worker", partial(self.worker.run, signals=False))
        relay = _background("relay", self.relay.run)
        sweep = _background("sweep", partial(run_to_completion, self.sweep))
        async with relay, sweep:  # Both resume from SQL, so they can be cancelled at any point.
            worker.start()
            try:
                yield
            finally:
                self.worker.stop()
                await worker.stop(grace=_WAIT)


def _background(name: str, step: Callable[[], Awaitable[float | None]]) -> BackgroundTask:
    failures = FailureLog(f"reservation {name}", log, expected=(FencepostError, SQLAlchemyError))
    return BackgroundTask(f"campus-{name}", step, failure_log=failures)


def _soon(due: datetime) -> datetime:
    """When a job is to look; it may look early, and puts itself off."""
    now = datetime.now(UTC)
    return min(max(due, now), now + _FAR)
