"""Explore two schedulers of a 02:30 job on the night when daylight saving time skips 02:30.

The job must run once, at 03:00, despite crashes, long pauses and lost replies. Each guard has a
mutant, which the explorer must catch.
"""

from __future__ import annotations

import dataclasses
from datetime import UTC, datetime
from typing import Any

from fencepost._core import commands
from fencepost._core.script import Script, read_contract
from fencepost.errors import FencepostError
from fencepost.jobs.cron.expression import Cron
from fencepost.jobs.cron.schedule import SCRIPT, Schedule, ScheduleState, enqueue_due
from fencepost.testing import (
    Cell,
    Faults,
    Move,
    Report,
    Scenario,
    ScratchServer,
    ServerState,
    SimPort,
    View,
    explore,
    tick,
)
from support.explore import clean, mutate_script
from support.worlds.jobs import make_queue, make_record

QUEUE = make_queue("t", "mail")
NIGHT = datetime(2026, 3, 8, 7, tzinfo=UTC)  # 03:00 in New York.
DUE = int(NIGHT.timestamp() * 1000)
DAYS = 2 * 86_400_000
SCHEDULE = Schedule(
    name="nightly", cron=Cron("30 2 8 3 *", "America/New_York"), record=make_record(result_ttl=0)
)
# A worker that completes one ready job in a single step.
RUNS = """-- runs: pop one ready job and complete it.
-- KEYS   ready, bodies, unique
-- ->     n   the number of completed jobs
local ready, bodies, unique = KEYS[1], KEYS[2], KEYS[3]

local popped = redis.call('ZPOPMIN', ready)
if #popped == 0 then return 0 end
redis.call('DEL', unique)
return redis.call('HDEL', bodies, popped[1])
"""
RUN = Script(read_contract(RUNS), RUNS, int)


class Night:
    """Records the enqueued runs and checks the invariants."""

    def __init__(self) -> None:
        self.added = Cell(())

    def record_reply(self, actor: str, call: Any, reply: Any) -> None:
        count = getattr(reply, "codes", "").count("C")
        self.added.state = (*self.added.state, *[actor] * count)

    def invariant(self, view: View) -> str | None:
        if len(self.added.state) > 1:
            return f"the run was enqueued twice: added by {self.added.state}"
        if self.added.state and view.server.clock_ms < DUE:
            return "the run was enqueued early"
        return None

    def check_enqueued(self, view: View) -> str | None:
        """Check that the run was enqueued once a scheduler has survived past its time."""
        return self.invariant(view) or (
            None if self.is_enqueued(view) else "the run was never enqueued"
        )

    def is_enqueued(self, view: View) -> bool:
        return bool(self.added.state) or QUEUE.keys.remembered in view.keys


def run(
    scratch: ScratchServer,
    script: Any = SCRIPT,
    schedules: tuple[Schedule, Schedule] = (SCHEDULE, SCHEDULE),
    environment: dict[str, Move] | None = None,
    work: Any = None,
    heal: bool = True,
    **options: Any,
) -> Report:
    night = Night()

    def scheduler(schedule: Schedule) -> Any:
        async def actor(io: SimPort) -> None:
            # This scheduler was already running before the job became due.
            state = ScheduleState(schedule, mark_ms=DUE - 1000)
            for _ in range(2):
                try:
                    await (work or enqueue_due)(io, QUEUE, [state], script)
                except FencepostError:  # as a worker does
                    await (work or enqueue_due)(io, QUEUE, [state], script)

        return actor

    async def late_scheduler(io: SimPort) -> None:
        await io.until(lambda view: view.server.clock_ms >= DUE, "night")
        await scheduler(schedules[0])(io)

    async def worker(io: SimPort) -> None:
        await io.run(RUN((QUEUE.keys.ready, QUEUE.keys.bodies, QUEUE.keys.unique)))

    async def recover(io: SimPort) -> None:
        state = ScheduleState(schedules[0], mark_ms=DUE - 1000)
        await enqueue_due(io, QUEUE, [state], script)

    scenario = Scenario(
        actors={"a": late_scheduler, "b": scheduler(schedules[1]), "w": worker},
        environment={"x": tick(1000)} if environment is None else environment,
        server=ServerState(clock_ms=DUE - 1000),
        cells=[night.added],
        crashes=frozenset({"b"}),
        invariant=night.invariant,
        observe={"schedule": night.record_reply},
        final=night.check_enqueued,
        **options,
    )
    if heal:
        scenario.heal = recover
        scenario.healed = lambda view: (
            night.check_enqueued(view) if view.server.clock_ms >= DUE else night.invariant(view)
        )
    return explore(scenario, server=scratch, limit=400_000)


def stepping(*steps: int) -> dict[str, Move]:
    """Advance the clock to the due time, and then by each step."""
    return {"x": tick(1000), **{f"y{n}": tick(step) for n, step in enumerate(steps)}}


def test_two_schedulers_at_half_past_two(scratch: ScratchServer) -> None:
    assert clean(run(scratch)).states > 50


def test_a_scheduler_that_was_asleep_for_two_days(scratch: ScratchServer) -> None:
    """The run's id has expired by then, so only the watermark prevents a duplicate."""
    clean(run(scratch, environment=stepping(DAYS), heal=False))


def test_lost_replies_neither_skip_nor_repeat_a_run(scratch: ScratchServer) -> None:
    clean(run(scratch, faults=Faults(times=1), heal=False))


def test_old_and_new_workers_during_a_change(scratch: ScratchServer) -> None:
    """Both expressions match this moment, so they produce the same id."""
    other = dataclasses.replace(SCHEDULE, cron=Cron("0 3 8 3 *", "America/New_York"))
    assert other.key != SCHEDULE.key
    clean(run(scratch, schedules=(SCHEDULE, other)))


def test_watermark_is_necessary(scratch: ScratchServer) -> None:
    marks_nothing = mutate_script(SCRIPT, "if tonumber(at_ms) > seen_ms then", "if true then")
    report = run(scratch, marks_nothing, environment=stepping(DAYS), heal=False)
    assert report.finding is not None
    assert "twice" in report.finding.message


def test_remembered_ids_are_necessary(scratch: ScratchServer) -> None:
    other = dataclasses.replace(SCHEDULE, cron=Cron("0 3 8 3 *", "America/New_York"))
    forgets = mutate_script(SCRIPT, "'k', remember_ms, record", "'k', '0', record")
    report = run(scratch, forgets, schedules=(SCHEDULE, other), heal=False)
    assert report.finding is not None
    assert "twice" in report.finding.message


def test_watermark_must_move_together_with_the_jobs(scratch: ScratchServer) -> None:
    """A faulty scheduler moves the watermark first, and may die before it adds the job."""

    async def notes_first(io: Any, queue: Any, states: list[ScheduleState], script: Any) -> None:
        [state] = states
        keys = queue.keys
        head: list[Any] = [state.schedule.key, state.mark_ms, DUE, 250, 86_400_000, DAYS, 0]
        job = [state.schedule.id(NIGHT), DUE, state.schedule.record]
        noted = await io.run(script((*keys.enqueue, keys.schedules), head))
        if getattr(noted, "seen_ms", DUE) < DUE:
            await io.run(
                script(
                    (*keys.enqueue, keys.schedules),
                    [*head[:1], 1, 1, *head[3:], *job],
                )
            )

    report = run(scratch, work=notes_first)
    assert report.finding is not None
    assert "never enqueued" in report.finding.message


def test_schedulers_without_shared_ids_run_the_job_twice(scratch: ScratchServer) -> None:

    async def beats(io: Any, queue: Any, states: list[ScheduleState], script: Any) -> None:
        seconds, _ = await io.run(commands.read("TIME"))
        if int(seconds) * 1000 < DUE or states[0].next_ms:
            return
        states[0].next_ms = DUE
        keys = queue.keys
        args = [io.name, 1, 1, 250, 0, DAYS, 0, f"job of {io.name}", DUE, make_record(result_ttl=0)]
        await io.run(script((*keys.enqueue, keys.schedules), args))

    report = run(scratch, work=beats, heal=False)
    assert report.finding is not None
    assert "twice" in report.finding.message
