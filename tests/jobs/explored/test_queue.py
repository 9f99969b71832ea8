"""Explore every interleaving of workers and senders, with expired leases, lost replies and crashes.

``JobsWorld`` checks the invariants in each state, and checks that the queue can recover from it.
Each guard in the scripts has a mutant, which the explorer must catch.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest

from fencepost.jobs.protocol import Ack, NewJob, cancel_listed
from fencepost.jobs.scripts import SCRIPTS, Scripts
from fencepost.jobs.search import WAITING, Search
from fencepost.jobs.selection import Selection
from fencepost.testing import Faults, Report, Scenario, ScratchServer, explore, tick
from support.explore import clean, found, mutate
from support.worlds.jobs import make_job
from support.worlds.jobs_world import JobsWorld

LEASE_ENDS = tick(30_000, 2)


Run = Callable[..., Report]


@pytest.fixture
def run(scratch: ScratchServer) -> Run:
    def explore_queue(
        world: JobsWorld,
        jobs: Sequence[NewJob],
        actors: dict[str, Any],
        heals: bool = True,
        **options: Any,
    ) -> Report:
        limit = options.pop("limit", 300_000)
        ids = options.pop("ids", [job.id for job in jobs])
        healing = {"heal": world.heals(*ids), "healed": world.healed} if heals else {}
        scenario = Scenario(
            actors=actors,
            cells=world.cells,
            setup=world.setup(*jobs),
            invariant=options.pop("invariant", world.invariant),
            observe=world.observe,
            **healing,
            **options,
        )
        return explore(scenario, server=scratch, limit=limit)

    return explore_queue


ONE = [make_job("1", "0")]
TWO = [make_job("1", "0"), make_job("2", "0")]


# -- Expired leases and stale acknowledgements


def stale_acks(world: JobsWorld, run: Run, **options: Any) -> Report:
    actors = {"a": world.worker(), "b": world.worker()}
    return run(world, ONE, actors, environment={"x": LEASE_ENDS}, **options)


def test_two_workers_and_an_expiring_lease(run: Run) -> None:
    report = clean(stale_acks(JobsWorld(), run, crashes=frozenset({"a"})))
    assert report.states > 100


def test_two_workers_and_two_jobs(run: Run) -> None:
    world = JobsWorld()
    actors = {"a": world.worker(2), "b": world.worker(room=2)}
    clean(run(world, TWO, actors, environment={"x": tick(30_000)}, limit=600_000))


ANY_EPOCH = mutate(
    SCRIPTS,
    "turn",
    "if claim and claim:sub(1, #epoch) == epoch and claim:byte(#epoch + 1) == 32 then",
    "if claim then",
)


def test_acknowledgement_needs_the_epoch_check(run: Run) -> None:
    found(stale_acks(JobsWorld(ANY_EPOCH), run), "a late D of 1 counted", "ended twice")


NO_COUNTER = mutate(
    SCRIPTS,
    "turn",
    "math.max(tonumber(redis.call('HGET', q.head, 'epoch') or '0') + 1, now_us)",
    "now_us",
)


def test_epochs_need_the_counter_when_the_clock_is_frozen(run: Run) -> None:
    world = JobsWorld(NO_COUNTER)
    found(run(world, TWO, {"a": world.worker(), "b": world.worker()}), "got epoch")


LATE_ACKS = mutate(
    SCRIPTS,
    "turn",
    "codes = acknowledge(q, ARGV, 14, KEYS, 22, now_ms)\npromote(q, now_ms, slots > 0 and batch or 0)\n"
    "local reclaimed = reclaim(q, now_ms, batch)\n",
    "promote(q, now_ms, slots > 0 and batch or 0)\nlocal reclaimed = reclaim(q, now_ms, batch)\n"
    "codes = acknowledge(q, ARGV, 14, KEYS, 22, now_ms)\n",
)


def test_acknowledge_must_precede_reclaim(run: Run) -> None:
    world = JobsWorld(LATE_ACKS)
    actors = {"a": world.worker()}
    for scripts in (SCRIPTS, LATE_ACKS):
        world = JobsWorld(scripts)
        actors = {"a": world.worker()}
        report = run(world, ONE, actors, environment={"x": tick(30_000)})
        if scripts is SCRIPTS:
            clean(report)
        else:
            found(report, "rejected although its claim was valid")


LEAVES_THE_CLAIM = mutate(
    SCRIPTS, "turn", "    redis.call('HDEL', q.claims, id)\n    local record", "    local record"
)


def test_reclaim_must_delete_the_claim(run: Run) -> None:
    found(stale_acks(JobsWorld(LEAVES_THE_CLAIM), run), "claims of", "in no place", "counted")


# -- lost replies


def test_lost_replies_are_harmless(run: Run) -> None:
    world = JobsWorld()
    actors = {"a": world.worker(2), "b": world.worker()}
    faults = Faults(times=2, on=frozenset({"turn"}), kinds=("lost", "dropped", "cut"))
    clean(run(world, TWO, actors, faults=faults, limit=600_000))


def test_lost_replies_while_leases_expire(run: Run) -> None:
    world = JobsWorld()
    actors = {"a": world.worker(confirms=True), "b": world.worker(confirms=True)}
    faults = Faults(times=1, kinds=("lost", "dropped"))
    clean(run(world, ONE, actors, faults=faults, environment={"x": tick(30_000)}, limit=600_000))


NO_REPLAY = mutate(SCRIPTS, "turn", "if turn == number then", "if false then")


def test_repeated_poll_needs_the_stored_reply(run: Run) -> None:
    world = JobsWorld(NO_REPLAY)
    actors = {"a": world.worker(2), "b": world.worker()}
    faults = Faults(times=1, on=frozenset({"turn"}), kinds=("lost",))
    found(run(world, TWO, actors, faults=faults), "was answered", "returned jobs")


NO_STALE_CHECK = mutate(
    SCRIPTS, "turn", "if tonumber(turn) < tonumber(number) then return {'LATE'} end\n", ""
)


@pytest.mark.parametrize("scripts", [SCRIPTS, NO_STALE_CHECK], ids=["guarded", "not"])
def test_delayed_duplicate_poll_has_no_effect(run: Run, scripts: Scripts) -> None:
    world = JobsWorld(scripts)
    actors = {"a": world.worker(2), "s": world.delayed_poll("a", 1, 1)}
    report = run(world, [*TWO, make_job("3", "0")], actors)
    if scripts is SCRIPTS:
        clean(report)
    else:
        found(report, "returned jobs", "after a later one")


COUNTS_ALL = mutate(SCRIPTS, "turn", "if confirmed >= tonumber(turn or '0') then", "if true then")


def test_crash_needs_a_confirmed_claim(run: Run) -> None:
    found(stale_acks(JobsWorld(COUNTS_ALL), run, crashes=frozenset({"a"})), "never saw")


CONFIRMS_ITSELF = mutate(SCRIPTS, "turn", ":match('^%d+')) - 1\n", ":match('^%d+'))\n")


def test_poll_must_not_confirm_itself(run: Run) -> None:
    found(stale_acks(JobsWorld(CONFIRMS_ITSELF), run, crashes=frozenset({"a"})), "never saw")


# -- cancel


@pytest.mark.parametrize("running", [False, True], ids=["waiting", "running too"])
def test_cancelled_or_claimed_but_not_both(run: Run, running: bool) -> None:
    world = JobsWorld()
    actors = {"c": world.canceller("1", running), "a": world.worker(), "b": world.worker()}
    faults = Faults(times=1, on=frozenset({"cancel", "turn"}), kinds=("lost", "dropped"))
    clean(run(world, ONE, actors, faults=faults, environment={"x": tick(30_000)}, limit=600_000))


CANCELS_ANY = mutate(
    SCRIPTS, "cancel", "if runs and running ~= '1' then return {'RUNNING'} end\n", ""
)
LEAVES_READY = mutate(SCRIPTS, "cancel", "redis.call('ZREM', q.ready, id)\n", "")
LEAVES_CLAIM = mutate(SCRIPTS, "cancel", "redis.call('HDEL', q.claims, id)\n", "")


@pytest.mark.parametrize(
    ("scripts", "running", "phrases"),
    [
        pytest.param(LEAVES_CLAIM, True, ("claims of", "counted", "ended twice"), id="the claim"),
        pytest.param(LEAVES_READY, False, ("left in ready",), id="the place"),
    ],
)
def test_cancel_must_remove_every_entry(
    run: Run, scripts: Scripts, running: bool, phrases: Any
) -> None:
    world = JobsWorld(scripts)

    def check(view: Any) -> str | None:
        extra = view.value(world.keys.ready, {}).keys() - view.value(world.keys.bodies, {}).keys()
        return world.invariant(view) or (f"{extra} left in ready" if extra else None)

    actors = {"c": world.canceller("1", running), "a": world.worker()}
    found(run(world, ONE, actors, invariant=check), *phrases)


def test_cancel_needs_the_claim_check(run: Run) -> None:
    world = JobsWorld(CANCELS_ANY)

    def check_cancel_result(view: Any) -> str | None:
        result = view.results.get("c")
        begun = world.trace.state.begun
        return (
            f"cancel returned {result} for a job that has started"
            if result == "stopped" and begun
            else None
        )

    actors = {"c": world.canceller("1"), "a": world.worker()}
    found(
        run(world, ONE, actors, invariant=None, final=check_cancel_result),
        "cancel returned stopped",
    )


def cancel_as_listed(world: JobsWorld, run: Run, verdict: str) -> Report:
    """An operator lists and cancels a job, while a worker fails it and another ends it."""

    async def operator(io: Any) -> Any:
        await io.until(lambda view: world.trace.state.ended, "failed")
        search = Search(io, world.queue, WAITING, Selection(), failed_only=True)
        listed, _ = await search.find(1)
        versions = {job.summary.id: job.version for job in listed}
        if await cancel_listed(io, world.queue, versions):
            return listed[0].summary.counts.tries
        return None

    def check(view: Any) -> str | None:
        shown = view.results.get("operator")
        claims = len(world.trace.state.claims)
        if shown is not None and shown != claims:
            return f"a job was listed after {shown} attempts, and cancelled after {claims}"
        return None

    async def second_worker(io: Any) -> Any:
        await io.until(lambda view: world.trace.state.ended, "failed")
        return await world.worker(verdict=verdict)(io)

    actors = {"operator": operator, "a": world.worker(verdict="R"), "b": second_worker}
    return run(world, ONE, actors, final=check)


@pytest.mark.parametrize("verdict", ["R", "X"], ids=["fails again", "dies"])
def test_job_is_cancelled_only_as_it_was_listed(run: Run, verdict: str) -> None:
    clean(cancel_as_listed(JobsWorld(), run, verdict))


@pytest.mark.parametrize("verdict", ["R", "X"], ids=["fails again", "dies"])
def test_cancel_of_a_listed_job_needs_its_version(run: Run, verdict: str) -> None:
    mutant = mutate(SCRIPTS, "cancel", "job_version(q, id, record) ~= version", "false")
    found(cancel_as_listed(JobsWorld(mutant), run, verdict), "and cancelled after 2")


# -- move


def test_moved_or_promoted_but_never_early(run: Run) -> None:
    world = JobsWorld()
    jobs = [make_job("1", "1000010")]
    actors = {"m": world.moves("1", "+50"), "a": world.worker(2), "b": world.worker()}
    clean(run(world, jobs, actors, environment={"t": tick(10, 2)}, limit=600_000))


def test_move_is_safe_to_resend(run: Run) -> None:
    world = JobsWorld()
    jobs = [make_job("1", "1000010")]
    actors = {"m": world.moves("1", "+50"), "a": world.worker(1), "b": world.worker()}
    faults = Faults(times=2, on=frozenset({"move"}))
    clean(run(world, jobs, actors, environment={"t": tick(10)}, faults=faults, limit=600_000))


MOVES_HALF = mutate(SCRIPTS, "move", "redis.call('ZREM', q.ready, id)\n", "")
MOVES_CLAIMED = mutate(
    SCRIPTS, "move", "if redis.call('HEXISTS', q.claims, id) == 1 then return {'RUNNING'} end\n", ""
)
MOVES_NOTHING = mutate(
    SCRIPTS, "move", "if not record or not (is_due or is_ready) then", "if not record then"
)


def test_move_must_remove_the_old_entry(run: Run) -> None:
    world = JobsWorld(MOVES_HALF)
    jobs = [make_job("1", "1000010"), make_job("2", "1000010")]
    actors = {"m": world.moves("2", "+50"), "a": world.worker(1), "b": world.worker()}
    found(run(world, jobs, actors, environment={"t": tick(10)}), "2 is in", "before it was due")


def test_rescheduling_requires_a_pending_job(run: Run) -> None:
    world = JobsWorld(mutate(MOVES_CLAIMED, "move", "not (is_due or is_ready)", "false"))
    actors = {"m": world.moves("1", "+50"), "a": world.worker()}
    found(run(world, ONE, actors), "1 is in", "before it was due", "no place")


EARLY = mutate(
    SCRIPTS, "turn", "local below = digits(now_ms + 1)", "local below = digits(now_ms + 1000)"
)


def test_promotion_needs_the_clock(run: Run) -> None:
    world = JobsWorld(EARLY)
    found(run(world, [make_job("1", "1000010")], {"a": world.worker()}), "before it was due")


# -- unique keys


def keyed(id: str, window: str = "r", when: str = "+0") -> NewJob:
    return make_job(id, when, window=window, key="k", kept=True)


@pytest.mark.parametrize("window", ["r", "p"])
def test_at_most_one_job_per_unique_key(run: Run, window: str) -> None:
    world = JobsWorld()
    actors = {
        "s": world.sender(keyed("2", window)),
        "t": world.sender(keyed("3", window)),
        "a": world.worker(verdict="R" if window == "r" else "D", number=0),
        "b": world.worker(),
    }
    first = [keyed("1", window, "0")]
    clean(run(world, first, actors, ids=["1", "2", "3"], limit=900_000))


NO_HOLDER = mutate(SCRIPTS, "add", "if holder and holder ~= id and", "if false and")
KEEPS_THE_KEY = mutate(
    SCRIPTS, "turn", "        if flag == 'u' or flag == 'b' then", "        if false then"
)
FREES_ANY = mutate(
    SCRIPTS,
    "turn",
    "if redis.call('HGET', q.unique, key) == id then redis.call('HDEL', q.unique, key) end",
    "redis.call('HDEL', q.unique, key)",
)


def test_add_needs_the_key_holder_check(run: Run) -> None:
    world = JobsWorld(NO_HOLDER)
    actors = {"s": world.sender(keyed("2")), "a": world.worker()}
    found(run(world, [keyed("1", when="0")], actors, ids=["1", "2"]), "same key", "hold its key")


def test_finished_job_releases_its_key(run: Run) -> None:
    def left(world: JobsWorld) -> Callable[[Any], str | None]:
        def check(view: Any) -> str | None:
            holders = view.value(world.keys.unique, {})
            gone = [id for id in holders.values() if id not in view.value(world.keys.bodies, {})]
            return world.invariant(view) or (f"{gone} hold a key, and have ended" if gone else None)

        return check

    for scripts in (SCRIPTS, KEEPS_THE_KEY):
        world = JobsWorld(scripts)
        actors = {"a": world.worker(), "s": world.sender(keyed("2"))}
        report = run(world, [keyed("1", when="0")], actors, ids=["1", "2"], invariant=left(world))
        if scripts is SCRIPTS:
            clean(report)
        else:
            found(report, "have ended")


def test_only_the_holder_releases_a_key(run: Run) -> None:
    """The first job ends after a second job has taken the key."""

    def key_stays_held(world: JobsWorld) -> Callable[[Any], str | None]:
        def check(view: Any) -> str | None:
            waiting = view.value(world.keys.ready, {}).keys()
            holder = view.value(world.keys.unique, {}).get("k")
            return (
                f"{set(waiting)} wait, and none holds the key" if waiting and not holder else None
            )

        return check

    for scripts in (SCRIPTS, FREES_ANY):
        world = JobsWorld(scripts)
        actors = {"a": world.worker(verdict="X"), "s": world.sender(keyed("2", "p"))}
        jobs = [keyed("1", "p", "0")]
        report = run(world, jobs, actors, ids=["1", "2"], invariant=key_stays_held(world))
        if scripts is SCRIPTS:
            clean(report)
        else:
            found(report, "none holds the key")


# -- retries and crashes


def test_failures_and_crashes_are_counted_separately(run: Run) -> None:
    world = JobsWorld()
    actors = {"a": world.worker(2, verdict="R", confirms=True), "b": world.worker(verdict="R")}
    clean(
        run(
            world,
            ONE,
            actors,
            environment={"x": tick(30_000, 1)},
            crashes=frozenset({"a", "b"}),
            limit=900_000,
        )
    )


def test_crashing_job_is_dead_lettered(run: Run) -> None:
    world = JobsWorld()
    jobs = [make_job("1", "0", crashes=1)]
    actors = {"a": world.worker(confirms=True), "b": world.worker(confirms=True)}
    report = clean(
        run(world, jobs, actors, environment={"x": tick(30_000)}, crashes=frozenset({"a"}))
    )
    assert report.states > 20


# -- renewal


def test_renewal_extends_only_valid_claims(run: Run) -> None:
    world = JobsWorld()
    actors = {"a": world.worker(renews=True), "b": world.worker(renews=True)}
    faults = Faults(times=1, on=frozenset({"renew"}))
    clean(run(world, ONE, actors, faults=faults, environment={"x": tick(30_000)}, limit=600_000))


RENEWS_ANY = mutate(
    SCRIPTS, "renew", "local valid = claim and claim:match('^%d+') == epoch", "local valid = claim"
)
RECREATES_LEASE = mutate(
    SCRIPTS,
    "renew",
    "  if valid then redis.call('ZADD', claimed, 'XX', 'GT', until_text, id) end\n",
    "  redis.call('ZADD', claimed, until_text, id)\n",
)


def test_a_renewal_needs_the_epoch(run: Run) -> None:
    """Without the check, a worker would believe that a lost claim is still valid."""

    def result(world: JobsWorld) -> dict[str, Any]:
        def renewed(name: str, call: Any, reply: Any) -> None:
            epoch = int(call.args[3])
            latest = max(claim.epoch for claim in world.trace.state.claims)
            if reply == "R" and epoch != latest:
                world._violated("a lost claim was reported as renewed")

        return {**world.observe, "renew": renewed}

    for scripts in (SCRIPTS, RENEWS_ANY):
        world = JobsWorld(scripts)
        actors = {"a": world.worker(renews=True), "b": world.worker()}
        scenario = Scenario(
            actors=actors,
            cells=world.cells,
            setup=world.setup(*ONE),
            environment={"x": tick(30_000)},
            invariant=lambda view, world=world: world.trace.state.violation or None,  # type: ignore[misc]
            observe=result(world),
        )
        report = explore(scenario)
        if scripts is SCRIPTS:
            clean(report)
        else:
            found(report, "reported as renewed")


def test_renewal_must_not_recreate_a_lease(run: Run) -> None:
    world = JobsWorld(RECREATES_LEASE)
    actors = {"a": world.worker(renews=True), "b": world.worker()}
    found(run(world, ONE, actors, environment={"x": tick(30_000)}), "leases of", "1 is in")


# -- adding


def test_job_is_added_once_despite_lost_messages(run: Run) -> None:
    world = JobsWorld()
    actors = {
        "s": world.sender(make_job("1", "+0", kept=True), make_job("2", "+0", remember=60.0)),
        "a": world.worker(2, number=600_000),
    }
    faults = Faults(times=2, on=frozenset({"add"}), kinds=("lost", "dropped"))
    clean(run(world, [], actors, faults=faults, ids=["1", "2"], limit=600_000))


ADDS_ALL = mutate(SCRIPTS, "add", "if existing[n] or new[id] then", "if new[id] then")


def test_two_bulk_senders_add_each_job_once(run: Run) -> None:
    """The second request may arrive after the jobs have been claimed."""
    for scripts in (SCRIPTS, ADDS_ALL):
        world = JobsWorld(scripts)
        actors = {
            "s": world.sender(*TWO),
            "t": world.sender(*TWO),
            "a": world.worker(room=2, verdict="S", number=60_000),
        }
        report = run(world, [], actors, ids=["1", "2"], limit=600_000)
        if scripts is SCRIPTS:
            clean(report)
        else:
            found(report, "added twice", "1 is in")


def test_bulk_add_is_safe_to_resend(run: Run) -> None:
    world = JobsWorld()
    jobs = [make_job("1", kept=True), make_job("2", kept=True)]
    actors = {"s": world.sender(*jobs), "a": world.worker(2, number=600_000)}
    faults = Faults(times=2, on=frozenset({"add"}), kinds=("lost", "dropped"))
    clean(run(world, [], actors, faults=faults, ids=["1", "2"], limit=600_000))


IGNORES_RESULT = mutate(
    SCRIPTS, "add", "if result and redis.call('EXISTS', result) == 1 then return 'K', id end\n", ""
)
REMEMBERS_NOTHING = mutate(
    SCRIPTS,
    "add",
    "if remember_ms ~= '0' and is_remembered(q, 'i' .. id, now_ms) then return 'K', id end\n",
    "",
)


@pytest.mark.parametrize(
    ("scripts", "job"),
    [
        pytest.param(IGNORES_RESULT, make_job("1", kept=True), id="the outcome that is kept"),
        pytest.param(
            REMEMBERS_NOTHING, make_job("1", remember=60.0), id="the id that is remembered"
        ),
    ],
)
def test_resend_needs_each_duplicate_check(run: Run, scripts: Scripts, job: NewJob) -> None:
    world = JobsWorld(scripts)
    number = 600_000 if job.kept else 0
    actors = {"s": world.sender(job), "a": world.worker(2, number=number)}
    faults = Faults(times=1, on=frozenset({"add"}), kinds=("lost",))
    found(run(world, [], actors, faults=faults, ids=["1"]), "added twice", "after it had ended")


# -- tokens


def test_idle_worker_is_woken_while_jobs_are_ready(run: Run) -> None:
    for scripts in (SCRIPTS, NO_WAKEUP):
        world = JobsWorld(scripts)
        actors = {
            "a": world.idle_worker(full=True),
            "b": world.idle_worker(),
            "s": world.sender(*TWO),
        }

        def slept(view: Any, world: JobsWorld = world) -> str | None:
            """Report a state in which jobs are ready, all workers sleep, and no token exists."""
            ready = view.value(world.keys.ready, {})
            over = world.keys.wake not in view.keys and not world.awake.state
            return (
                f"all workers are idle while {sorted(ready)} are ready" if ready and over else None
            )

        report = run(world, [], actors, heals=False, invariant=slept)
        if scripts is SCRIPTS:
            clean(report)
        else:
            found(report, "all workers are idle", "deadlock")


NO_WAKEUP = mutate(SCRIPTS, "turn", "  pass_wakeup(q, slots - count, wait_us, poll_ms)\n", "")


def test_acknowledgement_in_a_duplicate_poll_is_ignored(run: Run) -> None:
    world = JobsWorld()
    actors = {"a": world.worker(), "s": world.delayed_poll("a", 2, 0, [Ack("1", 7, "D")])}
    clean(run(world, ONE, actors))
