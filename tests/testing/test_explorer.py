"""Agreement of the two searches, replay of findings, and the effect of each fault."""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from fencepost._core import commands
from fencepost._core.script import SERVER, Call, OtherServer
from fencepost.errors import FencepostError, OutcomeUnknown, Refused, ServerError, Unavailable
from fencepost.port import script
from fencepost.testing import (
    Cell,
    Faults,
    Found,
    Play,
    PlayError,
    Sandbox,
    Scenario,
    ScratchServer,
    ServerState,
    SimPort,
    UndeclaredKey,
    expiry,
    explore,
    failover,
    flush_all,
    reexecute,
    replay,
    restart_empty,
    script_flush,
    tick,
)
from fencepost.testing.explorer.explore import load
from support.require import require
from support.servers.valkey import ServerProcess, find_binary

EXAMPLES = load(Path(__file__).parents[2] / "examples" / "explored.py")
CORRECT = ("cache_aside", "counter", "lock")
BROKEN = ("cache_aside_that_keeps_the_lease", "counter_that_counts_twice", "lock_for_ever")


INCR = script("-- incr: one more\n-- KEYS n\nreturn redis.call('INCR', KEYS[1])")
INCR_AGAIN = script(
    "-- incr: one more\n-- KEYS n\n-- resend: harmless, says this test\nreturn redis.call('INCR', KEYS[1])"
)


async def increments(io: SimPort) -> Any:
    return await io.run(INCR(("n",)))


async def reads_then_writes(io: SimPort) -> Any:
    seen = await io.run(commands.raw("GET", "n"))
    await io.run(commands.raw("SET", "n", int(seen or 0) + 1))


def counts_to(number: int) -> Callable[[Any], str | None]:
    return lambda view: None if view.value("n") == str(number) else f"n is {view.value('n')}"


# Graph search and re-execution


@pytest.mark.parametrize("name", CORRECT)
def test_searches_agree_on_final_states(name: str, scratch: ScratchServer) -> None:
    graph = explore(EXAMPLES[name](), server=scratch, endings=True).check()
    reexecuted = reexecute(EXAMPLES[name](), server=scratch, endings=True).check()
    assert graph.complete
    assert reexecuted.complete
    assert graph.endings == reexecuted.endings


@pytest.mark.parametrize("name", BROKEN)
def test_both_searches_find_violation(name: str, scratch: ScratchServer) -> None:
    graph = explore(EXAMPLES[name](), server=scratch)
    reexecuted = reexecute(EXAMPLES[name](), server=scratch)
    assert graph.finding is not None
    assert reexecuted.finding is not None
    # The breadth-first search finds a shortest schedule. Re-execution only minimises its own.
    assert len(graph.finding.schedule.split()) <= len(reexecuted.finding.schedule.split())


def test_sleep_sets_skip_schedules_but_keep_final_states(scratch: ScratchServer) -> None:
    reduced = reexecute(EXAMPLES["cache_aside"](), server=scratch, endings=True)
    every = reexecute(EXAMPLES["cache_aside"](), server=scratch, endings=True, reduce=False)
    assert reduced.endings == every.endings
    assert reduced.schedules < every.schedules / 3


@pytest.mark.parametrize("name", BROKEN)
def test_finding_replays_from_its_schedule(name: str, scratch: ScratchServer) -> None:
    finding = explore(EXAMPLES[name](), server=scratch).finding
    assert finding is not None
    for live in (False, True):
        again = replay(EXAMPLES[name](), finding.schedule, server=scratch, live=live)
        assert again.schedule == finding.schedule
        assert again.violation == finding.message
        with pytest.raises(Found) as raised:
            again.check()
        assert str(raised.value) == str(finding)


def test_the_shortest_schedule_of_a_late_publication(scratch: ScratchServer) -> None:
    finding = explore(EXAMPLES["cache_aside_that_keeps_the_lease"](), server=scratch).finding
    assert finding is not None
    assert finding.schedule == "a.claim a.get b.claim w.set w.invalidate a.publish"
    with pytest.raises(Found, match="an old value is left: 1"):
        explore(EXAMPLES["cache_aside_that_keeps_the_lease"](), server=scratch).check()


def test_play_accepts_explorer_schedule(scratch: ScratchServer) -> None:
    scenario = EXAMPLES["cache_aside_that_keeps_the_lease"]()
    scratch.empty()
    play = Play(scratch.port, **scenario.actors)
    play.run("a.claim a.get b.claim w.set w.invalidate a.publish")
    assert play.result("a") == b"PUBLISHED"
    play.close()


def test_play_injects_faults(scratch: ScratchServer) -> None:
    scratch.empty()
    play = Play(scratch.port, a=increments, b=increments, c=increments)
    play.run("a.incr!resent a.incr b.incr!dropped c.incr!lost")
    assert play.result("a") == 2
    for name in "bc":
        with pytest.raises(OutcomeUnknown):
            play.result(name)
    play.close()


def test_invalid_step_error_lists_enabled_steps(scratch: ScratchServer) -> None:
    with pytest.raises(PlayError, match=r"a.publish .*: a.claim, b.claim, w.set"):
        replay(EXAMPLES["cache_aside"](), "a.publish", server=scratch)


def test_a_star_runs_an_actor_to_its_end(scratch: ScratchServer) -> None:
    again = replay(EXAMPLES["cache_aside"](), "w.* a.* x.expire(value) b.claim", server=scratch)
    assert (
        again.check().schedule
        == "w.set w.invalidate a.claim a.get a.publish x.expire(value) b.claim"
    )
    assert again.view.value("{k}:lease") == "b.1"


def test_results_with_a_crashed_actor_can_be_pickled(scratch: ScratchServer) -> None:
    scenario = replace(EXAMPLES["cache_aside"](), crashes=frozenset("a"))
    results = dict(replay(scenario, "a.crash", server=scratch).view.results)
    assert repr(results["a"]) == "died"
    assert pickle.loads(pickle.dumps(results)) == results


# Search limits


def test_a_bound_is_reported(scratch: ScratchServer) -> None:
    report = explore(EXAMPLES["cache_aside"](), server=scratch, limit=20)
    assert report.bounded_by == "at most 20 states"
    assert not report.complete
    report = reexecute(EXAMPLES["cache_aside"](), server=scratch, limit=5)
    assert report.bounded_by == "at most 5 schedules"


@pytest.mark.parametrize("search", [explore, reexecute])
def test_check_fails_if_the_limit_hides_a_violation(scratch: ScratchServer, search: Any) -> None:
    scenario = EXAMPLES["cache_aside_that_keeps_the_lease"]()
    report = search(scenario, server=scratch, limit=1)
    with pytest.raises(AssertionError, match=r"incomplete \(at most 1 "):
        report.check()
    replace(report, is_cut_short=False).check()  # The negative control.
    with pytest.raises(Found):
        search(scenario, server=scratch).check()


def test_check_accepts_the_bounds_that_ask_for_a_sample(scratch: ScratchServer) -> None:
    scenario = EXAMPLES["cache_aside"]()
    assert not explore(scenario, server=scratch, limit=1, walks=2).check().complete
    assert not explore(replace(scenario, preemptions=0), server=scratch).check().complete


def test_random_walks_are_seeded_and_minimised(scratch: ScratchServer) -> None:
    reports = [
        explore(
            EXAMPLES["cache_aside_that_keeps_the_lease"](),
            server=scratch,
            limit=5,
            walks=500,
            seed=7,
        )
        for _ in range(2)
    ]
    assert [report.finding.schedule for report in reports if report.finding] == [
        reports[0].finding.schedule if reports[0].finding else ""
    ] * 2
    assert "seed 7" in reports[0].bounded_by
    assert reports[0].finding is not None
    schedule = reports[0].finding.schedule
    again = replay(EXAMPLES["cache_aside_that_keeps_the_lease"](), schedule, server=scratch)
    assert again.violation == reports[0].finding.message
    assert len(schedule.split()) <= 9


@pytest.mark.parametrize(("preemptions", "found"), [(0, False), (1, True)])
@pytest.mark.parametrize("search", [explore, reexecute])
def test_a_preemption_bound(
    search: Any, preemptions: int, found: bool, scratch: ScratchServer
) -> None:
    scenario = Scenario(
        actors={"a": reads_then_writes, "b": reads_then_writes},
        final=counts_to(2),
        preemptions=preemptions,
    )
    report = search(scenario, server=scratch)
    assert (report.finding is not None) == found
    assert f"at most {preemptions} preemptions" in report.bounded_by


def test_a_server_that_holds_keys_is_refused() -> None:
    require("valkey", find_binary("valkey") is not None)
    with ServerProcess("valkey") as server:
        with ScratchServer(server.url) as private:
            assert explore(EXAMPLES["counter"](), server=private).complete
        assert explore(EXAMPLES["counter"](), server=server.url).complete  # it was left empty
        filled = ScratchServer(server.url)
        Sandbox(filled.port).send(commands.raw("SET", "k", "v"))
        with pytest.raises(Refused, match="holds 1 keys"):
            ScratchServer(server.url)
        filled.close()


# Faults and violations


@pytest.mark.parametrize("search", [explore, reexecute])
@pytest.mark.parametrize(
    ("kind", "answers", "count"),
    [
        ("lost", {OutcomeUnknown}, {"1"}),
        ("dropped", {OutcomeUnknown}, {None}),
        ("cut", {Unavailable}, {None}),
        ("resent", {int}, {"2"}),
    ],
)
def test_each_fault(
    search: Any, kind: str, answers: set[type], count: set[str | None], scratch: ScratchServer
) -> None:
    seen = set()

    async def client(io: SimPort) -> Any:
        return await io.run(INCR_AGAIN(("n",)))

    def final(view: Any) -> None:
        seen.add((type(view.results["a"]), view.value("n")))

    scenario = Scenario(actors={"a": client}, faults=Faults(kinds=(kind,)), final=final)
    assert search(scenario, server=scratch).check().complete
    assert seen == {(int, "1"), *((answer, n) for answer in answers for n in count)}


def test_only_idempotent_calls_are_resent(scratch: ScratchServer) -> None:
    scenario = Scenario(
        actors={"a": increments}, faults=Faults(kinds=("resent",)), final=counts_to(1)
    )
    assert explore(scenario, server=scratch).check().complete


@pytest.mark.parametrize("search", [explore, reexecute])
def test_faults_apply_to_function_steps(search: Any, scratch: ScratchServer) -> None:
    source = Cell(0)

    async def saver(io: SimPort) -> None:
        await io.call(source.set, 1)

    scenario = Scenario(
        actors={"a": saver},
        cells=[source],
        faults=Faults(kinds=("lost",)),
        final=lambda view: None if source.state == 1 else f"not saved, and {view.results['a']!r}",
    )
    assert search(scenario, server=scratch).check().complete
    assert source.state == 0  # The search restores the initial value.


@pytest.mark.parametrize("search", [explore, reexecute])
def test_a_crash_at_every_step(search: Any, scratch: ScratchServer) -> None:
    outcomes = set()

    def final(view: Any) -> None:
        outcomes.add((repr(view.results["a"]), view.value("n")))

    scenario = Scenario(actors={"a": reads_then_writes}, crashes=frozenset("a"), final=final)
    assert search(scenario, server=scratch).check().complete
    assert outcomes == {("died", None), ("None", "1")}


@pytest.mark.parametrize("search", [explore, reexecute])
def test_deadlock_is_reported(search: Any, scratch: ScratchServer) -> None:
    async def waits(io: SimPort) -> None:
        await io.until(lambda view: view.value("n") == "2", "two")

    scenario = Scenario(actors={"a": increments, "b": waits})
    finding = search(scenario, server=scratch).finding
    assert finding is not None
    assert finding.message == "deadlock: b at two"
    larger = Scenario(actors={"a": increments, "b": waits, "c": increments})
    assert search(larger, server=scratch).check().complete


@pytest.mark.parametrize("search", [explore, reexecute])
def test_unexpected_exception_is_a_violation(search: Any, scratch: ScratchServer) -> None:
    async def fails(io: SimPort) -> None:
        if await io.run(INCR(("n",))) == 2:
            raise KeyError("two")

    finding = search(Scenario(actors={"a": fails, "b": increments}), server=scratch).finding
    assert finding is not None
    assert finding.message == "a raised KeyError: 'two'"
    assert finding.schedule == "b.incr a.incr"
    allowed = Scenario(actors={"a": fails, "b": increments}, allowed=(FencepostError, KeyError))
    assert search(allowed, server=scratch).check().complete


@pytest.mark.parametrize("search", [explore, reexecute])
def test_script_error_is_a_violation(search: Any, scratch: ScratchServer) -> None:
    """Otherwise a script that always fails would satisfy every invariant."""
    failing = script(
        "-- wrong: fails by indexing a missing value\n-- KEYS n\nreturn redis.call('GET', KEYS[1]).x"
    )

    async def runs(io: SimPort) -> None:
        await io.run(failing(("n",)))

    finding = search(Scenario(actors={"a": runs}), server=scratch).finding
    assert finding is not None
    assert "a raised ServerError" in finding.message
    assert "user_script:3:" in finding.message  # The line number refers to the unwrapped script.
    named = Scenario(actors={"a": runs}, allowed=(ServerError,))
    assert search(named, server=scratch).check().complete


@pytest.mark.parametrize("search", [explore, reexecute])
def test_await_outside_port_is_a_violation(search: Any, scratch: ScratchServer) -> None:
    async def yields(io: SimPort) -> None:
        await asyncio.sleep(0)
        await io.run(INCR(("n",)))

    finding = search(Scenario(actors={"a": yields}), server=scratch).finding
    assert finding is not None
    assert "TypeError" in finding.message


def test_nonterminating_scenario_is_incomplete(scratch: ScratchServer) -> None:
    async def polls(io: SimPort) -> None:
        while await io.run(commands.read("GET", "n")) is None:
            pass

    scenario = Scenario(actors={"a": polls}, final=lambda view: "never asked")
    report = explore(scenario, server=scratch)
    assert not report.complete
    with pytest.raises(AssertionError, match=r"incomplete \(no run terminates"):
        report.check()
    with pytest.raises(Refused, match="has not ended after"):
        reexecute(scenario, server=scratch)
    with_a_writer = Scenario(actors={"a": polls, "b": increments})
    assert explore(with_a_writer, server=scratch).check().complete


@pytest.mark.parametrize("search", [explore, reexecute])
def test_await_during_crash_is_a_violation(search: Any, scratch: ScratchServer) -> None:
    async def cleans_up(io: SimPort) -> None:
        try:
            await io.run(INCR(("n",)))
        finally:
            await io.run(INCR(("n",)))

    scenario = Scenario(actors={"a": cleans_up}, crashes=frozenset("a"))
    finding = search(scenario, server=scratch).finding
    assert finding is not None
    assert "a awaits" in finding.message


@pytest.mark.parametrize("search", [explore, reexecute])
def test_actors_interleave_within_a_batch(search: Any, scratch: ScratchServer) -> None:
    async def both(io: SimPort) -> Any:
        return await io.all([INCR(("n",)), INCR(("n",))])

    seen = set()

    def final(view: Any) -> None:
        seen.add(tuple(view.results["a"]))

    scenario = Scenario(actors={"a": both, "b": increments}, final=final)
    assert search(scenario, server=scratch).check().complete
    assert seen == {(1, 2), (1, 3), (2, 3)}


@pytest.mark.parametrize("search", [explore, reexecute])
def test_recovery_is_checked(search: Any, scratch: ScratchServer) -> None:
    async def repairs(io: SimPort) -> None:
        if not await io.run(commands.raw("EXISTS", "n")):
            await io.run(INCR(("n",)))

    def scenario(number: int) -> Scenario:
        return Scenario(actors={"a": increments}, heal=repairs, healed=counts_to(number))

    assert search(scenario(1), server=scratch).check().complete
    finding = search(scenario(2), server=scratch).finding
    assert finding is not None
    assert "recovery" in finding.message
    assert finding.message.endswith("n is 1")


# Sandbox and environment events


def test_sandbox_round_trips_each_key_type(scratch: ScratchServer) -> None:
    sandbox, state = Sandbox(scratch.port), ServerState()
    blob = bytes(range(256))
    for command in (
        ("SET", "string", blob),
        ("HSET", "hash", "b", "2", "a", blob),
        ("ZADD", "zset", 2.5, "b", 1, "a"),
        ("SADD", "set", "b", "a"),
        ("RPUSH", "list", "b", "a"),
        ("PEXPIRE", "list", 1000),
    ):
        _, state = sandbox.run(state, Call(command[0], command, lambda reply: reply))
    _, again = sandbox.run(state, commands.raw("PING"))
    assert again == state
    found = state.by_name()
    assert found["zset"].value == {"a": 1.0, "b": 2.5}
    assert found["set"].value == {"a", "b"}
    assert found["list"] == ("list", True, ["b", "a"])
    assert found["hash"].value["b"] == "2"
    reply, _ = sandbox.run(state, commands.raw("GET", "string"))
    assert reply == blob
    sandbox.send(sandbox.putting(state))
    assert tuple(sandbox.send(sandbox.reading)) == state.words


def test_a_script_sees_the_simulated_clock_and_server(scratch: ScratchServer) -> None:
    sees = script("""-- sees: return the time and server information
-- ARGV server
local info = redis.pcall('INFO', 'server')
return {redis.call('TIME'), info:match('run_id:(%x+)'), info:match('maxmemory_policy:([%w-]+)'), ARGV[1]}
""")
    state = ServerState(clock_ms=1_234_567, identity="c1:d1", greeted="c1:d1", policy="allkeys-lru")
    reply, _ = Sandbox(scratch.port).run(state, sees((), (SERVER,)))
    assert reply == [[b"1234", b"567000"], b"c1", b"allkeys-lru", b"c1:d1"]


def test_call_bound_to_old_server_fails_after_restart(scratch: ScratchServer) -> None:
    async def client(io: SimPort) -> Any:
        call = commands.raw("GET", "n")
        call.only = "a0:b0"
        return await io.run(call)

    seen = set()

    def final(view: Any) -> None:
        seen.add(type(view.results["a"]))

    scenario = Scenario(actors={"a": client}, environment={"x": restart_empty()}, final=final)
    assert explore(scenario, server=scratch).check().complete
    assert seen == {type(None), OtherServer}


@pytest.mark.parametrize(
    "body",
    [
        "return redis.call('GET', 'other')",
        "return redis.pcall('HSET', 'other', 'a', 'b')",
        "return redis.call('KEYS', '*')",
        "return server.call('DEL', KEYS[1], 'other')",
    ],
)
def test_a_key_that_was_not_declared_is_found(body: str, scratch: ScratchServer) -> None:
    call = script(f"-- peeks: uses an undeclared key\n-- KEYS n\n{body}")(("n",))
    with pytest.raises(UndeclaredKey, match="did not declare"):
        Sandbox(scratch.port).run(ServerState(), call)


def test_an_error_keeps_what_was_written_before_it(scratch: ScratchServer) -> None:
    half = script(
        "-- half: way\n-- KEYS n\nredis.call('SET', KEYS[1], 'x') return redis.call('INCR', KEYS[1])"
    )
    reply, state = Sandbox(scratch.port).run(ServerState(), half(("n",)))
    assert isinstance(reply, ServerError)
    assert "not an integer" in str(reply)
    assert state.by_name()["n"].value == "x"


def test_each_environment_event_occurs(scratch: ScratchServer) -> None:
    occurred = set()

    async def idles(io: SimPort) -> None:
        await io.sleep(1)

    def note(name: str, call: Any, value: Any) -> None:
        occurred.add(name)

    moves = {
        "expiry": expiry(),
        "flush": flush_all(),
        "restart": restart_empty(),
        "failover": failover(hidden=True),
        "tick": tick(timedelta(milliseconds=100)),
        "script": script_flush(),
    }
    labels = ("expire", "flushall", "restart", "replica_stops", "failover", "reconnect", "tick")
    scenario = Scenario(
        actors={"a": idles},
        environment=moves,
        setup=[("SET", "k", "v", "PX", "1000")],
        observe=dict.fromkeys((*labels, "script_flush"), note),
    )
    assert explore(scenario, server=scratch).check().complete
    assert occurred == set(moves)


def test_reexecution_survives_script_flush(scratch: ScratchServer) -> None:
    scenario = Scenario(
        actors={"a": increments, "b": increments},
        environment={"x": script_flush(2)},
        final=counts_to(2),
    )
    assert reexecute(scenario, server=scratch).check().complete


def test_reexecution_rejects_simulated_restart(scratch: ScratchServer) -> None:
    scenario = Scenario(actors={"a": increments}, environment={"x": restart_empty()})
    with pytest.raises(Refused, match="needs a simulated server"):
        reexecute(scenario, server=scratch)


def test_spawned_protocols_are_stepped_and_waited_for(scratch: ScratchServer) -> None:
    async def parent(io: SimPort) -> Any:
        task = io.spawn(reads_then_writes(io))
        await io.run(commands.raw("GET", "n"))
        await io.wait(task)
        return await io.run(commands.raw("GET", "n"))

    seen = set()

    def final(view: Any) -> None:
        seen.add(view.results["a"])

    scenario = Scenario(actors={"a": parent, "b": increments}, final=final)
    report = reexecute(scenario, server=scratch).check()
    assert report.complete
    assert seen == {b"1", b"2"}
    with pytest.raises(NotImplementedError, match="re-execution"):
        explore(scenario, server=scratch)


@pytest.mark.parametrize(
    "options",
    [
        {"actors": {"not a name": increments}},
        {"actors": {"a": increments}, "environment": {"a": expiry()}},
        {"actors": {"a": increments}, "crashes": frozenset("b")},
        {"actors": {"a": increments}, "heal": increments},
    ],
)
def test_invalid_scenario_is_rejected(options: dict[str, Any]) -> None:
    with pytest.raises(Refused):
        Scenario(**options)


def test_an_unknown_fault_is_refused() -> None:
    with pytest.raises(Refused, match="unknown faults melted"):
        Faults(kinds=("melted",))
