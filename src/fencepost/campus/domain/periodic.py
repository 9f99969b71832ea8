"""What one service does for all: the audit of the likes, and a digest of each period.

Whoever is elected does it, and each run is of a period that has ended. Its result is a row, written in
the transaction that passes the gate of the leader's term, and whose key is claimed once. So:

- a leader that was paused, however late it goes on, is refused by the database: a newer one has been there;
- no period has two runs, whatever leaders die, are paused or lose replies;
- a run that fails is tried again by whoever leads, as long as its period is the last one.

Of periods that ended while nobody served, only the last one is made up for; the first period of all is
the one in which somebody leads for the first time.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import Connection, Engine, func, insert, select
from sqlalchemy.exc import SQLAlchemyError

from fencepost._core.aio import run_to_completion
from fencepost.campus.domain.tables import activities, activities_likes, runs
from fencepost.campus.logs import log
from fencepost.campus.settings import YEAR
from fencepost.errors import FencepostError, FenceRefused, LeaseLost
from fencepost.sql.guards import forget_done, once, pass_gate
from fencepost.sql.transactions import transact

if TYPE_CHECKING:
    from fencepost import AsyncClient
    from fencepost.campus.metrics.registry import Metrics
    from fencepost.campus.settings import Settings
    from fencepost.election import AsyncTerm, Leader
    from fencepost.likes import AsyncLikes

ELECTION: Final = "campus"
GATE: Final = "campus:duties"
AGAIN: Final = 5.0  # seconds until what failed is tried again
Result = dict[str, Any]


@dataclass(frozen=True)
class Duty:
    """Something to be done for each period.

    Args:
        name: In the table, and in the figures.
        every: Seconds of a period.
        compute: Returns the result for a period, given its start and end.
    """

    name: str
    every: float
    compute: Callable[[datetime, datetime], Awaitable[Result]]

    def last(self, now: datetime) -> datetime:
        """When the last period that has ended began."""
        ended = now.timestamp() // self.every * self.every
        return datetime.fromtimestamp(ended - self.every, UTC)

    def pause(self, now: datetime) -> float:
        """Seconds until the period that runs now has ended."""
        return self.every - now.timestamp() % self.every


def digest(connection: Connection, start: datetime, end: datetime) -> Result:
    """What happened in a period: likes that still stand, new activities, and what was liked most."""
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


class Duties:
    """The duties of a campus, and whether this process has them.

    Args:
        settings: Periods, and how long a leader is waited for.
        engine: Where results are kept.
        client: Of the election.
        likes: What is audited.
        metrics: Where runs are counted.
    """

    def __init__(
        self,
        settings: Settings,
        engine: Engine,
        client: AsyncClient,
        likes: AsyncLikes,
        metrics: Metrics,
    ) -> None:
        self._engine, self._likes, self._metrics = engine, likes, metrics
        self._sample, self._drain = settings.audit_sample, settings.drain
        ttl = settings.leader_ttl
        self.election = client.election(
            ELECTION, ttl=ttl, renew_deadline=ttl * 2 / 3, retry=ttl * 2 / 15, drain=self._drain
        )
        self.duties = (
            Duty("digest", settings.digest_every, self._digest),
            Duty("audit", settings.audit_every, self._audit),
        )
        self._leader: Leader | None = None
        self._leads = False

    def shown(self) -> dict[str, Any]:
        """For people who ask whether all is well."""
        return {"leader": self._leader.identity if self._leader else "", "leads": self._leads}

    @contextlib.asynccontextmanager
    async def on_duty(self) -> AsyncIterator[None]:
        """Stand for election while the block runs; at its end drain, stop and resign."""
        task = asyncio.create_task(self._campaign(), name="campus-duties")
        try:
            yield
        finally:
            self.election.stop()
            await asyncio.wait([task], timeout=self._drain)
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task

    async def _campaign(self) -> None:
        while not self.election.stopping:
            try:
                await self.election.run(
                    self.work, started=self._begin, stopped=self._end, new_leader=self._see
                )
            except Exception as error:
                # Whatever it is, it must not end the duties: this process or another one leads again.
                log.warning("the election of who audits goes on after: %s", error)
                await asyncio.sleep(self.election.options.retry)

    def _begin(self, term: AsyncTerm) -> None:
        self._leads = True
        self._metrics.is_leader.set(1)

    def _end(self, term: AsyncTerm) -> None:
        self._leads = False
        self._metrics.is_leader.set(0)

    def _see(self, leader: Leader) -> None:
        self._leader = leader

    # -- the work of a leader

    async def work(self, term: AsyncTerm) -> None:
        """Do what is due, until the term ends."""
        done = await self._beginning()
        while True:
            pause = min(duty.pause(datetime.now(UTC)) for duty in self.duties)
            for duty in self.duties:
                period = duty.last(datetime.now(UTC))
                if done.get(duty.name) == period:
                    continue
                if await self._run(term, duty, period):
                    done[duty.name] = period
                else:
                    pause = min(pause, AGAIN)
                if term.stopping:
                    return
            if not await term.sleep(pause):
                return

    async def _beginning(self) -> dict[str, datetime]:
        """The duties that have never been done: their first period is the one that runs now."""

        def never() -> list[Duty]:
            with self._engine.connect() as connection:
                query = select(runs.c.duty).limit(1)
                return [
                    duty
                    for duty in self.duties
                    if connection.scalar(query.where(runs.c.duty == duty.name)) is None
                ]

        try:
            return {
                duty.name: duty.last(datetime.now(UTC)) for duty in await run_to_completion(never)
            }
        except SQLAlchemyError as error:
            log.warning("what the leaders before have done can't be read: %s", error)
            return {}

    async def _run(self, term: AsyncTerm, duty: Duty, period: datetime) -> bool:
        """One run; whether the period needs no other.

        Raises:
            FenceRefused: A newer leader has been at the gate; nothing was changed.
            LeaseLost: The term is over; nothing was begun.
        """
        term.check()
        verdict = "failed"
        self._metrics.task_running.labels(duty.name).set(1)
        try:
            result = await duty.compute(period, period + timedelta(seconds=duty.every))
            # No check here could make it safe: what comes too late is refused in the transaction.
            verdict = await run_to_completion(self._keep, term, duty, period, result)
        except FenceRefused:
            verdict = "refused"
            raise
        except LeaseLost:
            raise
        except (FencepostError, SQLAlchemyError) as error:
            log.warning("the %s of %s failed and is tried again: %s", duty.name, period, error)
        finally:
            self._metrics.task_running.labels(duty.name).set(0)
            self._metrics.task_runs.labels(duty.name, verdict).inc()
        return verdict != "failed"

    def _keep(self, term: AsyncTerm, duty: Duty, period: datetime, result: Result) -> str:
        """Gate, key, result: one transaction."""
        with self._engine.begin() as connection:
            pass_gate(connection, GATE, term)
            if not once(connection, f"campus:{duty.name}:{period.isoformat()}").first:
                return "skipped"
            # A year is the longest period: nobody asks for an older key, be it a duty's or a request's.
            forget_done(connection, period - timedelta(seconds=YEAR))
            connection.execute(
                insert(runs).values(
                    duty=duty.name,
                    period=period,
                    fence=term.fence,
                    leader=term.identity,
                    made_at=datetime.now(UTC),
                    result=json.dumps(result),
                )
            )
        return "done"

    async def _digest(self, start: datetime, end: datetime) -> Result:
        query = partial(digest, start=start, end=end)
        return await run_to_completion(partial(transact, self._engine, query, write=False))

    async def _audit(self, _start: datetime, _end: datetime) -> Result:
        report = await self._likes.audit(self._sample)
        found = [f"{one.item} {one.kind}: {one.explanation}" for one in report.differences]
        for line in found:
            log.warning("the audit found: activity %s", line)
        return {"items": report.items, "differences": len(found), "found": found[:20]}
