"""Explore the release of a held job beside workers, a move, a cancellation and the end of the hold."""

import contextlib
import dataclasses

import pytest

from fencepost.errors import FencepostError
from fencepost.jobs import protocol
from fencepost.jobs.scripts import SCRIPTS
from fencepost.testing import Faults, Scenario, ServerState, explore, tick
from support.explore import clean, found, mutate
from support.worlds.jobs import make_job
from support.worlds.jobs_world import JobsWorld

HOLD_MS = 10_000


def release_beside(scratch, world, actors, **options):
    until_ms = ServerState().clock_ms + HOLD_MS

    async def release(io):
        with contextlib.suppress(FencepostError):
            return tuple(await protocol.release(io, world.queue, [("1", until_ms, "+0")]))

    setup = world.setup(make_job("1", str(until_ms)))
    # The job may start at any time, unless a move gives it a new one.
    world.trace.state = dataclasses.replace(world.trace.state, due=())
    scenario = Scenario(
        actors={"release": release, "a": world.worker(2), **actors},
        cells=world.cells,
        setup=setup,
        invariant=world.invariant,
        observe=world.observe,
        heal=world.heals("1"),
        healed=world.healed,
        **options,
    )
    return explore(scenario, server=scratch, limit=300_000)


def test_released_job_runs_once_despite_lost_replies_and_a_cancellation(scratch):
    world = JobsWorld()
    faults = Faults(times=1, on=frozenset({"release"}), kinds=("lost", "dropped"))
    options = {"faults": faults, "environment": {"x": tick(HOLD_MS + 1)}}
    report = clean(release_beside(scratch, world, {"c": world.canceller("1")}, **options))
    assert report.states > 50


@pytest.mark.parametrize("checks", [True, False], ids=["safe", "control"])
def test_release_does_not_undo_a_move(scratch, checks):
    any_time = mutate(SCRIPTS, "release", " and stored_ms <= until_ms + SPILL_MS", "")
    world = JobsWorld(SCRIPTS if checks else any_time)
    report = release_beside(scratch, world, {"m": world.moves("1", "+60000")})
    if checks:
        clean(report)
    else:
        found(report, "before it was due")
