"""The flush loop, which saves due changes to the data source. Any number can run at once.

A flusher owns nothing, because claimed entries stay in the journal. If it dies, another flusher
takes its items after ``claim_time``. If it pauses and resumes, the source rejects its old fencing
token. ``standby.py`` keeps flushers from repeating each other's work.
"""

import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from fencepost._core import commands, sql_limits
from fencepost._core.background import BackgroundTask, BackgroundThread, FailureLog
from fencepost._core.backoff import Backoff
from fencepost._core.iterables import batches
from fencepost._core.outage import with_fallback
from fencepost._core.port import Port
from fencepost._core.text import printable
from fencepost.errors import ConfigMismatch, FencepostError, Unavailable
from fencepost.journal import protocol
from fencepost.journal.flushing import deadlines, standby
from fencepost.journal.flushing.backpressure import Backpressure, Level, read_level
from fencepost.journal.flushing.standby import Leader, Rank, State, Wakeups, Writers
from fencepost.journal.policy import describe
from fencepost.journal.stalls import record_stall, stuck_reporter

FlushTogether = Callable[[Mapping[int, Sequence[str]]], Awaitable[Mapping[int, Any]]]
"""Flushes the items of several shards in one transaction. Returns a report per shard that it saved."""
_BACKOFF: Final = Backoff(0.1, 5.0)
_PROGRESS_INTERVAL: Final = 5.0
_PASS_INTERVAL: Final = 0.25  # The longest time between passes while changes are pending.
_DECLINED_INTERVAL = 30.0  # Changes that a reader may not save can stay for long, and polls cost.
_READER_INTERVAL: Final = 0.5  # It is shorter than the silence after which a leader is replaced.
MAX_LAG = 1.0
"""The seconds for which a change may be overdue before the other flushers join the leader."""
_PERIODIC_LINGER: Final = 7.0  # The idle seconds after which periodic tasks pause.
_DUE_LIST_TTL: Final = 0.05  # Seconds after which a list of due items is read again.
_MAX_PERIODIC_SHARE: Final = 0.02  # The share of a flusher's time that a periodic task may take.
STANDBY_POLL_INTERVAL = 60.0
_MAX_PERIODIC_INTERVAL: Final = 60.0


class Periodic(NamedTuple):
    """A task that a flusher runs between passes. If ``elastic``, it runs less often while slow.

    A task with a ``worker`` polls for long work, and starts that thread or task for it. Each flusher
    polls once after ``delay``. From then on the leader polls, even if it is idle or only reads. The
    others poll rarely, in case the leader lacks the task.
    """

    name: str
    interval: float
    run: Callable[[], Awaitable[None]]
    elastic: bool = False
    delay: float | None = None
    worker: BackgroundThread | BackgroundTask | None = None

    async def stop(self) -> None:
        """Leave the worker's job to the other processes."""
        if isinstance(self.worker, BackgroundThread):
            self.worker.stop(timeout=1.0)  # A longer step ends by itself.
        elif self.worker is not None:
            await self.worker.stop()


class _Timer:
    """Runs one periodic task when it is due. A failure is logged and does not delay flushes."""

    def __init__(self, io: Port, shard: protocol.Shard, task: Periodic) -> None:
        self.due = io.now() + (task.interval if task.delay is None else task.delay)
        self.standby_due = self.due
        self._io = io
        self._task = task
        self._log = FailureLog(
            f"{shard.feature} {shard.name!r}: {task.name}", protocol.logger_of(shard)
        )

    async def run_if_due(self) -> None:
        io, task, started = self._io, self._task, self._io.now()
        if started < self.due:
            return
        try:
            await task.run()
            self._log.succeeded()
        except FencepostError:
            pass  # Flushes report an outage or a wrong database.
        except Exception as error:
            self._log.failed(error)
        rest = (io.now() - started) / _MAX_PERIODIC_SHARE if task.elastic else 0.0
        self.due = io.now() + max(task.interval, min(rest, _MAX_PERIODIC_INTERVAL))
        self.standby_due = self.due + STANDBY_POLL_INTERVAL


@dataclass(slots=True)
class FlushStats[R]:
    """Totals for the flushers of this process. ``done`` is the sum of their flush reports."""

    done: R
    passes: int = 0
    failures: int = 0
    last_failure: str = ""


@dataclass(frozen=True, slots=True)
class FlushPlan:
    """What the flushers of one journal object do.

    Args:
        shards: All shards.
        flush: Flushes items of one shard.
        stats: Receives the totals.
        pressure: The process's view of the backlog, which a flusher keeps current.
        periodic: Tasks for the working flusher. They pause soon after the journal has become idle.
        together: Flushes several shards in one transaction, if the source can do that.
        request_keys: Keys whose existence means work for a periodic task.
        handover: Makes the flushers give way to a drain.
    """

    shards: Sequence[protocol.Shard]
    flush: protocol.FlushFunction
    stats: FlushStats[Any]
    pressure: Backpressure
    periodic: Sequence[Periodic] = ()
    together: FlushTogether | None = None
    request_keys: Sequence[str] = ()
    handover: deadlines.Handover = field(default_factory=deadlines.Handover)


class Flusher:
    """One flush loop. Failures are logged and retried."""

    def __init__(
        self, io: Port, plan: FlushPlan, rank: Rank, wakeups: Wakeups, writers: Writers
    ) -> None:
        first = plan.shards[0]
        pending = protocol.PendingCheck(plan.shards, plan.request_keys)
        self.wakeups = wakeups
        self.writers = writers
        self.limit = sql_limits.Limit()
        self._io = io
        self._plan = plan
        self._standby = standby.Standby(io, plan.shards, rank, wakeups, pending)
        self._rescue = standby.Rescue(io, plan.shards, writers.exist)
        self._timers = [_Timer(io, first, task) for task in plan.periodic if not task.worker]
        self._polls = [_Timer(io, first, task) for task in plan.periodic if task.worker]
        self._log = FailureLog(f"{first.feature} {first.name!r}: flush", protocol.logger_of(first))
        self._failed_passes = 0
        self._recovering = False
        self._next_progress = 0.0
        self._worked_at = io.now()

    @property
    def leads(self) -> bool:
        """Whether this is the flusher that does the work."""
        return self._standby.leads and not self._is_reader

    @property
    def _is_reader(self) -> bool:
        return self._standby.rank is Rank.READER

    def promote(self) -> None:
        """Turn a reader's flusher into a writer's. Any thread may call this."""
        if self._is_reader:
            self._standby.rank = Rank.AUTOMATIC
            self.wakeups.interrupt()

    async def run(self, cancelled: Callable[[], bool]) -> None:
        """Flush, stand by or sleep, until ``cancelled()`` or ``wakeups.stop()``."""

        def stopped() -> bool:
            return self.wakeups.stopped or cancelled()

        on_stuck = stuck_reporter(self._io, self._plan.shards, self._on_error)
        with sql_limits.Limit(stopped, on_stuck) as self.limit:
            await self._run(stopped)

    async def _run(self, stopped: Callable[[], bool]) -> None:
        state = await self._current_state()
        stood_by = False
        while not stopped():
            self.wakeups.interrupted = False
            if not self._is_reader:
                self.writers.join()
            for poll in self._polls:
                if self._standby.leads or self._io.now() >= poll.standby_due:
                    await poll.run_if_due()
            # The others watch a busy leader, so they continue a worker's job soon after its death.
            is_busy = state is State.IDLE and self._standby.leads and self._has_worker()
            leader = await self._standby.report(State.BUSY if is_busy else state)
            if leader is not None and leader.state != State.BEHIND:
                self._rescue.stand_by()
                self._plan.stats.passes += 1
                if leader.state == state == State.IDLE:
                    self._plan.pressure.note_empty(self._io.now())
                if state is not State.IDLE:
                    self.wakeups.notify()  # The leader may have died before it reported this work.
                state = await self._standby.watch(leader, self._until_poll())
                stood_by = True
                continue
            if state is State.IDLE:
                self._rescue.stand_by()
                if not stood_by:  # A flusher that takes over has yet to check for changes.
                    await self._rest(is_busy)
            elif self._is_reader:
                await self._work_as_reader(leader, stopped)
            else:
                await self._work(stopped)
            stood_by = False
            state = await self._current_state()

    async def resign(self) -> None:
        """Let another flusher take the lead at once."""
        if self._standby.leads:
            await self._standby.report(State.RESIGNED)

    async def flush_last(self, within: float) -> int:
        """Flush what is pending now, unless a dedicated flusher does. Return the items that failed.

        Unlike a drain, this does not follow the later changes of other processes, or retry failures.
        """
        io = self._io
        plan = self._plan
        deadline = io.now() + within
        if not await self._standby.has_work():
            return 0
        leader = await self._standby.report(State.RESIGNED)
        if leader is not None and leader.rank == Rank.DEDICATED and leader.is_working:
            return 0
        left = 0
        for number, shard in enumerate(plan.shards):
            for items in batches(await protocol.all_dirty(io, shard), protocol.max_items(shard)):
                finished = False
                while not finished and io.now() < deadline:
                    report = await plan.flush(number, items)
                    if report.stuck:
                        break
                    finished = report.entries < protocol.max_changes(shard)
                left += 0 if finished else len(items)
        return left

    async def _current_state(self) -> State:
        pressure = self._plan.pressure
        if not await self._standby.has_work():
            pressure.note_empty(self._io.now())
            if pressure.throttle is not None:
                await pressure.throttle.record_idle(self._io)
            self._log.succeeded()
            self._failed_passes = 0
            return State.IDLE
        # A failure may be this process's own, so the other flushers must try too.
        late = pressure.oldest > pressure.options.flush_delay + MAX_LAG
        needs_help = late or self._log.failures or self._rescue.has_declined
        return State.BEHIND if needs_help else State.BUSY

    async def _rest(self, is_busy: bool) -> None:
        idle_for = self._io.now() - self._worked_at
        if idle_for < _PERIODIC_LINGER and not self._is_reader:
            await self._run_timers()
        self._plan.stats.passes += 1
        longest = _READER_INTERVAL if is_busy else self._until_poll()
        await self._standby.wait_for_work(idle_for, longest)

    def _until_poll(self) -> float:
        times = [poll.due if self._standby.leads else poll.standby_due for poll in self._polls]
        return max(min(times, default=math.inf) - self._io.now(), 0.0)

    def _has_worker(self) -> bool:
        return any(task.worker and task.worker.running for task in self._plan.periodic)

    async def _run_timers(self) -> None:
        for timer in self._timers:
            await timer.run_if_due()

    async def _work(self, stopped: Callable[[], bool]) -> None:
        """Make one pass over the shards, and sleep until the next is due."""
        io = self._io
        plan = self._plan
        await self._run_timers()
        failures = self._log.failures
        totals = plan.stats.done
        with plan.handover.flusher_pass(stopped) as must_end:
            wait, source_failed = await self._flush_pass(must_end)
        plan.stats.passes += 1
        self._worked_at = io.now()
        if self._log.failures > failures:
            self._failed_passes += 1
            self._recovering = True
            # Only the source needs the backoff. Writers are rejected while an old backlog waits.
            if source_failed:
                wait = _BACKOFF.delay(self._failed_passes, io.chance())
        else:
            self._failed_passes = 0
            # A pass without a flush proves nothing, because a failed flush postpones its items.
            if plan.stats.done != totals:
                self._log.succeeded()
                self._log_progress()
        await self.wakeups.sleep(max(wait, 0.002))

    async def _flush_pass(self, stopped: Callable[[], bool]) -> tuple[float, bool]:
        """Flush at most one batch per shard.

        Returns:
            The seconds until the next pass, and whether the flush of a listed shard has failed.
        """
        io = self._io
        shards = self._plan.shards
        pressure = self._plan.pressure
        calls = [protocol.read_due(shard) for shard in shards]
        for call in calls:  # A cluster node that is known to be down must not delay the others.
            call.fallback = True
        due_lists: list[Any] = await io.all(calls, return_exceptions=True)
        listed_at = io.now()
        failure = next((due for due in due_lists if isinstance(due, Exception)), None)
        if failure is None and listed_at >= pressure.next_poll:
            empty = {number for number, due in enumerate(due_lists) if due.is_empty}
            try:
                await read_level(io, shards, pressure, empty)
            except FencepostError as error:
                self._on_error(error)
                return _PASS_INTERVAL, False
        if failure is not None:  # The shards on the other nodes of a cluster are still flushed.
            self._on_error(failure)
        max_items = protocol.max_items(shards[0])
        next_pass, source_failed, finished = listed_at + _PASS_INTERVAL, False, []
        failed_claims: dict[int, float] = {}
        if (together := self._plan.together) and not self._failed_passes and not stopped():
            lists = {
                n: due.items for n, due in enumerate(due_lists) if not isinstance(due, Exception)
            }
            together = _noting_failures(together, io, failed_claims)
            finished = await _flush_short_lists(shards, lists, together)
        for number, shard in enumerate(shards):
            if stopped():
                break
            due, started, saved, more = due_lists[number], io.now(), 0, False
            if isinstance(due, Exception):
                continue
            try:
                read_at, unfinished = listed_at, number not in finished
                stale = started - listed_at > max(_DUE_LIST_TTL, due.wait_ms / 1000)
                # Items that became due during a slow pass need not wait for another one, unless they
                # can share that one's transaction.
                if stale and unfinished and (due.items or due.wait_ms >= 0):
                    due, read_at = await io.run(protocol.read_due(shard)), started
                if due.wait_ms >= 0:
                    next_pass = min(next_pass, read_at + due.wait_ms / 1000)
                items: Sequence[str] = due.items if unfinished else ()
                if started - failed_claims.get(number, -math.inf) < shard.options.claim_time:
                    # A failed shared transaction has postponed its items, so a new list lacks them.
                    items = [*dict.fromkeys([*due_lists[number].items, *items])][:max_items]
                if not items and pressure.level >= Level.EAGER:
                    items = await protocol.dirty_items(io, shard, max_items)
                if items:
                    report = await self._plan.flush(number, items)
                    saved = report.entries - report.stuck
                    more = len(items) == max_items or report.entries >= protocol.max_changes(shard)
            except Exception as error:  # A failing shard must not stop the others.
                source_failed = True
                self._on_error(error)
                await _share_failure(io, shard, error)
            if saved and pressure.level is Level.REFUSE:
                pressure.next_poll = 0.0  # Writers must not be rejected for a backlog that is gone.
            if more and saved:
                next_pass = started
            if pressure.throttle is not None:
                await pressure.throttle.record_visit(io, number, started, saved, more=more)
        return next_pass - io.now(), source_failed

    async def _work_as_reader(self, leader: Leader | None, stopped: Callable[[], bool]) -> None:
        """Do the work that no writer's flusher does, and sleep until the next look at it."""
        rescue = self._rescue
        writer_leads = leader is not None and leader.rank != Rank.READER
        try:
            if not writer_leads and await rescue.may_stand_in():
                await self._run_timers()
            until = await rescue.abandoned_until(writer_leads)
            if until is not None:
                with self._plan.handover.flusher_pass(stopped) as must_end:
                    await self._save_abandoned(until, must_end)
        except Exception as error:
            self._on_error(error)
            rescue.failed()
        self._plan.stats.passes += 1
        self._worked_at = self._io.now()
        await self.wakeups.sleep(_DECLINED_INTERVAL if rescue.has_declined else _READER_INTERVAL)

    async def _save_abandoned(self, until: float, stopped: Callable[[], bool]) -> None:
        """Save the changes up to a server time, unless a writer's flusher starts meanwhile."""
        had_writers = await self.writers.exist()
        shards = [*self._plan.shards]
        while shards and not stopped() and self._is_reader:
            shard = shards.pop(0)
            try:
                items = await self._rescue.items(shard, until)
                if not items:
                    continue
                if not had_writers and await self.writers.exist():
                    return
                report = await self._plan.flush(shard.shard_id.shard, items)
            except Exception as error:  # A failing shard must not stop the others.
                self._on_error(error)
                self._rescue.failed()
                await _share_failure(self._io, shard, error)
                continue
            if report.stuck:
                self._rescue.failed()
            else:
                self._log.succeeded()
            if report.entries > report.stuck:
                shards.append(shard)

    def _on_error(self, error: Exception) -> None:
        _count_failure(self._plan.stats, error)
        self._log.failed(error)

    def _log_progress(self) -> None:
        first = self._plan.shards[0]
        pressure = self._plan.pressure
        self._recovering &= pressure.oldest > first.options.flush_delay + _PROGRESS_INTERVAL
        if self._recovering and self._io.now() >= self._next_progress:
            self._next_progress = self._io.now() + _PROGRESS_INTERVAL
            message = "catching up; %d items are pending, the oldest for %.0f s"
            protocol.log_about(first, message, pressure.dirty, pressure.oldest, level=logging.INFO)


def _noting_failures(together: FlushTogether, io: Port, failed: dict[int, float]) -> FlushTogether:
    """Wrap ``together`` so that ``failed`` shows when it claimed each shard that it did not save."""

    async def flush(group: Mapping[int, Sequence[str]]) -> Mapping[int, Any]:
        failed.update(dict.fromkeys(group, io.now()))
        reports = await together(group)
        for number in reports:
            del failed[number]
        return reports

    return flush


async def _flush_short_lists(
    shards: Sequence[protocol.Shard], due: Mapping[int, Sequence[str]], together: FlushTogether
) -> list[int]:
    """Let shards share transactions of up to ``max_items``. Return those that are finished."""
    groups: list[dict[int, Sequence[str]]] = []
    room, finished = 0, []
    for number in sorted(filter(due.get, due), key=lambda number: len(due[number])):
        if len(due[number]) > room:
            groups.append({})
            room = protocol.max_items(shards[number])
        groups[-1][number] = due[number]
        room -= len(due[number])
    with contextlib.suppress(Exception):  # Each shard's own flush follows and reports the error.
        for group in groups:
            finished += await _flush_group(group, protocol.max_changes(shards[0]), together)
    return finished


async def _flush_group(
    group: Mapping[int, Sequence[str]], limit: int, together: FlushTogether
) -> list[int]:
    """Flush shards together, and again those with changes left while some others finish."""
    finished: list[int] = []
    while len(group) > 1:
        reports, share = await together(group), limit // len(group)
        # A shard that has used up its share of the transaction may have more changes.
        group = {n: group[n] for n, report in reports.items() if report.entries >= share}
        if len(group) == len(reports):
            break
        finished += reports.keys() - group.keys()
    return finished


async def drain_all[R](
    io: Port,
    shards: Sequence[protocol.Shard],
    flush: protocol.FlushFunction,
    stats: FlushStats[R],
    within: float,
    retry_on: tuple[type[Exception], ...] = protocol.TRANSIENT_ERRORS,
    together: FlushTogether | None = None,
) -> int:
    """Flush all items, due or not, for up to ``within`` seconds. Return how many remain.

    Each shard gets a share of the time, so a busy shard cannot starve the others. Errors of the
    types in ``retry_on`` are logged and retried. Shards with few items first share a transaction.
    """

    async def drain_shard(shard: protocol.Shard, until: float) -> int:
        """Flush a shard while that makes progress, at most to ``until``. Return the items left."""
        while items := await protocol.dirty_items(io, shard, protocol.max_items(shard)):
            try:
                if io.now() < until:
                    deadlines.current().note_progress()
                    report = await flush(shard.shard_id.shard, items)
                    if not report.entries or report.stuck < report.entries:
                        continue
            except retry_on as error:
                if _count_failure(stats, error):
                    _warn(shard, "flush failed and will be retried", error)
                if not _is_interruption(error):
                    await _share_failure(io, shard, error)
            remaining: int = await io.run(commands.read("ZCARD", shard.keys.due))
            return remaining
        return 0

    deadline = deadlines.Deadline(io, within)
    on_stuck = stuck_reporter(io, shards, partial(_warn, shards[0], "a flush is stuck"))
    # A drain that is already late only counts, which is not worth a wait for a server that is down.
    waiting = with_fallback() if within < 0 else contextlib.nullcontext()
    with sql_limits.Limit(lambda: deadline.left <= 0, on_stuck), waiting:
        if together is not None and within > 0:
            calls = [protocol.read_dirty(shard, protocol.max_items(shard)) for shard in shards]
            replies: list[Any] = await io.all(calls, return_exceptions=True)
            lists = {n: items for n, items in enumerate(replies) if type(items) is list}
            if not lists:  # Otherwise a failed node's error follows after the others are flushed.
                raise replies[0]
            await _flush_short_lists(shards, lists, together)
        while True:
            remaining = 0
            for index, shard in enumerate(shards):
                until = io.now() + deadline.left / (len(shards) - index)
                remaining += await drain_shard(shard, until)
            if not remaining or deadline.left <= 0:
                return remaining
            # An immediate retry would fail the same way.
            await io.sleep(0.05 + io.chance() * 0.05)


def _is_interruption(error: Exception) -> bool:
    """Return whether a drain's own time limit ended a flush, which says nothing about the source."""
    timed_out = isinstance(error.__context__, TimeoutError) and error.__cause__ is None
    return timed_out and isinstance(error, Unavailable)


async def _share_failure(io: Port, shard: protocol.Shard, error: Exception) -> None:
    if not isinstance(error, ConfigMismatch):  # A misconfigured process must change nothing.
        await record_stall(io, shard.keys, describe(error))


async def log_unflushed(shard: protocol.Shard, final_drain: Awaitable[int]) -> None:
    """Await a flusher's final drain and log what it leaves behind.

    Errors are only logged. Raising one would hide an exception from the flusher's ``with`` block.
    """
    try:
        items = await final_drain
    except Exception as error:
        _warn(shard, "the final flush failed and the remaining backlog is not known", error)
        return
    if items:
        message = "%d items are still in the journal; the next flusher will save them"
        protocol.log_about(shard, message, items)


def _count_failure[R](stats: FlushStats[R], error: Exception) -> bool:
    """Count a failure. Return whether it differs from the previous one."""
    stats.failures += 1
    previous, stats.last_failure = stats.last_failure, f"{type(error).__name__}: {error}"
    return stats.last_failure != previous


def _warn(shard: protocol.Shard, message: str, error: Exception) -> None:
    cause = type(error).__name__, printable(error)
    trace = None if isinstance(error, FencepostError) else error
    protocol.log_about(shard, "%s: %s: %s", message, *cause, trace=trace)
