"""Every interleaving of quorum holders, server restarts, lost replies and delayed requests.

One server simulates all of them, with separate keys for each. The invariants are mutual exclusion,
increasing fencing tokens and no leftover keys. Each safeguard has a negative control.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import pytest

from fencepost._core.port import run_sync
from fencepost._core.script import SERVER
from fencepost.lock.protocol import Grant, drift
from fencepost.lock.quorum import protocol, tally
from fencepost.lock.quorum.requests import VOTE_SCRIPTS, Kept, QuorumAttempt, Vote, VoteScripts
from fencepost.lock.quorum.tally import renewal_outcome
from fencepost.lock.scripts import Lost
from fencepost.testing import Faults, Move, Play, Report, Scenario, ScratchServer, explore
from support.explore import clean, found, mutate
from support.worlds.lock import History
from support.worlds.quorum import QuorumWorld

ORDERS = list(itertools.permutations(range(3)))
DEEP = pytest.mark.explore


Run = Callable[..., Report]


@pytest.fixture
def run(scratch: ScratchServer) -> Run:
    def make(
        world: QuorumWorld,
        actors: dict[str, Any],
        environment: dict[str, Move] | None = None,
        **overrides: Any,
    ) -> Report:
        limit = overrides.pop("limit", 400_000)
        scenario = Scenario(
            actors=actors,
            environment=environment or {},
            cells=world.cells,
            setup=world.setup,
            invariant=overrides.pop("invariant", world.invariant),
            final=overrides.pop("final", world.no_orphans),
            **overrides,
        )
        return explore(scenario, server=scratch, limit=limit)

    return make


# Mutual exclusion


@pytest.mark.parametrize(
    "order", [ORDERS[-1], *(pytest.param(item, marks=DEEP) for item in ORDERS[:-1])], ids=str
)
def test_two_holders_exclude_each_other_in_any_arrival_order(run: Run, order: Any) -> None:
    world = QuorumWorld()
    clean(run(world, {"a": world.holds(), "b": world.holds(order)}))


NO_HOLDER_CHECK = mutate(VOTE_SCRIPTS, "vote", "if holder or overtaken", "if overtaken")


def test_control_vote_without_holder_check(run: Run) -> None:
    world = QuorumWorld(NO_HOLDER_CHECK)
    found(run(world, {"a": world.holds(), "b": world.holds()}), "overlaps")


def test_lost_reply_leaves_no_keys(run: Run) -> None:
    world = QuorumWorld()
    faults = Faults(times=2, kinds=("lost", "dropped"), on=frozenset({"vote", "release"}))
    clean(run(world, {"a": world.holds()}, faults=faults))


@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=DEEP) for kind in ("cut", "lost", "dropped")]
)
def test_lost_messages_of_two_holders_leave_no_keys(run: Run, kind: str) -> None:
    world = QuorumWorld()
    faults = Faults(times=1, kinds=(kind,), on=frozenset({"vote", "agree", "release"}))
    clean(run(world, {"a": world.holds(), "b": world.holds((2, 1, 0))}, faults=faults))


def test_control_abandoned_attempt_without_cleanup(run: Run) -> None:
    world = QuorumWorld()
    faults = Faults(times=1, kinds=("dropped",), on=frozenset({"release"}))
    actors = {"a": world.holds(cleans_up=False), "b": world.holds((2, 1, 0), cleans_up=False)}
    found(run(world, actors, faults=faults), "orphaned vote")


# Fencing tokens


UNEVEN = (10, 1, 2)
"""Each server's highest token. Only the first took part in an earlier lease."""


def cut_one_vote(times: int = 2) -> Faults:
    """Make servers unreachable, so that holders get different majorities."""
    return Faults(times=times, kinds=("cut",), on=frozenset({"vote"}))


async def highest_vote(io: Any, target: Any, request: Any, sent: float, answers: Any) -> Grant:
    """A mutant that uses the majority's highest token without writing it back."""
    fence = max(item.fence for item in answers if isinstance(item, Vote))
    return Grant(fence, sent, sent + request.ttl - drift(request.ttl), request.attempt)


def one_after_the_other(world: QuorumWorld) -> dict[str, Any]:
    """Return two actors, of which the second starts after the first has left."""

    def left(view: Any) -> bool:
        return bool(world.history.state.acquisitions) and not world.history.state.holders

    return {"a": world.holds(), "b": world.holds(after=left)}


def test_fences_increase_across_different_majorities(run: Run) -> None:
    world = QuorumWorld(highs=UNEVEN)
    clean(run(world, one_after_the_other(world), faults=cut_one_vote()))


@DEEP
def test_fences_increase_with_concurrent_callers(run: Run) -> None:
    world = QuorumWorld(highs=UNEVEN)
    actors = {"a": world.holds(), "b": world.holds()}
    clean(run(world, actors, faults=cut_one_vote()))


def test_control_fence_without_write_back(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protocol, "conclude", highest_vote)
    world = QuorumWorld(highs=UNEVEN)
    found(run(world, one_after_the_other(world), faults=cut_one_vote()), "got fence")


@DEEP
def test_write_back_counts_only_servers_that_still_hold_the_vote(run: Run) -> None:
    world = QuorumWorld(highs=UNEVEN, check_exclusion=False)
    actors = {"a": world.holds(), "b": world.holds(), "o": world.force_releases(0, 1)}
    faults = cut_one_vote(1)
    clean(run(world, actors, faults=faults))


@DEEP
def test_client_clock_skew_does_not_lower_the_fence(run: Run) -> None:
    world = QuorumWorld()
    actors = {"a": world.holds(clock_ms=5000.0), "b": world.holds((1, 2, 0), clock_ms=1.0)}
    clean(run(world, actors, faults=cut_one_vote()))


# Delayed requests


def test_delayed_request_does_not_acquire_a_vote(run: Run) -> None:
    world = QuorumWorld()
    actors = {"a": world.holds(in_doubt=True), "s": world.delayed_request("a.1", 0)}
    clean(run(world, actors))
    actors = {"a": world.holds(in_doubt=True), "s": world.delayed_request("a.1", 0, "renew_vote")}
    clean(run(world, actors))


IGNORES_TOMBSTONE = mutate(
    VOTE_SCRIPTS, "vote", "if redis.call('EXISTS', ended) == 1 then return {'ENDED'} end\n"
)
JOINS_ALWAYS = mutate(VOTE_SCRIPTS, "renew_vote", " or redis.call('EXISTS', ended) == 1")


@pytest.mark.parametrize(
    ("scripts", "what"),
    [
        pytest.param(IGNORES_TOMBSTONE, "vote", id="vote"),
        pytest.param(JOINS_ALWAYS, "renew_vote", id="rejoin"),
    ],
)
def test_control_delayed_request_without_tombstone(
    run: Run, scripts: VoteScripts, what: str
) -> None:
    world = QuorumWorld(scripts)
    actors = {"a": world.holds(in_doubt=True), "s": world.delayed_request("a.1", 0, what)}
    found(run(world, actors), "orphaned vote")


COMES_LATE = """
a.before a.vote b.before b.vote b.vote b.vote b.enter a.vote a.vote a.release!dropped a.listen
b.leave b.release b.release b.release a.vote a.vote a.vote!cut
"""
"""A round of actor a fails, and its release request to server 0 is delayed."""


@pytest.mark.parametrize("named", [True, False], ids=["new id per round", "control"])
def test_delayed_release_does_not_remove_a_later_vote(
    scratch: ScratchServer, monkeypatch: pytest.MonkeyPatch, named: bool
) -> None:
    """The next round needs a new attempt id. Otherwise the delayed release admits a third actor."""
    if not named:
        monkeypatch.setattr(QuorumAttempt, "abandon", lambda self, attempt, new: attempt)
    world = QuorumWorld()
    scratch.empty()
    requests = world.target.requests
    for key in requests.incarnations:  # Skip the quarantine.
        run_sync(scratch.port.run(requests.scripts.init((key,), (0, 0, 1, 30_000, SERVER))))
    actors = {"a": world.holds(wait=5.0), "b": world.holds((1, 2, 0)), "c": world.holds((0, 2, 1))}
    play = Play(scratch.port, **actors)
    try:
        play.run(COMES_LATE)
        if not named:
            play.run("a.agree a.enter")
        run_sync(scratch.port.run(requests.release("a.1")[0]))  # The delayed release arrives.
        play.run("c.before c.vote c.vote c.vote c.*")
        assert world.history.state.violation == ("" if named else "c overlaps a")
        assert "c" not in world.history.state.holders
    finally:
        play.close()
        scratch.empty()


# Server restarts


def actors_around_restart(world: QuorumWorld) -> dict[str, Any]:
    """Return a holder and a competitor."""
    return {"a": world.holds(releases=False), "b": world.holds((2, 1, 0))}


def test_empty_restart_admits_no_second_holder(run: Run) -> None:
    world = QuorumWorld()
    moves = {"x": world.restarts_empty(0)}
    faults = cut_one_vote(1)
    clean(run(world, actors_around_restart(world), moves, faults=faults, final=None))


def test_lost_aof_tail_admits_no_second_holder(run: Run) -> None:
    """The incarnation record survives but names the previous process."""
    world = QuorumWorld()
    moves = {"x": world.loses_aof_tail(0)}
    faults = cut_one_vote(1)
    clean(run(world, actors_around_restart(world), moves, faults=faults, final=None))


ONLY_EMPTY = mutate(VOTE_SCRIPTS, "vote", "if open and stored[1] == identity then", "if open then")
TRUSTS_EMPTY = mutate(
    VOTE_SCRIPTS,
    "vote",
    "if open and stored[1] == identity",
    "if not stored[1] or open and stored[1] == identity",
)


@pytest.mark.parametrize(
    ("scripts", "move"),
    [
        pytest.param(TRUSTS_EMPTY, "restarts_empty", id="empty"),
        pytest.param(ONLY_EMPTY, "loses_aof_tail", id="lost AOF tail"),
    ],
)
def test_control_restart_without_quarantine(run: Run, scripts: VoteScripts, move: str) -> None:
    world = QuorumWorld(scripts)
    moves = {"x": getattr(world, move)(0)}
    faults = cut_one_vote(1)
    report = run(world, actors_around_restart(world), moves, faults=faults, final=None)
    found(report, "overlaps")


def stolen_then_forgotten(world: QuorumWorld) -> tuple[dict[str, Any], dict[str, Move]]:
    """A force release and a new holder reach two servers, and one of them then loses both."""

    def free(view: Any) -> bool:
        return all(world.locks[n].lock not in view.keys for n in (0, 1))

    actors = {
        "a": world.holds(renews=1, releases=False),
        "o": world.force_releases(0, 1),
        "b": world.holds(after=free, releases=False),
    }
    return actors, {"x": world.loses_aof_tail(0)}


UNGUARDED = mutate(
    VOTE_SCRIPTS, "renew_vote", "if open and stored[1] == identity then", "if open then"
)


@DEEP
def test_quarantined_server_does_not_renew(run: Run) -> None:
    """Its stored vote may be older than a vote that it lost."""
    world = QuorumWorld(check_exclusion=False)
    actors, moves = stolen_then_forgotten(world)
    clean(run(world, actors, moves, final=None))


@DEEP
def test_control_quarantined_server_that_renews(run: Run) -> None:
    world = QuorumWorld(UNGUARDED, check_exclusion=False)
    actors, moves = stolen_then_forgotten(world)
    report = run(world, actors, moves, final=None)
    found(report, "was renewed after")


# A new quorum


def test_new_quorum_votes_only_after_max_ttl(run: Run) -> None:
    """New servers are indistinguishable from servers that lost a valid lease."""

    def too_early(view: Any) -> str | None:
        early = view.server.clock_ms < 1_000_000 + 30_000
        return "an actor acquired the lock" if world.history.state.acquisitions and early else None

    world = QuorumWorld(highs=(None, None, None), check_exclusion=False)
    actors = {"a": world.holds(), "b": world.holds()}
    moves = {"w": world.waits()}
    clean(run(world, actors, moves, invariant=too_early, final=None))

    def nobody(view: Any) -> str | None:
        return "an actor acquired the lock" if world.history.state.acquisitions else None

    found(run(world, actors, moves, invariant=nobody, final=None), "an actor acquired the lock")


def test_control_new_quorum_without_quarantine(run: Run) -> None:
    world = QuorumWorld(TRUSTS_EMPTY, highs=(None, None, None))

    def nobody(view: Any) -> str | None:
        return "an actor acquired the lock" if world.history.state.acquisitions else None

    found(
        run(world, {"a": world.holds()}, invariant=nobody, final=None), "an actor acquired the lock"
    )


# A restarted server has lost its highest token


def restarted_world(scripts: VoteScripts = VOTE_SCRIPTS) -> QuorumWorld:
    """Servers 0 and 1 issued token 11. Server 0 then restarted empty, and server 2 never saw it."""
    world = QuorumWorld(scripts, highs=(None, 11, 2), check_exclusion=False)
    world.history.state = History(acquisitions=(("long ago", 11),))
    return world


def next_majority(world: QuorumWorld) -> tuple[dict[str, Any], dict[str, Move]]:
    """The restarted server finishes its quarantine and joins the next majority."""
    return {"m": world.contacts(0), "b": world.holds((0, 2, 1))}, {"w": world.waits()}


def test_restarted_server_learns_the_highest_fence_before_voting(run: Run) -> None:
    world = restarted_world()
    actors, moves = next_majority(world)
    clean(run(world, actors, moves, faults=cut_one_vote(3), final=None))


FORGETFUL = mutate(
    VOTE_SCRIPTS, "admit", "math.max(floor, tonumber(refusal[3]))", "tonumber(refusal[3])"
)


def test_control_admission_without_the_highest_fence(run: Run) -> None:
    world = restarted_world(FORGETFUL)
    actors, moves = next_majority(world)
    found(run(world, actors, moves, faults=cut_one_vote(3), final=None), "got fence")


# Renewal


def count_missing_votes(answers: Any, majority: int) -> Any:
    """A mutant that counts a missing vote as renewed."""
    some = [Kept(f"s{n}") if isinstance(item, Lost) else item for n, item in enumerate(answers)]
    return renewal_outcome(some, majority)


def force_released_on_majority(world: QuorumWorld) -> dict[str, Any]:
    def free(view: Any) -> bool:
        return all(world.locks[n].lock not in view.keys for n in (0, 1)) and bool(
            world.history.state.holders
        )

    return {
        "a": world.holds(renews=1),
        "o": world.force_releases(0, 1),
        "b": world.holds(after=free),
    }


def test_force_released_lease_is_not_renewed_after_the_next_holder(run: Run) -> None:
    world = QuorumWorld(check_exclusion=False)
    clean(run(world, force_released_on_majority(world), final=None))


def test_control_renewal_that_counts_missing_votes(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tally, "renewal_outcome", count_missing_votes)
    world = QuorumWorld(check_exclusion=False)
    report = run(world, force_released_on_majority(world), final=None)
    found(report, "was renewed after")


def test_renewal_during_a_restart_leaves_no_keys(run: Run) -> None:
    world = QuorumWorld()
    moves = {"x": world.restarts_empty(0)}
    actors = {"a": world.holds(renews=2)}
    clean(run(world, actors, moves))


@DEEP
def test_rolling_restarts_admit_no_second_holder(run: Run) -> None:
    world = QuorumWorld()
    moves = {"x": world.restarts_empty(0), "y": world.restarts_empty(1)}
    actors = {"a": world.holds(renews=1, releases=False), "b": world.holds()}
    clean(run(world, actors, moves, final=None))
