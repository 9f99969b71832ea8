"""Every interleaving of candidates, renewals, force releases, expiry, lost replies and crashes.

There must be at most one leader while no lease expires, and it must hold the lock until its work
stops. Tokens must increase, ``started`` and ``stopped`` must be paired, and no leader may be left
over. Each safeguard has a negative control.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from fencepost.errors import FencepostError
from fencepost.lock.scripts import SCRIPTS, Scripts
from fencepost.testing import (
    Faults,
    Move,
    Report,
    Scenario,
    ScratchServer,
    expiry,
    explore,
    restart_empty,
    tick,
)
from support.explore import clean, found, mutate
from support.worlds.election_world import ElectionWorld, SimCandidate
from support.worlds.lock import empty_restart_a_moment_later

LOST = Faults(times=2, on=frozenset({"acquire", "release"}), kinds=("lost", "dropped", "cut"))
Run = Callable[..., Report]


@pytest.fixture
def run(scratch: ScratchServer) -> Run:
    def make(
        world: ElectionWorld,
        actors: dict[str, Any],
        environment: dict[str, Move] | None = None,
        **options: Any,
    ) -> Report:
        scenario = Scenario(
            actors=actors,
            environment=environment or {},
            cells=world.cells,
            invariant=options.pop("invariant", world.check_state),
            final=options.pop("final", world.check_final),
            observe=world.observe,
            allowed=(FencepostError, ValueError),
            **options,
        )
        return explore(scenario, server=scratch, limit=300_000)

    return make


def is_lease_key(key: str) -> bool:
    return key.endswith(":l")


# Guarantees


def test_three_candidates_and_one_leads(run: Run) -> None:
    world = ElectionWorld()
    clean(run(world, {"a": world.campaigns(), "b": world.campaigns(), "c": world.campaigns()}))


def test_two_candidates_with_two_terms_each(run: Run) -> None:
    world = ElectionWorld()
    report = clean(run(world, {"a": world.campaigns(terms=2), "b": world.campaigns(terms=2)}))
    assert report.states > 300


def test_lost_messages_leave_no_leader(run: Run) -> None:
    world = ElectionWorld()
    clean(run(world, {"a": world.campaigns(), "b": world.campaigns()}, faults=LOST))


@pytest.mark.parametrize("where", ["started", "work"])
def test_error_releases_the_term(run: Run, where: str) -> None:
    world = ElectionWorld()
    clean(run(world, {"a": world.campaigns(fails=where), "b": world.campaigns()}, faults=LOST))


def test_whatever_ends_a_term_fences_increase_and_callbacks_are_paired(run: Run) -> None:
    world = ElectionWorld(check_exclusion=False)
    actors = {
        "a": world.campaigns(),
        "b": world.campaigns(),
        "k": world.renews("a.1"),
        "op": world.force_releases(),
    }
    clean(run(world, actors, {"x": expiry(1, is_lease_key), "o": tick(-5)}))


@pytest.mark.explore
def test_campaigns_renewals_an_operator_expiry_lost_replies_and_crashes_at_once(run: Run) -> None:
    world = ElectionWorld(check_exclusion=False)
    actors = {
        "a": world.campaigns(terms=2),
        "b": world.campaigns(),
        "k": world.renews("a.1"),
        "op": world.force_releases(),
    }
    faults = Faults(times=1, on=frozenset({"acquire", "release", "renew"}))
    report = clean(
        run(
            world,
            actors,
            {"x": expiry(1, is_lease_key)},
            faults=faults,
            crashes=frozenset({"a"}),
            final=lambda view: world.violation() or None,
        )
    )
    assert report.states > 10_000


def test_fences_increase_over_an_empty_restart(run: Run) -> None:
    world = ElectionWorld(check_exclusion=False)
    actors = {"a": world.campaigns(), "b": world.campaigns()}
    clean(run(world, actors, {"x": empty_restart_a_moment_later()}))


def test_fence_refusal_raises_the_floor_of_the_next_term(run: Run) -> None:
    """After an empty restart and a backward clock step, only the resource knows the highest token."""
    world = ElectionWorld(check_exclusion=False)
    gate = 1_000_000 * 1000 + 70
    actors = {"a": world.campaigns(terms=2, refused_at=gate)}
    events = {"x": restart_empty(), "o": tick(-5)}

    def lifted(view: Any) -> str | None:
        fences = view.results["a"]
        if len(fences) == 2 and fences[1] <= gate:
            return f"a leads again below the gate's fence: {fences}"
        return None

    clean(run(world, actors, events, invariant=None, final=lifted))


def test_after_a_crash_at_any_step_the_next_one_leads(run: Run) -> None:
    """From every reachable state, all actors crash and the lease expires."""
    world = ElectionWorld()

    def led(view: Any) -> str | None:
        fences, before = view.results["heal"], world.history.state.acquisitions
        if not fences:
            return "no successor was elected"
        fell = before and fences[0] <= before[-1][1]
        return f"it led with {fences}, after {before}" if fell else None

    actors = {"a": world.campaigns(terms=2), "b": world.campaigns()}
    report = clean(run(world, actors, heal=world.successor(), healed=led))
    assert report.states > 100


# Negative controls


class ResignsEarly(SimCandidate):
    """Releases the term while its work is still running."""

    async def serve(self, term: Any) -> BaseException | None:
        await self.begin(term)
        await self.resign(term)
        await self.end(term)
        return None


class UnpairedStop(SimCandidate):
    """Calls ``stopped`` without having led."""

    async def acquire(self, floor: int) -> Any:
        try:
            return await super().acquire(floor)
        except Exception:
            await self.io.call(self.world.record_callback, self.io.name, "stopped")
            raise


class NoReleaseOnError(SimCandidate):
    """Skips the release when the work raises."""

    async def serve(self, term: Any) -> BaseException | None:
        error = await super().serve(term)
        if error is not None:
            raise error
        return None


class NoCleanup(SimCandidate):
    """Skips the cleanup after a lost reply."""

    cleans_up = False


@pytest.mark.parametrize(
    ("candidate", "options", "faults", "phrases"),
    [
        pytest.param(ResignsEarly, {}, Faults(times=0), ("does not hold", "overlaps"), id="stop, then resign"),
        pytest.param(UnpairedStop, {}, Faults(times=0), ("not paired",), id="stopped only if started"),
        pytest.param(NoReleaseOnError, {"fails": "work"}, Faults(times=0), ("orphaned holder",), id="resign always"),
        pytest.param(NoCleanup, {}, LOST, ("orphaned holder",), id="no cleanup"),
    ],
)  # fmt: skip
def test_control_faulty_candidate(
    run: Run,
    candidate: type[SimCandidate],
    options: dict[str, Any],
    faults: Faults,
    phrases: tuple[str, ...],
) -> None:
    world = ElectionWorld()
    actors = {"a": world.campaigns(candidate=candidate, **options), "b": world.campaigns()}
    found(run(world, actors, faults=faults), *phrases)


NO_HOLDER_CHECK = mutate(SCRIPTS, "acquire", "if holder or overtaken", "if overtaken")
RELEASES_ANY = mutate(SCRIPTS, "release", " and held:match('^%S+') == attempt")
NO_COUNTER = mutate(SCRIPTS, "acquire", "tonumber(last) + 1, clock_us", "0, clock_us")
NO_FLOOR = mutate(SCRIPTS, "acquire", "now_us, tonumber(floor))", "now_us)")


@pytest.mark.parametrize(
    ("scripts", "phrases"),
    [
        pytest.param(NO_HOLDER_CHECK, ("overlaps", "does not hold"), id="no holder check"),
        pytest.param(NO_COUNTER, ("got fence",), id="no counter"),
    ],
)
def test_control_mutated_script(run: Run, scripts: Scripts, phrases: tuple[str, ...]) -> None:
    world = ElectionWorld(scripts)
    found(run(world, {"a": world.campaigns(), "b": world.campaigns()}), *phrases)


def test_control_script_without_floor(run: Run) -> None:
    world = ElectionWorld(NO_FLOOR, check_exclusion=False)
    gate = 1_000_000 * 1000 + 70
    report = run(
        world,
        {"a": world.campaigns(terms=2, refused_at=gate)},
        invariant=None,
        final=lambda view: "below the gate" if view.results["a"][1] <= gate else None,
    )
    found(report, "below the gate")


def test_expired_leader_cannot_release_the_next_term(run: Run) -> None:
    for scripts in (SCRIPTS, RELEASES_ANY):
        world = ElectionWorld(scripts, check_exclusion=False)

        def no_stale_release(view: Any, world: ElectionWorld = world) -> str | None:
            """Only a's lease expires, so b must still hold the lock."""
            working = world.working()
            if (
                world.history.state.overlapped
                and working == ("b",)
                and world.keys.lock not in view.keys
            ):
                return "the term of b was released by a stale holder"
            return None

        actors = {"a": world.campaigns(), "b": world.campaigns(after_expiry=True)}
        report = run(
            world, actors, {"x": expiry(1, is_lease_key)}, invariant=no_stale_release, final=None
        )
        if scripts is SCRIPTS:
            clean(report)
        else:
            found(report, "released by a stale holder")
