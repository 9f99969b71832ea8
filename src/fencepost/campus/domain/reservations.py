"""Seat holds and reminders, whose delayed work runs as jobs.

Each job is written to the outbox in the transaction that makes it necessary, so every hold has a
release job and a rescheduled activity never keeps its old reminder. Jobs re-read their rows, which
makes an outdated job harmless. If Redis loses a job, a periodic sweep finds the overdue work in
SQL.
"""

import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final

from sqlalchemy.exc import SQLAlchemyError
from starlette.concurrency import run_in_threadpool
lazy from sqlalchemy import Connection, Engine

from fencepost._core.aio import run_to_completion
from fencepost._core.background import BackgroundTask, FailureLog
from fencepost.campus.domain import seats
from fencepost.campus.domain.bookings import Bookings, record_cancellation
from fencepost.campus.domain.seats import Occupancy, ReminderNotice, ReminderRule, Seat
from fencepost.campus.logs import log
from fencepost.campus.problems import Problem
from fencepost.errors import FencepostError
from fencepost.jobs import Backoff, Cancel, Snooze, outbox
from fencepost.sql.transactions import reading, transact
lazy from fencepost import AsyncClient
lazy from fencepost.jobs import AsyncWorker

_WAIT: Final = 2.0
SWEEP_INTERVAL: Final = 3.0
_SWEEP_BATCH: Final = 200
# A job gets this long before the sweep steps in. It also covers the rounding of `until`.
_SWEEP_GRACE: Final = timedelta(seconds=2)
# An activity can be further ahead than the queue can schedule.
_MAX_DELAY: Final = timedelta(days=3650)


class Reservations:
    """The seats and reminders of all activities.

    Args:
        client: Client of the server that holds the job queue.
        engine: The database.
        hold: Seconds until an unconfirmed seat is released.
    """

    def __init__(self, client: AsyncClient, engine: Engine, hold: float) -> None:
        self._engine = engine
        self.hold_seconds = hold
        self.bookings = Bookings(client, engine)
        self._unchecked: list[int] | None = None
        self.queue = client.jobs("desk", history=10_000)
        # The sweep recovers lost jobs, so the relay need not keep delivered rows.
        self.relay = outbox.AsyncRelay(client, engine, every=_WAIT, confirm_after=0)
        self.worker: AsyncWorker = self.queue.worker(concurrency=8, grace=1.0)
        options: dict[str, Any] = {
            "lease": 5.0,
            "retries": 50,
            "backoff": Backoff(1.0, cap=600.0),
            "result_ttl": 0,
        }

        @self.queue.job(**options)
        def release(activity_id: int, user: str, hold_id: str) -> bool:
            return self._transact(seats.release, activity_id, user, hold_id)

        # Each activity has one pending job, and sending another reschedules it. The unique key is
        # freed when the job starts, so a change made during a run gets a job of its own.
        @self.queue.job(key=str, unique="pending", debounce=0.001, **options)
        def remind(activity_id: int) -> int:
            count, later = self._transact(seats.remind, activity_id)
            if later is not None:  # Other reminders are pending, or the activity was rescheduled.
                raise Snooze(max((_schedulable(later) - datetime.now(UTC)).total_seconds(), 0.0))
            if not count:
                raise Cancel("the activity was deleted or has no pending reminders")
            return count

        self.release, self.remind = release, remind

    def _transact[*Args, T](
        self, work: Callable[[Connection, *Args], T], *args: *Args, write: bool = True
    ) -> T:
        return transact(self._engine, lambda connection: work(connection, *args), write=write)

    async def _read[*Args, T](self, work: Callable[[Connection, *Args], T], *args: *Args) -> T:
        return await run_in_threadpool(lambda: self._transact(work, *args, write=False))

    async def _write[*Args, T](self, work: Callable[[Connection, *Args], T], *args: *Args) -> T:
        return await run_in_threadpool(lambda: self._transact(work, *args))

    async def hold(self, activity_id: int, user: str) -> Seat:
        """Hold a seat, or return the seat that the user already has.

        Raises:
            UnknownItem: The activity does not exist.
            Problem: The activity has started or is full (409).
        """

        def work(connection: Connection) -> Seat:
            seat, hold_id = seats.hold(connection, activity_id, user, self.hold_seconds)
            if hold_id:
                later = self.release.after(seconds=self.hold_seconds)
                outbox.add(connection, later, activity_id, user, hold_id)
            return seat

        seat = await self._write(work)
        self.relay.wake()
        await self.bookings.seat_changed(user)
        return seat

    async def confirm(self, activity_id: int, user: str) -> Seat:
        """Confirm a held seat.

        Raises:
            Problem: The user has no seat (409).
        """
        if not await self._write(seats.confirm, activity_id, user):
            raise Problem("hold-over", "The user has no held seat.")
        await self.bookings.seat_changed(user)
        return Seat(seats.TAKEN, None)

    async def cancel(self, activity_id: int, user: str) -> None:
        """Cancel the user's held or confirmed seat, if any."""
        await self._write(seats.cancel, activity_id, user)
        await self.bookings.seat_changed(user)

    async def erase(self, user: str) -> None:
        """Delete a user's rows, cached notices and release jobs.

        No step relies on what an earlier one has found, so a repeat completes an interrupted call.
        """
        await self._write(seats.erase_rows, user)
        await self.bookings.user_erased(user)
        # A job passes through the outbox and the states in this order, so it cannot slip past.
        task = self.release.name
        for number, job_id in (await self._read(seats.outbox_jobs, task, user)).items():
            await self.relay.cancel(self.queue, job_id)
            await self._write(seats.delete_outbox_row, number)
        for state in ("due", "ready", "running", "dead"):
            for job in await self.queue.list_jobs(state, limit=sys.maxsize, task=task, match=user):
                if seats.is_release_of(user, job.args):
                    await self.queue.handle(job.id).cancel(running=True)

    async def seat(self, activity_id: int, user: str) -> Seat | None:
        """Return the user's seat, if any."""
        return await self._read(seats.find, activity_id, user)

    async def occupancy(self, activity_id: int) -> Occupancy:
        """Return an activity's seat counts, or raise ``UnknownItem``."""
        return await self._read(seats.occupancy, activity_id)

    async def set_rule(self, activity_id: int, user: str, rule: ReminderRule) -> datetime:
        """Set a user's reminder and return when it is due. See ``seats.set_rule`` for errors."""

        def work(connection: Connection) -> datetime:
            when = seats.set_rule(connection, activity_id, user, rule)
            self.changed(connection, activity_id)
            return when

        when = await self._write(work)
        self.relay.wake()
        await self.bookings.member_changed(user)
        return when

    async def drop_rule(self, activity_id: int, user: str) -> None:
        """Cancel the user's reminder, if any."""
        # The job stays scheduled and reminds any remaining users.
        await self._write(seats.drop_rule, activity_id, user)
        await self.bookings.member_changed(user)

    async def notices(self, user: str, limit: int) -> list[ReminderNotice]:
        """Return the reminders delivered to a user, newest first."""
        return await self._read(seats.notices_of, user, limit)

    def changed(self, connection: Connection, activity_id: int) -> None:
        """Reschedule the reminder job, in the transaction that changes an activity or reminder."""
        due = seats.update_next_due(connection, activity_id)
        if due is not None:
            outbox.add(connection, self.remind.at(_schedulable(due)), activity_id)

    def removed(self, connection: Connection, activity_id: int, by: str | None) -> None:
        """End the reminder job and write the notices, in the transaction that deletes an activity."""
        if seats.update_next_due(connection, activity_id) is not None:
            # The job runs immediately, finds no activity and cancels itself.
            outbox.add(connection, self.remind.after(seconds=0), activity_id)
        record_cancellation(connection, activity_id, by)

    def sweep(self) -> float:
        """Do the overdue work of lost jobs, and return the seconds until the next sweep.

        The first sweeps also reschedule all upcoming reminders. That covers a database that was
        upgraded or edited while campus was stopped.
        """
        before = datetime.now(UTC) - _SWEEP_GRACE
        with reading(self._engine) as connection:
            if self._unchecked is None:
                self._unchecked = seats.upcoming(connection)
            holds = seats.expired_holds(connection, before, _SWEEP_BATCH)
            overdue = seats.overdue(connection, before, _SWEEP_BATCH)

        def catch_up(connection: Connection, activity_id: int) -> None:
            seats.remind(connection, activity_id)
            self.changed(connection, activity_id)

        if holds:
            self._transact(lambda connection: [seats.release(connection, *hold) for hold in holds])
        for activity_id in {*overdue, *self._unchecked[:_SWEEP_BATCH]}:
            self._transact(catch_up, activity_id)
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


def _schedulable(due: datetime) -> datetime:
    """Clamp a time to the range that the queue accepts. A job that runs early snoozes."""
    now = datetime.now(UTC)
    return min(max(due, now), now + _MAX_DELAY)
