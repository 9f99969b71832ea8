"""Enqueue scheduled runs from any number of workers, without a leader.

Each worker reads the server's clock and enqueues the runs that are due. Two things prevent
duplicates:

1. A run's job id consists of the task name and the UTC time, so all schedulers derive the same id.
   The server remembers that id for a day, and for as long as the job exists.
2. The script that adds the jobs also advances the schedule's watermark. A scheduler that arrives
   later, even by a week, finds its runs behind the watermark.

No run is lost, because the watermark moves only together with the jobs. After an outage, the first
worker finds every run since the watermark, and the ``missed`` policy selects among them.

If the server loses its data, a live scheduler continues from its own copy of the watermark. A run
may then happen twice.
"""

import itertools
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any, Final, Literal, TypeAlias

from fencepost._core import validate
from fencepost._core.keys import bounded
from fencepost._core.port import Port
from fencepost._core.script import Script, load_script
from fencepost._core.validate import Duration
from fencepost.errors import Refused
from fencepost.jobs.cron.expression import MAX_PREVIEW, Cron, to_utc
from fencepost.jobs.options import UNIX_EPOCH
from fencepost.jobs.protocol import POLL_INTERVAL, QueueContext, ms, server_time_ms

MISSED_AFTER: Final = 60.0
"""Seconds of lateness after which a run counts as missed."""
MAX_CATCH_UP: Final = 100
"""Number of missed runs that ``missed="all"`` enqueues."""
WATERMARK_TTL: Final = 31 * 86_400.0
"""Seconds for which an unused watermark is kept. Older runs are not caught up on."""
ID_TTL: Final = 86_400.0
CHECK_INTERVAL: Final = 60.0
"""Maximum seconds between reads of the server's clock, which may be adjusted."""
_NEVER_MS: Final = 1 << 52
_UNITS: Final = {"h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}

Missed: TypeAlias = Literal["one", "all", "skip"]
Overlap: TypeAlias = Literal["skip", "allow"]


class Interval:
    """Every multiple of an interval in Unix time, so that all schedulers agree on the runs."""

    def __init__(self, interval: Duration) -> None:
        # Job ids contain the run time in seconds, so runs must be at least a second apart.
        milliseconds = round(1000 * validate.seconds("interval", interval, 1, 366 * 86_400))
        self._step = timedelta(milliseconds=milliseconds)
        self.key = f"every {milliseconds}ms"

    def after(self, moment: datetime) -> Iterator[datetime]:
        """Return the run times after an aware datetime, in order and in UTC."""
        return map(self._time, itertools.count(self._index(moment) + 1))

    def latest(self, after: datetime, until: datetime, limit: int) -> tuple[list[datetime], int]:
        """Return the last ``limit`` run times in ``(after, until]``, and the total in that range."""
        indexes = range(self._index(after) + 1, self._index(until) + 1)
        return [self._time(index) for index in indexes[-limit:]], len(indexes)

    def preview(self, n: int, after: datetime) -> list[datetime]:
        """Return the next ``n`` run times after an aware datetime."""
        return list(itertools.islice(self.after(after), validate.integer("n", n, 0, MAX_PREVIEW)))

    def _index(self, moment: datetime) -> int:
        return (to_utc(moment) - UNIX_EPOCH) // self._step

    def _time(self, index: int) -> datetime:
        return UNIX_EPOCH + index * self._step


Trigger: TypeAlias = Cron | Interval


def describe_trigger(key: str) -> str:
    """Return a trigger's key as operators see it, such as ``every 14h`` or ``0 3 * * * UTC``."""
    if not (interval := re.fullmatch(r"every (\d+)ms", key)):
        return key.replace("|", " ")
    unit = next(unit for unit, length in _UNITS.items() if not int(interval[1]) % length)
    return f"every {int(interval[1]) // _UNITS[unit]}{unit}"


@dataclass(frozen=True, slots=True)
class ScheduleResult:
    """The previous watermark, the server time, and one result code per run."""

    seen_ms: int
    now_ms: int
    codes: str


@dataclass(frozen=True, slots=True)
class TooEarly:
    """The requested watermark is in the server's future, so nothing changed."""

    now_ms: int


def _parse_reply(reply: list[Any]) -> ScheduleResult | TooEarly:
    if reply[0] == b"EARLY":
        return TooEarly(int(reply[1]))
    return ScheduleResult(int(reply[1]), int(reply[2]), reply[3].decode())


ScheduleScript: TypeAlias = Script[ScheduleResult | TooEarly]
SCRIPT: Final[ScheduleScript] = load_script("fencepost.jobs", "schedule", _parse_reply)


@dataclass(frozen=True, slots=True, kw_only=True)
class Schedule:
    """The run times and policies of a scheduled task.

    Args:
        name: Name of the task.
        cron: The cron expression or the interval.
        missed: Runs to catch up on after an outage: ``one``, ``all`` or ``skip``.
        overlap: Whether to ``skip`` or ``allow`` a run while the previous one is unfinished.
        record: The record to store for each run.
    """

    name: str
    cron: Trigger
    missed: Missed = "one"
    overlap: Overlap = "skip"
    record: bytes = field(default=b"", repr=False)

    def __post_init__(self) -> None:
        check_policies(self.missed, self.overlap)
        self.id(UNIX_EPOCH)  # Reject a name that is too long now, rather than at the first run.

    @property
    def key(self) -> str:
        """The name of the watermark. A changed expression is a new schedule that starts now."""
        return f"{bounded(self.name)} {self.cron.key}"

    def id(self, at: datetime) -> str:
        """Return the escaped job id of the run at ``at``."""
        return bounded(f"{self.name}@{at.astimezone(UTC):%Y-%m-%dT%H%M%S}Z")

    def due_runs(self, after_ms: int, now_ms: int) -> tuple[list[int], int, int]:
        """Apply the ``missed`` policy to the runs in ``(after_ms, now_ms]``.

        Returns:
            The times to enqueue, the latest time in the range, and the number of runs in it.
        """
        start = _to_datetime(max(after_ms, now_ms - ms(WATERMARK_TTL)))
        limit = MAX_CATCH_UP if self.missed == "all" else 1
        runs, count = self.cron.latest(start, _to_datetime(now_ms), limit)
        if not runs:
            return [], 0, 0
        times = [_to_ms(run) for run in runs]
        skip = self.missed == "skip" and now_ms - times[-1] > ms(MISSED_AFTER)
        return [] if skip else times, times[-1], count

    def next_ms(self, after_ms: int) -> int:
        """Return the first run time after ``after_ms``."""
        return next(map(_to_ms, self.cron.after(_to_datetime(after_ms))), _NEVER_MS)


def check_policies(missed: str, overlap: str) -> None:
    """Raise ``Refused`` for unknown or contradictory policies."""
    validate.choice("missed", missed, ("one", "all", "skip"))
    validate.choice("overlap", overlap, ("skip", "allow"))
    if (missed, overlap) == ("all", "skip"):
        raise Refused("missed='all' enqueues several runs at once, so it needs overlap='allow'")


def _to_datetime(milliseconds: int) -> datetime:
    return UNIX_EPOCH + timedelta(milliseconds=milliseconds)


def _to_ms(moment: datetime) -> int:
    return (moment - UNIX_EPOCH) // timedelta(milliseconds=1)


@dataclass(slots=True)
class ScheduleState:
    """One scheduler's view of a schedule.

    Attributes:
        schedule: The schedule.
        mark_ms: Local copy of the watermark, or 0 before the first request.
        next_ms: First run time after the watermark, or 0 if it has not been computed.
        synced_ms: Server time of the last request.
        added: Number of runs that this scheduler enqueued.
        skipped: Number of runs that it skipped because the previous run was unfinished.
        missed: Number of runs that it dropped under the ``missed`` policy.
    """

    schedule: Schedule
    mark_ms: int = 0
    next_ms: int = 0
    synced_ms: int = 0
    added: int = 0
    skipped: int = 0
    missed: int = 0


async def enqueue_due(
    io: Port, queue: QueueContext, states: Iterable[ScheduleState], script: ScheduleScript = SCRIPT
) -> float:
    """Enqueue all runs that are due, and return the seconds until the next check.

    After any error, it is safe to call again.
    """
    now_ms = await server_time_ms(io)
    wait_ms = ms(CHECK_INTERVAL)
    for state in states:
        if not state.mark_ms:
            await _advance(io, queue, state, script)
        if state.mark_ms and (not state.next_ms or now_ms >= state.next_ms):
            schedule = state.schedule
            times, latest_ms, count = await io.call(schedule.due_runs, state.mark_ms, now_ms)
            if latest_ms:
                await _advance(io, queue, state, script, latest_ms, times, count - len(times))
            state.next_ms = await io.call(schedule.next_ms, state.mark_ms)
        elif now_ms - state.synced_ms >= ms(CHECK_INTERVAL):
            # Record that the schedule is still in use, without passing its next run.
            await _advance(io, queue, state, script, min(now_ms - 1000, state.next_ms - 1))
        wait_ms = min(wait_ms, max(state.next_ms - now_ms, 1))
    return wait_ms / 1000


async def _advance(
    io: Port,
    queue: QueueContext,
    state: ScheduleState,
    script: ScheduleScript,
    upto_ms: int = 0,
    times: Sequence[int] = (),
    missed: int = 0,
) -> None:
    """Enqueue the runs at ``times``, and move the watermark to ``upto_ms``."""
    schedule, keys = state.schedule, queue.keys
    args: list[Any] = [schedule.key, state.mark_ms, upto_ms, ms(POLL_INTERVAL)]
    args += (ms(ID_TTL), ms(WATERMARK_TTL), queue.history)
    for at in times:
        args += (schedule.id(_to_datetime(at)), at, schedule.record)
    reply = await io.run(script((*keys.enqueue, keys.schedules), args))
    if isinstance(reply, TooEarly):
        return  # The server's clock was set back. A later check finds these runs again.
    if missed and reply.seen_ms < schedule.next_ms(state.mark_ms):  # No other scheduler ran them.
        state.missed += missed
    state.mark_ms = max(reply.seen_ms, upto_ms)
    state.synced_ms = reply.now_ms
    state.added += reply.codes.count("C")
    state.skipped += reply.codes.count("K") + reply.codes.count("R")
