"""Periodic tasks that only the elected leader runs: an audit of the likes, and a digest.

Each run covers a period that has ended. One transaction checks the leader's fencing token, claims
the period's idempotency key and stores the result. Therefore:

- The database rejects a paused leader once a newer leader has written.
- No period gets two results, even if leaders die, pause or lose replies.
- The current leader retries a failed run until the next period ends.

After downtime, only the latest missed period is run. A new installation starts with the period in
which its first leader is elected.
"""

import contextlib
import json
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection, Engine, func, insert, select
from sqlalchemy.exc import SQLAlchemyError

from fencepost._core.aio import run_to_completion
from fencepost._core.background import BackgroundTask, FailureLog
from fencepost.campus.domain.tables import activities, activities_likes, runs
from fencepost.campus.logs import log
from fencepost.campus.settings import YEAR, Settings
from fencepost.errors import FencepostError, FenceRefused, LeaseLost
from fencepost.sql.guards import forget_done, once, pass_gate
from fencepost.sql.transactions import reading, transact
lazy from fencepost import AsyncClient
lazy from fencepost.campus.metrics.registry import Metrics
lazy from fencepost.election import AsyncTerm, Leader
lazy from fencepost.likes import AsyncLikes

ELECTION: Final = "campus"
GATE: Final = "campus:duties"
RETRY_DELAY: Final = 5.0
Result = dict[str, Any]


@dataclass(frozen=True)
class PeriodicTask:
    """A task that runs once per period.

    Args:
        name: Identifies the task in ``campus_runs`` and in metrics.
        every: Length of a period, in seconds.
        compute: Returns the result for a period, given its start and end.
    """

    name: str
    every: float
    compute: Callable[[datetime, datetime], Awaitable[Result]]

    def last_period(self, now: datetime) -> datetime:
        """Return the start of the latest complete period."""
        ended = now.timestamp() // self.every * self.every
        return datetime.fromtimestamp(ended - self.every, UTC)

    def remaining(self, now: datetime) -> float:
        """Return the seconds until the current period ends."""
        return self.every - now.timestamp() % self.every


def digest(connection: Connection, start: datetime, end: datetime) -> Result:
    """Count a period's new activities and remaining likes, and find the three most liked."""
    likes, created = activities_likes.c, activities.c.created_at
    # One index range per activity, so that likes of other periods are never read.
    in_period = select(func.count()).where(
        likes.activity_id == activities.c.id, likes.liked_at >= start, likes.liked_at < end
    )
    rows = connection.execute(
        select(activities.c.id, in_period.scalar_subquery(), created).order_by(activities.c.id)
    ).all()
    counts = Counter({activity_id: count for activity_id, count, _ in rows if count})
    return {
        "likes": counts.total(),
        "activities": sum(start <= row.created_at < end for row in rows),
        "most_liked": [{"id": item, "likes": count} for item, count in counts.most_common(3)],
    }


class PeriodicTasks:
    """Takes part in the election, and runs the periodic tasks while this process leads."""

    def __init__(
        self,
        settings: Settings,
        engine: Engine,
        client: AsyncClient,
        likes: AsyncLikes,
        metrics: Metrics,
    ) -> None:
        self._engine, self._likes, self._metrics = engine, likes, metrics
        self._drain = settings.drain
        ttl = settings.leader_ttl
        self.election = client.election(
            ELECTION, ttl=ttl, renew_deadline=ttl * 2 / 3, retry=ttl * 2 / 15, drain=self._drain
        )
        self.tasks = (
            PeriodicTask("digest", settings.digest_every, self._digest),
            PeriodicTask("audit", settings.audit_every, self._audit),
        )
        self._leader: Leader | None = None
        self._leads = False

    def status(self) -> dict[str, Any]:
        """Return the leader's identity and whether it is this process, for ``/healthz``."""
        return {"leader": self._leader.identity if self._leader else "", "leads": self._leads}

    @contextlib.asynccontextmanager
    async def open(self) -> AsyncIterator[None]:
        """Take part in the election while the block runs, then finish any run and resign."""
        failures = FailureLog("leader election", log, expected=(FencepostError, SQLAlchemyError))
        campaign = BackgroundTask("campus-periodic", self._campaign, failure_log=failures)
        campaign.start()
        try:
            yield
        finally:
            self.election.stop()
            await campaign.stop(grace=self._drain)

    async def _campaign(self) -> float | None:
        await self.election.run(
            self.work,
            started=self._on_elected,
            stopped=self._on_term_ended,
            new_leader=self._on_new_leader,
        )
        return None if self.election.stopping else 0.0

    def _on_elected(self, term: AsyncTerm) -> None:
        self._leads = True
        self._metrics.is_leader.set(1)

    def _on_term_ended(self, term: AsyncTerm) -> None:
        self._leads = False
        self._metrics.is_leader.set(0)

    def _on_new_leader(self, leader: Leader) -> None:
        self._leader = leader

    async def work(self, term: AsyncTerm) -> None:
        """Run due tasks until the term ends."""
        done = await self._initial_periods()
        while True:
            pause = min(task.remaining(datetime.now(UTC)) for task in self.tasks)
            for task in self.tasks:
                period = task.last_period(datetime.now(UTC))
                if done.get(task.name) == period:
                    continue
                if await self._run(term, task, period):
                    done[task.name] = period
                else:
                    pause = min(pause, RETRY_DELAY)
                if term.stopping:
                    return
            if not await term.sleep(pause):
                return

    async def _initial_periods(self) -> dict[str, datetime]:
        """Return the period to skip for each task that never ran, as it predates the installation."""

        def never_run() -> list[PeriodicTask]:
            with reading(self._engine) as connection:
                query = select(runs.c.duty).limit(1)
                return [
                    task
                    for task in self.tasks
                    if connection.scalar(query.where(runs.c.duty == task.name)) is None
                ]

        try:
            return {
                task.name: task.last_period(datetime.now(UTC))
                for task in await run_to_completion(never_run)
            }
        except SQLAlchemyError as error:
            log.warning("cannot read earlier runs of periodic tasks: %s", error)
            return {}

    async def _run(self, term: AsyncTerm, task: PeriodicTask, period: datetime) -> bool:
        """Run a task for one period, and return False if it must be retried.

        Raises:
            FenceRefused: A newer leader has written. Nothing was changed.
            LeaseLost: The term has ended. The task was not started.
        """
        term.check()
        outcome = "failed"
        self._metrics.task_running.labels(task.name).set(1)
        try:
            result = await task.compute(period, period + timedelta(seconds=task.every))
            # Checking the term here would not be safe. The transaction rejects a late write.
            outcome = await run_to_completion(self._store, term, task, period, result)
        except FenceRefused:
            outcome = "refused"
            raise
        except LeaseLost:
            raise
        except (FencepostError, SQLAlchemyError) as error:
            log.warning("the %s of %s failed and will be retried: %s", task.name, period, error)
        finally:
            self._metrics.task_running.labels(task.name).set(0)
            self._metrics.task_runs.labels(task.name, outcome).inc()
        return outcome != "failed"

    def _store(self, term: AsyncTerm, task: PeriodicTask, period: datetime, result: Result) -> str:
        """Check the fencing token, claim the period and store the result in one transaction."""

        def store(connection: Connection) -> str:
            pass_gate(connection, GATE, term)
            if not once(connection, f"campus:{task.name}:{period.isoformat()}").first:
                return "skipped"
            # No period exceeds a year, so older idempotency keys are no longer needed.
            forget_done(connection, period - timedelta(seconds=YEAR))
            connection.execute(
                insert(runs).values(
                    duty=task.name,
                    period=period,
                    fence=term.fence,
                    leader=term.identity,
                    made_at=datetime.now(UTC),
                    result=json.dumps(result),
                )
            )
            return "done"

        return transact(self._engine, store, write=True)

    async def _digest(self, start: datetime, end: datetime) -> Result:
        read = partial(transact, self._engine, write=False)
        result: Result = await run_to_completion(read, partial(digest, start=start, end=end))
        return result

    async def _audit(self, _start: datetime, _end: datetime) -> Result:
        report = await self._likes.audit(100)
        found = [
            f"{difference.item} {difference.kind}: {difference.explanation}"
            for difference in report.differences
        ]
        for line in found:
            log.warning("the audit found: activity %s", line)
        return {"items": report.items, "differences": len(found), "found": found[:20]}
