"""Every interleaving of lock holders, waiters, force releases, expiry and lost replies.

The invariants are mutual exclusion while no lease expires, increasing fencing tokens, and no
leftover keys. Each safeguard has a negative control that removes it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from fencepost._core import commands
from fencepost._core.port import Cancelled, run_sync
from fencepost.lock.protocol import AcquireRequest
from fencepost.lock.scripts import SCRIPTS, Scripts
from fencepost.testing import (
    Faults,
    Move,
    Report,
    Scenario,
    ScratchServer,
    SimPort,
    expiry,
    explore,
    restart_empty,
    tick,
)
from support.explore import clean, found, mutate
from support.worlds.lock import LockWorld, empty_restart_a_moment_later, take_step

FAIR = {"overtakes": 0, "wait": 5.0}


Run = Callable[..., Report]


@pytest.fixture
def run(scratch: ScratchServer) -> Run:
    def make(
        world: LockWorld,
        actors: dict[str, Any],
        environment: dict[str, Move] | None = None,
        **overrides: Any,
    ) -> Report:
        limit = overrides.pop("limit", 300_000)
        scenario = Scenario(
            actors=actors,
            environment=environment or {},
            cells=world.cells,
            invariant=overrides.pop("invariant", world.invariant),
            final=overrides.pop("final", world.no_orphans),
            observe=overrides.pop("observe", world.observe),
            **overrides,
        )
        return explore(scenario, server=scratch, limit=limit)

    return make


def is_lease_key(key: str) -> bool:
    return key.endswith(":l")


# Mutual exclusion


def test_three_holders_exclude_each_other(run: Run) -> None:
    world = LockWorld()
    clean(run(world, {"a": world.holds(), "b": world.holds(), "c": world.holds()}))


def test_two_waiters_and_a_single_try_exclude_each_other(run: Run) -> None:
    world = LockWorld()
    actors = {"a": world.holds(wait=5.0), "b": world.holds(wait=5.0), "c": world.holds()}
    report = clean(run(world, actors))
    assert report.states > 500


NO_HOLDER_CHECK = mutate(SCRIPTS, "acquire", "if holder or overtaken", "if overtaken")


def test_control_acquire_without_holder_check(run: Run) -> None:
    world = LockWorld(NO_HOLDER_CHECK)
    found(run(world, {"a": world.holds(), "b": world.holds()}), "overlaps")


RELEASES_ANY = mutate(SCRIPTS, "release", " and held:match('^%S+') == attempt")


def test_expired_holder_cannot_release_the_next_lease(run: Run) -> None:
    for scripts in (SCRIPTS, RELEASES_ANY):
        world = LockWorld(scripts, check_exclusion=False)

        def no_stale_release(view: Any, world: LockWorld = world) -> str | None:
            """Only a's lease expires, so b must still hold the lock."""
            history = world.history.state
            if (
                history.overlapped
                and history.holders == ("b",)
                and world.keys.lock not in view.keys
            ):
                return "the lock of b was released by a stale holder"
            return None

        # b starts after a has entered, so the lease that expires is a's.
        actors = {"a": world.holds(), "b": world.holds(after="a")}
        report = run(world, actors, {"x": expiry(1, is_lease_key)}, invariant=no_stale_release)
        if scripts is SCRIPTS:
            clean(report)
        else:
            found(report, "released by a stale holder")


# Fencing tokens


def test_fences_increase_despite_expiry_and_clock_steps(run: Run) -> None:
    world = LockWorld(check_exclusion=False)
    actors = {"a": world.holds(), "b": world.holds(), "c": world.holds()}
    clean(run(world, actors, {"x": expiry(2, is_lease_key), "o": tick(-5, 2)}))


def test_fences_increase_over_empty_restarts(run: Run) -> None:
    world = LockWorld(check_exclusion=False)
    actors = {"a": world.holds(), "b": world.holds(), "c": world.holds()}
    clean(run(world, actors, {"x": empty_restart_a_moment_later(2)}))


def test_fences_increase_despite_force_release_and_lost_replies(run: Run) -> None:
    world = LockWorld(check_exclusion=False)
    actors = {"a": world.holds(), "b": world.holds(), "op": world.force_releases()}
    faults = Faults(times=2, on=frozenset({"acquire", "release"}))
    clean(run(world, actors, {"x": expiry(1, is_lease_key)}, faults=faults))


NO_COUNTER = mutate(SCRIPTS, "acquire", "tonumber(last) + 1, clock_us", "0, clock_us")
NO_CLOCK = mutate(SCRIPTS, "acquire", "clock_us or now_us, tonumber(floor))", "tonumber(floor))")


@pytest.mark.parametrize(
    ("scripts", "environment"),
    [
        pytest.param(NO_COUNTER, {}, id="no counter"),
        pytest.param(NO_CLOCK, {"x": empty_restart_a_moment_later()}, id="no clock"),
    ],
)
def test_control_fence_without_counter_or_clock(
    run: Run, scripts: Scripts, environment: dict[str, Move]
) -> None:
    world = LockWorld(scripts, check_exclusion=False)
    found(run(world, {"a": world.holds(), "b": world.holds()}, environment), "got fence")


def test_floor_recovers_from_empty_restart_with_clock_behind(
    run: Run,
) -> None:
    """Data loss plus a backward clock step can repeat a token. ``floor`` repairs that."""
    back = tick(-5)
    world = LockWorld(check_exclusion=False)
    two = {"x": restart_empty(), "o": back}
    found(run(world, {"a": world.holds(), "b": world.holds()}, two), "got fence")
    world = LockWorld(check_exclusion=False)
    past = 1_000_000 * 1000 + 50
    report = run(
        world,
        {"a": world.holds(), "b": world.holds(floor=past)},
        two,
        final=lambda view: (
            "b is below its floor"
            if isinstance(view.results["b"], int) and view.results["b"] < past
            else None
        ),
        invariant=None,
    )
    clean(report)


# Lost replies, cancellation and delayed requests


@pytest.mark.parametrize("waits", [False, True], ids=["tries once", "waits"])
def test_lost_messages_leave_no_keys(run: Run, waits: bool) -> None:
    world = LockWorld()
    overrides = {"wait": 5.0} if waits else {}
    actors = {"a": world.holds(**overrides), "b": world.holds(**overrides)}
    kinds = ("lost", "dropped", "cut")
    clean(
        run(
            world, actors, faults=Faults(times=2, kinds=kinds, on=frozenset({"acquire", "release"}))
        )
    )


def test_control_abandoned_attempt_without_cleanup(run: Run) -> None:
    world = LockWorld()
    faults = Faults(times=2, on=frozenset({"acquire"}), kinds=("lost", "dropped"))
    found(run(world, {"a": world.holds(cleans_up=False)}, faults=faults), "orphaned holder")


@pytest.mark.parametrize("applied", [True, False], ids=["applied", "not applied"])
@pytest.mark.parametrize("waits", [False, True], ids=["free", "held by another"])
def test_cancel_at_every_step_leaves_no_keys(
    scratch: ScratchServer, applied: bool, waits: bool
) -> None:
    """Cancel at each await, both before and after the server applies the request."""
    world = LockWorld(check_exclusion=False)
    keys, at = world.keys, 0
    while True:
        run_sync(scratch.port.run(commands.raw("FLUSHALL")))
        if waits:  # The other holder releases after the waiter's second try.
            call = world.target.acquire_call(AcquireRequest("other", "other", 10.0, 0.0))
            run_sync(scratch.port.run(call))
        work = world.holds(wait=5.0)(SimPort("a"))
        steps, answer, cancelled = 0, None, False
        try:
            step = work.send(None)
            while True:
                # The renewer thread runs the cleanup, so that step cannot be cancelled.
                cancel = steps == at and not cancelled and step.label != "undo"
                if not cancel or applied:
                    answer = take_step(scratch, step)
                cancelled = cancelled or cancel
                step = work.throw(Cancelled()) if cancel else work.send(answer)
                steps += 1
                if waits and steps == 3:
                    run_sync(scratch.port.run(commands.raw("DEL", keys.lock, keys.record)))
        except StopIteration:
            pass
        left = run_sync(scratch.port.run(commands.raw("KEYS", "*")))
        names = {key.decode().rpartition("}:")[2].partition(":")[0] for key in left}
        if waits and steps < 3:
            names -= {"l", "h"}  # The other holder has not released yet.
        assert names <= {"n", "x"}, (at, names)
        if not cancelled:
            break
        at += 1
    run_sync(scratch.port.run(commands.raw("FLUSHALL")))
    assert at >= (8 if waits else 4)  # Every step was cancelled once.


SAME_ATTEMPT = mutate(SCRIPTS, "acquire", "if holder == attempt then", "if false then")


def test_acquire_is_idempotent_per_attempt(run: Run) -> None:
    """Otherwise a lost reply would lock the caller out of its own lock."""
    faults = Faults(times=1, on=frozenset({"acquire"}), kinds=("lost",))

    def locked_out(view: Any) -> str | None:
        return "locked out by itself" if view.results["a"] == "LockTimeout" else None

    world = LockWorld()
    clean(run(world, {"a": world.holds()}, faults=faults, final=locked_out))
    world = LockWorld(SAME_ATTEMPT)
    found(run(world, {"a": world.holds()}, faults=faults, final=locked_out), "locked out")


@pytest.mark.parametrize("waits", [False, True], ids=["tries once", "waits"])
def test_delayed_duplicate_does_not_acquire(run: Run, waits: bool) -> None:
    world = LockWorld()
    overrides = {"wait": 5.0} if waits else {}
    actors = {
        "a": world.holds(in_doubt=True, **overrides),
        "s": world.delayed_request("a.1", 2, **overrides),
        "b": world.holds(**overrides),
    }
    clean(run(world, actors))


IGNORES_TOMBSTONE = mutate(
    SCRIPTS, "acquire", "if redis.call('EXISTS', ended) == 1 then return {'ENDED'} end\n"
)
WRITES_NO_TOMBSTONE = mutate(
    SCRIPTS, "undo", "redis.pcall('SET', ended, '1', 'PX', tombstone_ms)\n"
)


@pytest.mark.parametrize(
    "scripts",
    [
        pytest.param(IGNORES_TOMBSTONE, id="tombstone ignored"),
        pytest.param(WRITES_NO_TOMBSTONE, id="tombstone not written"),
    ],
)
def test_control_delayed_duplicate_without_tombstone(run: Run, scripts: Scripts) -> None:
    world = LockWorld(scripts)
    actors = {"a": world.holds(in_doubt=True), "s": world.delayed_request("a.1")}
    found(run(world, actors), "orphaned holder")


def test_control_delayed_duplicate_without_cleanup_after_release(run: Run) -> None:
    world = LockWorld()
    actors = {"a": world.holds(in_doubt=True, cleans_up=False), "s": world.delayed_request("a.1")}
    found(run(world, actors), "orphaned holder")


# Renewal


def test_renewal_extends_only_a_held_lease(run: Run) -> None:
    world = LockWorld(check_exclusion=False)
    actors = {"a": world.holds(), "k": world.renews("a.1", 2), "b": world.holds()}
    faults = Faults(times=1, on=frozenset({"renew"}))
    clean(run(world, actors, {"x": expiry(1, is_lease_key)}, faults=faults))


RECREATES = mutate(
    SCRIPTS,
    "renew",
    "if not ok or holder ~= attempt then return {'LOST'} end",
    "if not holder then fence, since_ms, owner = 1, 0, '' end",
)


def test_control_renewal_that_recreates_the_lock(run: Run) -> None:
    world = LockWorld(RECREATES, check_exclusion=False)
    actors = {"a": world.holds(), "k": world.renews("a.1")}
    found(run(world, actors, {"x": expiry(1, is_lease_key)}), "orphaned holder")


# The queue


def test_holder_leaves_the_queue(run: Run) -> None:
    world = LockWorld()

    def check_state(view: Any) -> str | None:
        queue = view.value(world.keys.queue, {})
        held = view.value(world.keys.lock, "").partition(" ")[0]
        return world.invariant(view) or (f"{held} holds and waits" if held in queue else None)

    def all_served(view: Any) -> str | None:
        unserved = [name for name, item in view.results.items() if not isinstance(item, int)]
        return world.no_orphans(view) or (f"not served: {unserved}" if unserved else None)

    actors = {name: world.holds(**FAIR) for name in ("a", "b", "c")}
    clean(run(world, actors, invariant=check_state, final=all_served))


def overtaken(world: LockWorld) -> Callable[[Any], str | None]:
    """Return an invariant that fails when a new caller overtakes a waiter."""

    def check_state(view: Any) -> str | None:
        queue = view.value(world.keys.queue, {})
        holder = view.value(world.keys.lock)
        if not holder or not queue:
            return None
        return "a waiter was overtaken" if " " in view.value(world.keys.fences) else None

    return check_state


def test_only_a_fair_lock_prevents_overtaking(run: Run) -> None:
    fair = LockWorld()
    actors = {name: fair.holds(**FAIR) for name in ("a", "b", "c")}
    clean(run(fair, actors, invariant=overtaken(fair)))
    barging = LockWorld()
    actors = {name: barging.holds(wait=5.0) for name in ("a", "b", "c")}
    found(run(barging, actors, invariant=overtaken(barging)), "a waiter was overtaken")
