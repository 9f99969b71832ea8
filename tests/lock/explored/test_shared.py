"""Every interleaving of semaphore and read/write lock holders, expiry, lost replies and cancels.

The held weight must stay within every holder's limit and match the stored total. Readers and a
writer must exclude each other, tokens must increase, and no keys may be left over. Each safeguard
has a negative control.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from fencepost._core import commands
from fencepost._core.port import Cancelled, run_sync
from fencepost.lock.protocol import AcquireRequest
from fencepost.lock.scripts import SHARED_SCRIPTS, Scripts
from fencepost.testing import (
    Faults,
    Move,
    Report,
    Scenario,
    ScratchServer,
    SimPort,
    expiry,
    explore,
    tick,
)
from support.explore import clean, found, mutate
from support.worlds.lock import empty_restart_a_moment_later, take_step
from support.worlds.shares import ShareWorld

TTL_ENDS = tick(11_000)
"""Advances the server's clock past every existing lease."""


Run = Callable[..., Report]
SIDES = {"a": "read", "b": "write", "c": "read"}


@pytest.fixture
def run(scratch: ScratchServer) -> Run:
    def make(
        world: ShareWorld,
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


# Limits and exclusion


def test_permits_of_any_weight_are_never_exceeded(run: Run) -> None:
    world = ShareWorld(permits=3)
    clean(run(world, world.actors(a=1, b=2, c=3)))


def test_readers_and_writers_exclude_each_other(run: Run) -> None:
    world = ShareWorld()
    clean(run(world, world.actors(a="read", b="read", c="write")))


def test_two_writers_and_a_reader_that_wait(run: Run) -> None:
    world = ShareWorld()
    actors = {
        name: world.holder(name, side, wait=5.0)
        for name, side in (("a", "write"), ("b", "write"), ("c", "read"))
    }
    clean(run(world, actors))


def test_smallest_limit_among_holders_is_respected(run: Run) -> None:
    world = ShareWorld(permits=3)
    clean(run(world, world.actors(a=(1, 1), b=(1, 3), c=(2, 3))))


NO_LIMIT_CHECK = mutate(SHARED_SCRIPTS, "acquire", "if used <= room and overtaken", "if overtaken")
IGNORES_OTHER_LIMITS = mutate(
    SHARED_SCRIPTS, "acquire", "do room = math.min(room, tonumber(limit)) end", "do end"
)
TWICE = mutate(SHARED_SCRIPTS, "acquire", "if held[1] then", "if false then")


@pytest.mark.parametrize(
    ("scripts", "requests"),
    [
        pytest.param(NO_LIMIT_CHECK, {"a": 2, "b": 2}, id="semaphore"),
        pytest.param(NO_LIMIT_CHECK, {"a": "read", "b": "write"}, id="rwlock"),
        pytest.param(IGNORES_OTHER_LIMITS, {"a": (1, 1), "b": (1, 3)}, id="other limits ignored"),
    ],
)
def test_control_acquire_without_limit_check(
    run: Run, scripts: Scripts, requests: dict[str, Any]
) -> None:
    permits = 3 if requests["a"] != "read" else None
    world = ShareWorld(scripts, permits=permits)
    found(run(world, world.actors(**requests)), "overlaps", "exceed the limit")


# Expiry


def test_total_matches_holders_despite_expiry(run: Run) -> None:
    world = ShareWorld(permits=2, check_exclusion=False)
    clean(run(world, world.actors(a=1, b=1, c=2), {"o": TTL_ENDS}))


def test_renewal_and_force_release_race_with_expiry(run: Run) -> None:
    world = ShareWorld(permits=2, check_exclusion=False)
    actors = {**world.actors(a=1, b=1), "k": world.renews("a.1", 2), "op": world.force_releases()}
    clean(run(world, actors, {"o": TTL_ENDS}))


def test_shared_lock_fences_increase_across_empty_restarts(run: Run) -> None:
    world = ShareWorld(permits=2, check_exclusion=False)
    actors = world.actors(a=1, b=1, c=2)
    clean(run(world, actors, {"x": empty_restart_a_moment_later(2)}))


NO_COUNTER = mutate(SHARED_SCRIPTS, "acquire", "tonumber(last) + 1, now_us", "0, now_us")
NO_CLOCK = mutate(SHARED_SCRIPTS, "acquire", "now_us, tonumber(floor))", "tonumber(floor))")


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
    world = ShareWorld(scripts, permits=2, check_exclusion=False)
    found(run(world, world.actors(a=1, b=1), environment), "got fence")


def test_evicted_index_is_rebuilt(run: Run) -> None:

    def half(key: str) -> bool:
        return key.endswith((":l", ":e"))

    for scripts in (SHARED_SCRIPTS, NO_REBUILD):
        world = ShareWorld(scripts, permits=2, check_exclusion=False)

        def check_state(view: Any, world: ShareWorld = world) -> str | None:
            kept = {world.keys.lock, world.keys.ends} & set(view.keys)
            return None if len(kept) == 1 else world.invariant(view)

        def served(view: Any) -> str | None:
            ended = {item for item in view.results.values() if not isinstance(item, int | str)}
            return f"failed: {ended}" if ended else None

        report = run(
            world,
            world.actors(a=1, b=2, c=1),
            {"x": expiry(1, half)},
            invariant=check_state,
            final=served,
        )
        if scripts is SHARED_SCRIPTS:
            clean(report)
        else:
            assert report.finding is not None


NO_REBUILD = mutate(
    SHARED_SCRIPTS,
    "acquire",
    "  restore_ends(shares, ends)\n",
)


# Lost replies, cancellation and delayed requests


@pytest.mark.parametrize("waits", [False, True], ids=["tries once", "waits"])
def test_lost_messages_leave_no_permits(run: Run, waits: bool) -> None:
    world = ShareWorld(permits=2)
    overrides = {"wait": 5.0} if waits else {}
    actors = {name: world.holder(name, share, **overrides) for name, share in (("a", 1), ("b", 2))}
    faults = Faults(
        times=2,
        kinds=("lost", "dropped", "cut"),
        on=frozenset({"acquire_share", "release_share"}),
    )
    clean(run(world, actors, faults=faults))


@pytest.mark.parametrize("sides", [("read", "write"), ("read", "read")], ids="-".join)
def test_lost_messages_leave_no_readers_or_writers(run: Run, sides: tuple[str, str]) -> None:
    world = ShareWorld()
    actors = {
        name: world.holder(name, side, wait=5.0) for name, side in zip("ab", sides, strict=True)
    }
    faults = Faults(
        times=1,
        kinds=("lost", "dropped", "cut"),
        on=frozenset({"acquire_share", "release_share"}),
    )
    clean(run(world, actors, faults=faults))


@pytest.mark.parametrize("applied", [True, False], ids=["applied", "not applied"])
@pytest.mark.parametrize("waits", [False, True], ids=["free", "held by another"])
@pytest.mark.parametrize("side", ["read", "write"])
def test_cancel_at_every_step_leaves_no_keys(
    scratch: ScratchServer, side: str, waits: bool, applied: bool
) -> None:
    """Cancel at each await, both before and after the server applies the request."""
    left, steps = cancelled_at_every_step(scratch, SHARED_SCRIPTS, side, waits, applied)
    assert left == set()
    assert steps >= (8 if waits else 4)  # Every step was cancelled once.


UNDOES_NO_SHARE = mutate(
    SHARED_SCRIPTS, "undo", "remove_share(shares, ends, attempt)\nredis", "redis"
)
LEAVES_THE_QUEUE = mutate(
    SHARED_SCRIPTS,
    "undo",
    "redis.pcall('ZREM', queue, attempt)\nredis.pcall('ZREM', alive, attempt)\n",
)


@pytest.mark.parametrize(
    ("scripts", "key"),
    [
        pytest.param(UNDOES_NO_SHARE, "l", id="holder not removed"),
        pytest.param(LEAVES_THE_QUEUE, "q", id="waiter not removed"),
    ],
)
def test_control_cancel_with_incomplete_cleanup(
    scratch: ScratchServer, scripts: Scripts, key: str
) -> None:
    left, _ = cancelled_at_every_step(scratch, scripts, "write", True, True)
    assert key in left


def cancelled_at_every_step(
    scratch: ScratchServer, scripts: Scripts, side: str, waits: bool, applied: bool
) -> tuple[set[str], int]:
    """Return the keys left over after any cancellation, and the number of steps."""
    at, leftover = 0, set[str]()
    while True:
        run_sync(scratch.port.run(commands.raw("FLUSHALL")))
        world = ShareWorld(scripts, check_exclusion=False)
        if waits:  # The other holder releases after the waiter's second try.
            run_sync(
                scratch.port.run(
                    world.target.acquire_call(AcquireRequest("other", "other", 10.0, 0.0))
                )
            )
        work = world.holder("a", side, wait=5.0)(SimPort("a"))
        steps, answer, cancelled = 0, None, False
        try:
            step = work.send(None)
            while True:
                # The renewer thread runs the cleanup, so that step cannot be cancelled.
                cancel = steps == at and not cancelled and step.label != "undo_share"
                if not cancel or applied:
                    answer = take_step(scratch, step)
                cancelled = cancelled or cancel
                step = work.throw(Cancelled()) if cancel else work.send(answer)
                steps += 1
                if waits and steps == 3:
                    run_sync(scratch.port.run(world.target.release_call("other")))
        except StopIteration:
            pass
        left = run_sync(scratch.port.run(commands.raw("KEYS", "*")))
        names = {key.decode().rpartition("}:")[2].partition(":")[0] for key in left} - {"n", "x"}
        if waits and steps < 3:
            names -= {"l", "e"}  # The other holder has not released yet.
        leftover |= names
        if not cancelled:
            return leftover, at
        at += 1


def test_control_abandoned_attempt_without_cleanup(run: Run) -> None:
    world = ShareWorld(permits=2)
    faults = Faults(times=2, on=frozenset({"acquire_share"}), kinds=("lost", "dropped"))
    actors = {"a": world.holder("a", 1, cleans_up=False)}
    found(run(world, actors, faults=faults), "orphaned holder")


def test_acquire_is_idempotent_per_attempt(run: Run) -> None:
    faults = Faults(times=1, on=frozenset({"acquire_share"}), kinds=("lost",))
    world = ShareWorld(permits=2)
    clean(run(world, world.actors(a=1), faults=faults))
    world = ShareWorld(TWICE, permits=2)
    found(run(world, world.actors(a=1), faults=faults), "are counted")


IGNORES_TOMBSTONE = mutate(
    SHARED_SCRIPTS, "acquire", "if redis.call('EXISTS', ended) == 1 then return {'ENDED'} end\n"
)
WRITES_NO_TOMBSTONE = mutate(
    SHARED_SCRIPTS, "undo", "redis.pcall('SET', ended, '1', 'PX', tombstone_ms)\n"
)


def test_delayed_duplicate_does_not_acquire(run: Run) -> None:
    for scripts in (SHARED_SCRIPTS, IGNORES_TOMBSTONE, WRITES_NO_TOMBSTONE):
        world = ShareWorld(scripts, permits=2)
        actors = {
            "a": world.holder("a", 1, in_doubt=True),
            "s": world.delayed_request("a.1", 2),
            "b": world.holder("b", 2),
        }
        report = run(world, actors)
        if scripts is SHARED_SCRIPTS:
            clean(report)
        else:
            found(report, "orphaned holder")


LEAVES_THE_BOUND = mutate(
    SHARED_SCRIPTS, "release", ", '#bounds', update_limits(found[3], permits, -1))", ")"
)
LEAVES_THE_WEIGHT = mutate(SHARED_SCRIPTS, "release", "'#used', used, ")
STAYS_QUEUED = mutate(
    SHARED_SCRIPTS,
    "acquire",
    "  redis.call('ZREM', queue, attempt)\n  redis.call('ZREM', alive, attempt)\n  if room_left",
    "  if room_left",
)


@pytest.mark.parametrize(
    ("scripts", "words"),
    [
        pytest.param(LEAVES_THE_BOUND, "bounds are", id="limit not removed"),
        pytest.param(LEAVES_THE_WEIGHT, "are counted", id="weight not removed"),
        pytest.param(STAYS_QUEUED, "orphaned waiter", id="holder stays queued"),
    ],
)
def test_control_incomplete_bookkeeping(run: Run, scripts: Scripts, words: str) -> None:
    for variant in (SHARED_SCRIPTS, scripts):
        world = ShareWorld(variant, permits=3)
        requests = {"a": (1, 2), "b": (1, 3), "c": (3, 3)}
        report = run(world, {n: world.holder(n, item, wait=5.0) for n, item in requests.items()})
        if variant is SHARED_SCRIPTS:
            clean(report)
        else:
            found(report, words)


# Deep exploration


@pytest.mark.explore
@pytest.mark.parametrize(
    ("permits", "requests"),
    [(2, {"a": 1, "b": 2, "c": 1}), (3, {"a": (2, 2), "b": (1, 3), "c": (3, 3)}), (None, SIDES)],
    ids=["semaphore", "permits that differ", "read/write lock"],
)
@pytest.mark.parametrize("moves", ["lost replies", "leases that end", "an operator"])
def test_three_waiters_with_each_kind_of_fault(
    run: Run, permits: int | None, requests: dict[str, Any], moves: str
) -> None:
    world = ShareWorld(permits=permits, check_exclusion=moves == "lost replies")
    actors = {name: world.holder(name, share, wait=5.0) for name, share in requests.items()}
    overrides: dict[str, Any] = {"limit": 2_000_000}
    environment: dict[str, Move] = {}
    if moves == "lost replies":
        overrides["faults"] = Faults(
            times=2,
            kinds=("lost", "dropped", "cut"),
            on=frozenset({"acquire_share", "release_share"}),
        )
    elif moves == "leases that end":
        actors["k"] = world.renews("a.1", 2)
        environment = {"o": tick(11_000, 2)}
    else:
        actors["op"] = world.force_releases()
        environment = {"o": TTL_ENDS}
    clean(run(world, actors, environment, **overrides))
