"""A worker's periodic tasks: it trims the dead set, recovers orphaned jobs and runs its schedules."""

import contextlib
import math
from collections import Counter
from collections.abc import Sequence
from typing import Any, Final

from fencepost._core import commands
from fencepost._core.keys import JobKeys
from fencepost._core.port import Port
from fencepost._core.script import Call
from fencepost.errors import FencepostError
from fencepost.jobs import protocol
from fencepost.jobs.binding import QueueBinding
from fencepost.jobs.cron import registry
from fencepost.jobs.cron.schedule import Schedule, ScheduleState, enqueue_due
from fencepost.jobs.logs.log import ThrottledLog
from fencepost.jobs.protocol import POLL_INTERVAL, QueueContext, ms
from fencepost.jobs.task import Tasks

INTERVAL: Final = 10.0
DEAD_WARNING: Final = 100
"""Size of the dead set at the first warning. Each doubling causes another one."""


class Maintenance:
    """Checks one page of jobs per step, and hurries while the server reports more to do."""

    def __init__(self, port: Port, queue: QueueBinding, tasks: Tasks) -> None:
        self._tasks = tasks
        self._publish_at = 0.0
        self._clean_at = 0.0
        self._port = port
        self._queue = queue
        self._cursor = 0
        self._warn_at = DEAD_WARNING
        self._log = ThrottledLog(per_minute=5)

    async def step(self) -> float:
        """Do one bounded round, and return the seconds until the next one."""
        unfinished = await self._is_needed() and await self._maintain()
        if self._port.now() >= self._publish_at:
            self._publish_at = self._port.now() + INTERVAL / 2
            # Keep this worker's schedules in the operators' list.
            with contextlib.suppress(FencepostError):  # A full server must still be drained.
                await registry.declare(self._port, self._queue.context, self._tasks.schedules)
        return 0.0 if unfinished else INTERVAL

    async def _is_needed(self) -> bool:
        """Return whether the queue has jobs or has had some, or a periodic cleanup is due."""
        now = self._port.now()
        if await self._port.run(commands.read("EXISTS", self._queue.context.keys.bodies)):
            self.request()
        elif now < self._clean_at:
            return False
        else:
            self._clean_at = now + CLEANUP_INTERVAL
        return True

    def request(self) -> None:
        """Make the next step clean up, even if no job is left by then."""
        self._clean_at = 0.0

    def request_declaration(self) -> None:
        """Make the next step list the schedules for operators."""
        self._publish_at = 0.0

    async def _maintain(self) -> bool:
        """Run the script, and return whether it has more to do."""
        queue, options = self._queue.context, self._queue.options
        ttl = options.dead_ttl
        result = await protocol.maintain(self._port, queue, self._cursor, options.max_dead, ttl)
        self._cursor = result.cursor
        if result.recovered:
            self._log.warning(
                "queue %s: recovered %d jobs with incomplete bookkeeping; was a key evicted or deleted?",
                *(queue.name, result.recovered),
            )
        if result.deleted:
            message = "queue %s: deleted %d dead jobs under max_dead or dead_ttl"
            self._log.warning(message, queue.name, result.deleted)
        if result.dead >= self._warn_at:
            self._log.warning(
                "queue %s has %d dead jobs; fix their cause and replay them, or discard those that "
                "need never run",
                queue.name,
                result.dead,
            )
            self._warn_at = 2 * result.dead
        elif result.dead < DEAD_WARNING:
            self._warn_at = DEAD_WARNING
        return bool(result.unfinished)

    async def catch_up(self) -> None:
        """Repeat the step until nothing is left to do."""
        while not await self.step():
            pass


# -- The part of a worker that enqueues scheduled runs and logs the skipped ones.


class Scheduler:
    """Runs the schedules of one queue, and adds its totals to ``counts``.

    ``schedules`` may grow while the worker runs.
    """

    def __init__(
        self, port: Port, queue: QueueContext, schedules: Sequence[Schedule], counts: Counter[str]
    ) -> None:
        self._port = port
        self._queue = queue
        self._schedules = schedules
        self._states: list[ScheduleState] = []
        self._logs: list[ThrottledLog] = []
        self._counts = counts

    @property
    def has_new_schedules(self) -> bool:
        """Whether a schedule was declared since the last step."""
        return len(self._schedules) > len(self._states)

    async def step(self) -> float:
        """Enqueue the due runs, and return the seconds until the next step."""
        for schedule in self._schedules[len(self._states) :]:
            self._states.append(ScheduleState(schedule))
            self._logs.append(ThrottledLog(per_minute=1))
        if not self._states:
            return math.inf
        try:
            return await enqueue_due(self._port, self._queue, self._states)
        finally:
            for state, log in zip(self._states, self._logs, strict=True):
                self._report(state, log)

    def _report(self, state: ScheduleState, log: ThrottledLog) -> None:
        name = state.schedule.name
        if state.skipped:
            log.warning("schedule %s skipped a run, because an earlier job is unfinished", name)
        if state.missed:
            log.warning(
                "schedule %s skipped %d runs that no worker enqueued in time", name, state.missed
            )
        self._counts.update(scheduled=state.added, skipped=state.skipped, missed=state.missed)
        state.added = state.skipped = state.missed = 0


# -- The idle check, which replaces the timed polls of a worker that has nothing to do.
#
# A poll runs about 20 commands. The check records that the worker is alive, and reads the keys in which
# a poll would look for work. It runs as often as the polls that it replaces, and needs no signal from
# other processes. A lost wake-up token therefore delays nothing more than it would otherwise.
# The check never changes a job, so an estimate of the server time suffices.

IDLE_AFTER: Final = 10.0
"""Seconds without work after which checks replace polls."""
LOOKAHEAD: Final = 2 * POLL_INTERVAL
"""Seconds before a due time at which polls resume, so that the server's clock times the job."""
MAX_CLOCK_ERROR: Final = 1.0
"""Seconds by which the estimate of the server time may be wrong. Beyond that, polls continue."""
CLEANUP_INTERVAL: Final = 300.0
"""Maximum seconds between the scripts of an idle queue, which also delete outdated entries."""


class IdleCheck:
    """Finds out whether one worker can leave out its next poll."""

    def __init__(self, port: Port, keys: JobKeys, worker: str) -> None:
        self._port = port
        self._keys = keys
        self._worker = worker
        self._worked_at = port.now()
        self._polled_at = -math.inf
        self._in_use: list[str] | None = None
        """The keys of future work that existed at the first check after the last poll."""

    @property
    def applies(self) -> bool:
        """Whether a check may replace the next timed poll."""
        return self._worked_at + IDLE_AFTER <= self._port.now() < self._polled_at + CLEANUP_INTERVAL

    def polled(self, *, found_work: bool) -> None:
        """Record an answered poll."""
        self._polled_at = self._port.now()
        self._in_use = None
        if found_work:
            self._worked_at = self._polled_at

    async def finds_work(self) -> bool:
        """Record that the worker is alive, and return whether it must poll."""
        found = (self._in_use is None and await self._clock_differs()) or await self._check()
        if found:
            self._worked_at = self._port.now()
        return found

    async def _clock_differs(self) -> bool:
        """Compare the estimate with the last poll's time. It may come from another cluster node."""
        io = self._port
        estimate_ms = io.server_ms() - 1000 * (io.now() - self._polled_at)
        actual_ms = await io.run(commands.read("ZSCORE", self._keys.alive, self._worker))
        return abs(float(actual_ms or 0) - estimate_ms) > ms(MAX_CLOCK_ERROR)

    async def _check(self) -> bool:
        io, keys = self._port, self._keys
        now_ms = int(io.server_ms())
        searches = self._searches(now_ms + ms(LOOKAHEAD))
        # This returns 1 if the server has lost the worker's entry.
        heartbeat = ("ZADD", keys.alive, now_ms, self._worker)
        calls = [Call("zadd", heartbeat, commands.unchanged, (keys.alive,), resend=True)]
        if self._in_use is None:
            found = await io.all([commands.read("EXISTS", key) for key in searches])
            self._in_use = [key for key, exists in zip(searches, found, strict=True) if exists]
            calls.append(commands.read("ZCOUNT", keys.remembered, "-inf", now_ms))
        unused = [key for key in searches if key not in self._in_use]
        calls.append(commands.read("EXISTS", keys.ready, keys.claimed, keys.open, *unused))
        calls += [searches[key] for key in self._in_use]
        return any(await io.all(calls))

    def _searches(self, until_ms: int) -> dict[str, Call[Any]]:
        """Return a count of the entries that need a poll, for each key that also holds others."""
        keys = self._keys
        timed = (keys.due, keys.sleeping, keys.expiries)
        searches = {key: commands.read("ZCOUNT", key, "-inf", until_ms) for key in timed}
        unsorted = commands.read("ZLEXCOUNT", keys.waiting, "[u", "(v")
        return {**searches, keys.waiting: unsorted}
