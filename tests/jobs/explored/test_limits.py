"""Explore concurrency limits, rate limits and debouncing, with crashes and lost replies."""

import pytest

from fencepost._core import commands
from fencepost._core.port import run_sync
from fencepost.jobs import protocol
from fencepost.jobs.scripts import SCRIPTS
from fencepost.testing import Faults, Scenario, explore, tick
from support.explore import clean, found, mutate
from support.worlds.jobs import make_job
from support.worlds.jobs_world import JobsWorld

ONE_AT_ONCE, ONE_PER_PERIOD = "c:t:k:1:0", "r:t::1:30000"
LOST_REPLY = Faults(times=1, on=frozenset({"turn"}), kinds=("lost",))


def limited(limits):
    return [make_job(id, "0", limits=limits) for id in "12"]


def queued(scratch, world, jobs):
    """Return the commands that recreate the state in which the add script leaves ``jobs``."""
    keys, setup = world.keys, world.setup(*jobs)

    def call(*args):
        return run_sync(scratch.port.run(commands.raw(*args)))

    call("DEL", *keys.all)
    run_sync(protocol.add(scratch.port, world.queue, jobs))
    return [command for command in setup if command[0] == "HSET"] + [
        ("ZADD", key, call("ZSCORE", key, member), member)
        for key in (keys.due, keys.ready, keys.waiting, keys.open, keys.sleeping)
        for member in call("ZRANGE", key, 0, -1)
    ]


def run(scratch, world, jobs, actors, check, **options):
    keys = world.keys

    async def heal(io):
        """Let leases and windows pass. Unlike ``world.heals``, leave waiting jobs where they are."""
        ran = ()
        for round in range(len(jobs)):
            for key in (keys.claimed, keys.expiries):
                for member in await io.run(commands.raw("ZRANGE", key, 0, -1)):
                    await io.run(commands.raw("ZADD", key, 1, member))
            if round:
                await io.run(commands.raw("HDEL", keys.workers, "heal"))
            ran += await world.heals()(io)
        return ran

    scenario = Scenario(
        actors=actors,
        cells=world.cells,
        setup=queued(scratch, world, jobs),
        invariant=lambda view: world.invariant(view) or check(world, view),
        observe=world.observe,
        heal=heal,
        healed=world.healed,
        **options,
    )
    return explore(scenario, server=scratch, limit=600_000)


def one_at_once(world, view):
    return "two jobs of one key run" if len(view.value(world.keys.claims, {})) > 1 else None


def one_per_period(world, view):
    periods = [claim.epoch // 30_000_000 for claim in world.trace.state.claims]
    return "two jobs started in one period" if len(set(periods)) < len(periods) else None


def both(world, view):
    return one_at_once(world, view) or one_per_period(world, view)


def in_order(world, view):
    overtakes = "2" in view.value(world.keys.claims, {}) and "1" in view.value(world.keys.bodies)
    return "the successor started before its predecessor ended" if overtakes else None


def two_workers(scratch, limits, check, scripts=SCRIPTS, **options):
    world = JobsWorld(scripts)
    actors = {"a": world.worker(room=2), "b": world.worker(verdict="R")}
    options |= {"environment": {"x": tick(30_000)}}
    return run(scratch, world, limited(limits), actors, check, **options)


def debounced(scratch, scripts=SCRIPTS, limits="d", verdict="S", **options):
    world = JobsWorld(scripts)
    first, second = (make_job(id, "0", window="p", key="k", limits=limits) for id in "12")
    actors = {
        "a": world.worker(verdict=verdict),
        "b": world.worker(),
        "s": world.sender(second._replace(moves=True)),
    }
    return run(scratch, world, [first], actors, in_order, **options)


@pytest.mark.parametrize(
    "faults",
    [
        {},
        {"faults": LOST_REPLY, "crashes": frozenset("a")},
    ],
    ids=["pauses", "lost replies and crashes"],
)
@pytest.mark.parametrize(
    ("limits", "check"),
    [
        (ONE_AT_ONCE, one_at_once),
        (ONE_PER_PERIOD, one_per_period),
        (f"{ONE_PER_PERIOD} {ONE_AT_ONCE}", both),
    ],
)
def test_limit_holds_and_every_job_can_still_run(scratch, limits, check, faults):
    assert clean(two_workers(scratch, limits, check, **faults)).states > 50


@pytest.mark.parametrize(
    ("limits", "check", "old", "new", "phrase"),
    [
        (ONE_AT_ONCE, one_at_once, "if used >= ", "if used > ", "two jobs"),
        (ONE_PER_PERIOD, one_per_period, "now_ms + period_ms", "now_ms", "one period"),
        (ONE_PER_PERIOD, one_per_period, "if refund then", "if true then", "one period"),
        (
            ONE_AT_ONCE,
            one_at_once,
            "usage, counter) end\n  open_counter(q, counter)",
            "usage, counter) end",
            "is lost",
        ),
        (
            ONE_AT_ONCE,
            one_at_once,
            "if counter ~= '' then decrement",
            "if false then decrement",
            "is lost",
        ),
    ],
    ids=["maximum", "window", "refund", "reopening", "release"],
)
def test_each_guard_of_a_limit_is_necessary(scratch, limits, check, old, new, phrase):
    found(two_workers(scratch, limits, check, mutate(SCRIPTS, "turn", old, new)), phrase)


def test_stale_acknowledgement_must_not_free_the_share_of_a_newer_claim(scratch):
    def stale(scripts):
        world = JobsWorld(scripts)
        actors = {"a": world.worker(2), "b": world.worker()}
        jobs = limited(ONE_AT_ONCE)
        return run(scratch, world, jobs, actors, one_at_once, environment={"x": tick(30_000)})

    clean(stale(SCRIPTS))
    guard = " or redis.call('HEXISTS', q.claims, id) == 1"
    found(stale(mutate(SCRIPTS, "turn", guard)), "two jobs")


def test_cancelling_and_moving_leave_the_other_jobs_runnable(scratch):
    world = JobsWorld()
    actors = {"a": world.worker(2), "c": world.canceller("1", True), "m": world.moves("2", "+0")}
    clean(run(scratch, world, limited(ONE_AT_ONCE), actors, one_at_once))


@pytest.mark.parametrize("limits", ["d", "d c:t::5:0"])
def test_debounced_job_follows_its_predecessor(scratch, limits):
    clean(debounced(scratch, limits=limits))


def test_debounced_job_follows_or_replaces_a_predecessor_that_fails(scratch):
    clean(debounced(scratch, verdict="R"))


@pytest.mark.explore
def test_debounced_job_follows_a_predecessor_whose_worker_crashes(scratch):
    environment = {"x": tick(30_000)}
    clean(debounced(scratch, environment=environment, crashes=frozenset("a"), faults=LOST_REPLY))


@pytest.mark.parametrize(
    ("old", "new", "phrase"),
    [
        ("if started and started ~= id and", "if false and", "before its predecessor"),
        ("return current_key ~= key or", "return true or", "before its predecessor"),
        ("if key ~= '' then", "if false then", "is lost"),
    ],
    ids=["running", "snooze", "wake-up"],
)
def test_each_guard_of_debouncing_is_necessary(scratch, old, new, phrase):
    found(debounced(scratch, mutate(SCRIPTS, "turn", old, new)), phrase)


@pytest.mark.parametrize("verdict", ["D", "S"])
def test_job_sent_during_a_run_starts_after_it(scratch, verdict):
    def report(scripts, limits):
        world = JobsWorld(scripts)
        first = make_job("1", "0", window="r", key="k", limits=limits)
        second = make_job("2", "0", window="r", key="k", limits="d")
        actors = {
            "a": world.worker(verdict=verdict),
            "b": world.worker(),
            "s": world.sender(second),
        }
        return run(scratch, world, [first], actors, in_order)

    clean(report(SCRIPTS, "d"))
    ignores = mutate(SCRIPTS, "turn", "if started and started ~= id and", "if false and")
    found(report(ignores, "d"), "no wait", "before its predecessor")
