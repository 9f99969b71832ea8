"""Chains whose worker dies or loses a reply at each of its calls, and whose server fails over."""

import asyncio
import contextlib
import itertools
import secrets
from collections import Counter
from types import SimpleNamespace

import pytest

from fencepost import AsyncClient, Client
from fencepost._core.aio import AsyncPort
from fencepost.errors import ClientClosed, OutcomeUnknown
from fencepost.jobs import PREVIOUS, protocol
from fencepost.jobs.chains import run, wake
from fencepost.jobs.chains.steps import Steps
from fencepost.jobs.encoding.record import pack_value
from fencepost.jobs.scripts import JobStatus
from fencepost.jobs.worker import chains, connections, loop
from fencepost.testing import AsyncDueJobs, DueJobs
from support.servers.proxy import Proxy
from support.servers.replicas import Pair
from support.until import TIMEOUT

CHANGES = {"turn", "add", "move", "replay"}
REPLAYS = 2


class Fault:
    """Lets the server apply one write of a worker, and then loses its reply or the whole worker."""

    def __init__(self, monkeypatch, kills):
        self.kills = kills
        self.writes_left = -1
        monkeypatch.setattr(connections, "AsyncPort", self.port)
        monkeypatch.setattr(wake, "ATTEMPT_WAIT", 0.01)  # The chain's worker may be the dead one.

    def port(self, run, run_all, server_ms):
        worker = SimpleNamespace(is_dead=False)

        async def send(function, *arguments):
            if worker.is_dead:
                raise ClientClosed("the worker has died")
            return await function(*arguments)

        async def run_one(call):
            reply = await send(run, call)
            is_idle_poll = call.verb == "turn" and not (reply.claims or reply.applied)
            if call.verb in CHANGES and not is_idle_poll:
                self.writes_left -= 1
                if self.writes_left == 0:
                    worker.is_dead = self.kills
                    raise OutcomeUnknown("the reply was lost")
            return reply

        return AsyncPort(run_one, lambda *arguments: send(run_all, *arguments), server_ms)


async def problems_of_one_run(client, concurrency):
    """Run a chain that fails twice and is replayed twice, and return the broken guarantees."""
    queue = client.jobs(secrets.token_hex(4), history=1000)
    done, problems, replays = set(), set(), 0

    @queue.job(retries=0, result_ttl=0)
    async def step(name, previous=None, after=()):
        if not done.issuperset(after):
            problems.add("early start")
        if name == "broken" and replays < REPLAYS:
            raise ValueError(name)
        done.add(name)
        return [name, previous]

    parts = [step.after(45).message("slow", after=["load"]), step.message("broken", PREVIOUS)]
    last = step.message("last", PREVIOUS, after=["slow", "broken"])
    chain = await queue.chain.send(step.message("load"), parts, last, on_failure=step.message("!"))
    jobs = AsyncDueJobs(queue, concurrency=concurrency)
    for _ in range(20):
        with contextlib.suppress(ClientClosed):
            await jobs.run_due()
        state = (await chain.status()).state
        if state == "done":
            break
        if state == "dead":
            replays += await queue.dead.replay(chain.id)
        else:
            with contextlib.suppress(ClientClosed):
                await jobs.advance(50)
    else:
        return {"no end"}
    if await chain.result() != ["last", [["slow", None], ["broken", ["load", None]]]]:
        problems.add("wrong result")
    lines = await client.command("LRANGE", queue.binding.context.keys.history, 0, -1)
    events = [line.decode().split()[:2] for line in lines]
    added = Counter(id for code, id in events if code == "A" and id != chain.id)
    failure_ids = [id for id in added.elements() if id[32:38] == "ffffff"]
    if max(added.values()) > 1:
        problems.add("sent twice")
    if len(failure_ids) != REPLAYS:
        problems.add("on_failure not once")
    if sum(code == "N" and id != chain.id for code, id in events) != REPLAYS:
        problems.add("step not replayed once")
    return problems


async def problems_at_each_write(client, fault):
    for number in itertools.count(1):
        fault.writes_left = number
        # A worker with one slot leaves the steps that it has just sent to its successor.
        yield await problems_of_one_run(client, concurrency=1 if fault.kills else 10)
        if fault.writes_left > 0:
            assert number > 25
            return


@pytest.mark.parametrize("kills", [True, False], ids=["killed", "lost reply"])
async def test_chain_is_right_after_a_fault_at_each_write(aclient, monkeypatch, kills):
    monkeypatch.setattr(protocol, "MAX_BATCH_BYTES", 1)  # Each write is as small as it can be.
    async for problems in problems_at_each_write(aclient, Fault(monkeypatch, kills)):
        assert not problems


def forget_results(monkeypatch):
    add_call = protocol.add_call
    monkeypatch.setattr(protocol, "add_call", lambda queue, jobs, **_: add_call(queue, jobs))


def use_new_failure_ids(monkeypatch):
    monkeypatch.setattr(
        run, "failure_id", lambda prefix, _: f"{prefix}ffffff{secrets.token_hex(3)}"
    )


def trust_the_last_step(monkeypatch):
    states = Steps.states

    async def guess(self, steps):
        done = JobStatus("done", outcome=pack_value(None, ""))
        return [
            done if each.state in ("due", "dead") else each for each in await states(self, steps)
        ]

    monkeypatch.setattr(Steps, "states", guess)


def sleep_until_woken(monkeypatch):
    monkeypatch.setattr(run, "MIN_WAIT", 10**6)
    monkeypatch.setattr(run, "MAX_WAIT", 10**6)


def replay_every_dead_step(monkeypatch):
    replay_steps = run.Run._replay_steps

    async def replay_all(self, steps):
        self._update(died_ms=2**60)
        return await replay_steps(self, steps)

    monkeypatch.setattr(run.Run, "_replay_steps", replay_all)


def split_position_and_outcome(monkeypatch):
    monkeypatch.setattr(protocol, "MAX_BATCH_BYTES", 1)
    monkeypatch.setattr(loop, "Verdict", SimpleNamespace(AMENDED=None))


CONTROLS = {
    forget_results: "sent twice",
    use_new_failure_ids: "on_failure not once",
    trust_the_last_step: "early start",
    sleep_until_woken: "no end",
    replay_every_dead_step: "step not replayed once",
    split_position_and_outcome: "step not replayed once",
}


@pytest.mark.parametrize("weaken", CONTROLS)
async def test_control_breaks_its_guarantee(aclient, monkeypatch, weaken):
    weaken(monkeypatch)
    runs = problems_at_each_write(aclient, Fault(monkeypatch, kills=True))
    async with contextlib.aclosing(runs):
        async for problems in runs:
            if CONTROLS[weaken] in problems:
                return
    pytest.fail(f"no run had the problem {CONTROLS[weaken]!r}")


def test_sender_needs_one_write_and_survives_its_lost_reply(server, namespace):
    with Proxy(server) as proxy, Client.from_url(proxy.url, namespace=namespace) as client:
        queue, ran = client.jobs("work"), []
        note = queue.job(name="note")(lambda n: ran.append(n))
        note.send("loads the script")
        before = len(proxy.requests)
        queue.chain.send([note.message(n) for n in range(1000)], note.message("last"))
        assert len(proxy.requests) == before + 1  # A sender that dies leaves all or nothing.
        queue.purge()

        proxy.fault("reply", "EVALSHA", "cut")
        assert queue.chain.send(note.message(1), note.message(2)).verdict == "kept"
        DueJobs(queue).run_due()
        assert ran == [1, 2]


@pytest.mark.parametrize("wakes_itself", [True, False], ids=["safe", "control"])
async def test_chain_ends_after_a_failover_has_lost_its_progress(monkeypatch, wakes_itself):
    if not wakes_itself:
        sleep_until_woken(monkeypatch)
    ran = []

    async def wake_without_replica(*arguments):
        if ran == ["a"]:
            await asyncio.to_thread(pair.caught_up)
            await asyncio.to_thread(pair.fall_behind)
        return await wake.wake(*arguments)

    monkeypatch.setattr(chains, "wake", wake_without_replica)
    with Pair() as pair:
        async with AsyncClient.from_url(pair.url, timeout=TIMEOUT) as client:
            queue = client.jobs("work")

            @queue.job()
            async def append(letter, text=""):
                ran.append(letter)
                return text + letter

            last = append.after(60).message("c", PREVIOUS)
            stages = (append.message("a"), append.message("b", PREVIOUS), last)
            chain = await queue.chain.named("letters").send(*stages)  # Only wake() makes it due.
            await AsyncDueJobs(queue, concurrency=1).run_due()
            assert ran == ["a", "b"]
            await asyncio.to_thread(pair.fail_over)
            await protocol.retrying(client.port, queue.count, protocol.is_transient)
            await AsyncDueJobs(queue).advance(minutes=6)
            if wakes_itself:
                assert (ran, await chain.result()) == (["a", "b", "b", "c"], "abc")
            else:
                assert (await chain.status()).state == "due"
