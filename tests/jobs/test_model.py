"""Compare the real scripts with a model of the queue, under random operations.

The scripts read their time from a key, so that only the test advances the clock.
"""

from __future__ import annotations

import dataclasses
import secrets
from collections.abc import Callable
from typing import Any, ClassVar

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from fencepost import Client
from fencepost._core.port import run_sync
from fencepost.jobs import protocol
from fencepost.jobs.protocol import Ack, WorkerIdentity
from fencepost.jobs.scripts import Claim, PollResult, Scripts
from support.explore import mutate
from support.worlds.jobs import CLOCKED, QueueDriver, keys_of, make_job

MINUTE = 60_000
WINDOWS = st.sampled_from(["-", "r", "p", "p"])
LEASE = 90.0  # The lease outlasts one minute of model time, but not two.
JOBS = st.sampled_from(["1", "2", "3", "4"])
WORKERS = st.sampled_from(["a", "b"])
CRASHES = 2


@dataclasses.dataclass
class Job:
    """A job's state in the model."""

    due: int
    priority: int
    window: str
    key: str
    state: str = "waits"
    epoch: int = 0
    worker: str = ""
    turn: int = 0
    lease_expiry: float = 0
    tries: int = 0
    crashes: int = 0
    unseen: int = 0
    retrying: bool = False
    lease: float = 2
    max_crashes: int = CRASHES


@dataclasses.dataclass
class Worker:
    identity: WorkerIdentity
    confirmed: int = 0
    claims: list[Claim] = dataclasses.field(default_factory=list)
    last: Any = None


class QueueModel(RuleBasedStateMachine):
    """Each rule is an action of a sender, a worker, an operator or the clock."""

    url = ""
    scripts: Scripts = CLOCKED

    def __init__(self) -> None:
        super().__init__()
        self.client = Client.from_url(self.url, namespace=f"m{secrets.token_hex(5)}")
        self.driver = QueueDriver(self.client, self.scripts)
        self.now = 0
        self.clock = self.driver.keys.due.rpartition(":")[0] + ":clock"
        self.client.command("SET", self.clock, 1_800_000_000)
        self.jobs: dict[str, Job] = {}
        self.holders: dict[str, str] = {}
        self.epoch = 0
        self.workers = {name: Worker(WorkerIdentity(name)) for name in ("a", "b")}

    def teardown(self) -> None:
        self.client.command("DEL", self.clock, *keys_of(self.client))  # all in one slot
        self.client.close()

    # -- senders and operators

    @initialize(windows=st.lists(WINDOWS, min_size=3, max_size=3), first=st.integers(0, 1))
    def begin(self, windows: list[str], first: int) -> None:
        """Start with some jobs, because random steps alone rarely build up a queue."""
        for n, window in enumerate(windows):
            self.add(str(n + 1), first * n, 5, window)

    @rule(
        id=JOBS,
        minutes=st.integers(0, 2),
        priority=st.integers(4, 6),
        window=WINDOWS,
        moves=st.booleans(),
    )
    def add(self, id: str, minutes: int, priority: int, window: str, moves: bool = False) -> None:
        key = "-" if window == "-" else f"k{window}"
        [(verdict, stored_id)] = self.driver.add(
            make_job(
                id,
                f"+{minutes * MINUTE}",
                lease=LEASE,
                priority=priority,
                window=window,
                key=key,
                crashes=CRASHES,
                result_ttl=0,
                moves=moves,
            )
        )
        if id in self.jobs and self.jobs[id].state == "dead":
            assert (verdict, stored_id) == ("dead", id)
            return
        holder = self.holders.get(key, id) if window != "-" else id
        asks_for_new_work = moves or window == "p"  # Otherwise it is a duplicate of the same call.
        if holder != id and asks_for_new_work and id not in self.jobs:
            old = self.jobs[holder]
            if old.retrying and old.state == "waits":  # It becomes the notice of its replacement.
                self.jobs[holder] = Job(self.now, 0, "-", "-", lease=0.5, max_crashes=3)
                holder = id
        if holder != id:
            assert stored_id == holder
            runs = self.jobs[holder].state == "runs"
            assert verdict == ("running" if runs else "moved" if moves else "kept")
            if verdict == "moved":
                self.jobs[holder] = Job(self.now + minutes, priority, window, key)
        elif id in self.jobs:
            assert (verdict, stored_id) == ("kept", id)
        else:
            assert (verdict, stored_id) == ("created", id)
            self.jobs[id] = Job(self.now + minutes, priority, window, key)
            if window != "-":
                self.holders[key] = id

    @rule(id=JOBS, running=st.booleans())
    def cancel(self, id: str, running: bool) -> None:
        reply = run_sync(protocol.cancel(self.driver.io, self.driver.queue, id, running)).value
        job = self.jobs.get(id)
        if job is None:
            assert reply == "gone"
        elif job.state == "runs":
            assert reply == ("stopped" if running else "running")
            if running:
                self._remove(id)
        else:
            assert reply == "cancelled"
            self._remove(id)

    @rule(id=JOBS, minutes=st.integers(0, 3))
    def move(self, id: str, minutes: int) -> None:
        call = protocol.move(self.driver.io, self.driver.queue, id, f"+{minutes * MINUTE}")
        moved = run_sync(call)
        job = self.jobs.get(id)
        assert moved == (job is not None and job.state == "waits")
        if moved and job is not None:
            job.due = self.now + minutes

    @rule(id=JOBS)
    def replay(self, id: str) -> None:
        revived = run_sync(protocol.replay(self.driver.io, self.driver.queue, [id]))
        job = self.jobs.get(id)
        assert revived == (job is not None and job.state == "dead")
        if revived and job is not None:
            job.state, job.due = "waits", self.now
            job.tries = job.crashes = job.unseen = 0
            if job.window != "-":
                self.holders.setdefault(job.key, id)

    # -- time

    @rule(minutes=st.integers(1, 2))
    def advance_clock(self, minutes: int) -> None:
        self.client.command("INCRBY", self.clock, minutes * 60)
        self.now += minutes

    # -- workers

    turns: ClassVar[dict[str, Any]] = {
        "name": WORKERS,
        "room": st.sampled_from([0, 1, 2, 3, 3]),
        "verdicts": st.lists(st.sampled_from("DRRSBX"), max_size=3),
        "minutes": st.integers(0, 2),
        "lost": st.booleans(),
    }

    def turn(self, name: str, room: int, verdicts: list[str], minutes: int, lost: bool) -> None:
        """Acknowledge some of the worker's claims, which may be stale, and claim more jobs."""
        worker = self.workers[name]
        acks = []
        for verdict, claim in zip(verdicts, worker.claims, strict=False):
            number = minutes * MINUTE if verdict in "RS" else 0
            acks.append(Ack(claim.id, claim.epoch, verdict, number, "no"))
        worker.claims = worker.claims[len(acks) :]
        call = protocol.poll_call(self.driver.queue, worker.identity, room, acks)
        reply = self.driver.run(call)
        assert isinstance(reply, PollResult)
        if lost:  # The reply was lost, so the poll is sent again.
            again = self.driver.run(call)
            assert (again.applied, again.claims) == (reply.applied, reply.claims)
        worker.confirmed = max(worker.confirmed, worker.identity.turn)
        worker.identity.turn += 1
        for ack, applied in zip(acks, reply.applied, strict=True):
            assert applied == self._end(ack, minutes)
        self._reclaim()
        self._check_claims(worker, room, reply.claims)

    # Rules are equally likely, so repeating this one makes polls more frequent.
    poll = rule(**turns)(turn)
    poll_2 = rule(**turns)(turn)
    poll_3 = rule(**turns)(turn)

    def _end(self, ack: Ack, minutes: int) -> bool:
        job = self.jobs.get(ack.id)
        if job is None or job.state != "runs" or job.epoch != ack.epoch:
            return False
        if ack.verdict == "D":
            self._remove(ack.id)
            return True
        job.retrying = ack.verdict == "R"
        if ack.verdict in "RX":
            job.tries += 1
        if ack.verdict == "X":
            self._dead_letter(ack.id)
        else:
            job.state = "waits"
            job.due = self.now + (minutes if ack.verdict in "RS" else 0)
            self._restore_unique_key(ack.id)
        return True

    def _reclaim(self) -> None:
        # The earliest lease is reclaimed first, and wins a contested unique key.
        for id, job in sorted(self.jobs.items(), key=lambda item: (item[1].lease_expiry, item[0])):
            if job.state == "runs" and job.lease_expiry <= self.now:
                job.retrying = False
                if self.workers[job.worker].confirmed >= job.turn:
                    job.crashes += 1
                else:
                    job.unseen += 1
                if job.crashes >= job.max_crashes or job.unseen >= 10:
                    self._dead_letter(id)
                else:
                    job.state, job.due = "waits", self.now
                    self._restore_unique_key(id)

    def _check_claims(self, worker: Worker, room: int, claims: tuple[Claim, ...]) -> None:
        free = {
            id: job for id, job in self.jobs.items() if job.state == "waits" and job.due <= self.now
        }
        assert len(claims) == min(room, len(free))
        taken = [claim.id for claim in claims]
        assert set(taken) <= free.keys()
        order = [free[id].priority for id in taken]
        assert order == sorted(order)
        left = [job.priority for id, job in free.items() if id not in taken]
        assert not left or not order or max(order) <= min(left)
        for claim in claims:
            job = self.jobs[claim.id]
            assert claim.epoch > self.epoch
            counts = claim.counts
            assert (counts.tries, counts.crashes, counts.unseen) == (
                job.tries,
                job.crashes,
                job.unseen,
            )
            self.epoch = job.epoch = claim.epoch
            job.state, job.worker, job.turn = "runs", worker.identity.name, worker.identity.turn
            job.lease_expiry = self.now + job.lease
            if job.window == "p" and self.holders.get(job.key) == claim.id:
                del self.holders[job.key]
            worker.claims.append(claim)

    @rule(name=WORKERS)
    @precondition(lambda self: any(item.claims for item in self.workers.values()))
    def renew(self, name: str) -> None:
        worker = self.workers[name]
        held = [(claim.id, claim.epoch, LEASE) for claim in worker.claims]
        if not held:
            return
        codes = run_sync(protocol.renew(self.driver.io, self.driver.queue, worker.identity, held))
        worker.confirmed = max(worker.confirmed, worker.identity.turn)
        for claim, code in zip(worker.claims, codes, strict=True):
            job = self.jobs.get(claim.id)
            valid = job is not None and job.state == "runs" and job.epoch == claim.epoch
            assert code == ("R" if valid else "L")
            if valid and job is not None:
                job.lease_expiry = self.now + 2

    # -- State transitions

    def _remove(self, id: str) -> None:
        job = self.jobs.pop(id)
        if self.holders.get(job.key) == id:
            del self.holders[job.key]

    def _dead_letter(self, id: str) -> None:
        job = self.jobs[id]
        job.state = "dead"
        if self.holders.get(job.key) == id:
            del self.holders[job.key]

    def _restore_unique_key(self, id: str) -> None:
        job = self.jobs[id]
        if job.window == "p":
            self.holders.setdefault(job.key, id)

    @invariant()
    def stats(self) -> None:
        stats = run_sync(protocol.count(self.driver.io, self.driver.queue))
        states = [job.state for job in self.jobs.values()]
        assert stats.ready + stats.due == states.count("waits")
        assert stats.running == states.count("runs")
        assert stats.dead == states.count("dead")
        unique = self.client.command("HGETALL", self.driver.keys.unique)
        assert {key.decode(): id.decode() for key, id in unique.items()} == self.holders


def _machine(url: str, scripts: Scripts) -> type[QueueModel]:
    class Machine(QueueModel):
        pass

    Machine.url, Machine.scripts = url, scripts
    return Machine


def _check(url: str, examples: int, steps: int, derandomize: bool = False) -> None:
    run_state_machine_as_test(  # type: ignore[no-untyped-call]
        _machine(url, CLOCKED),
        settings=settings(
            max_examples=examples,
            stateful_step_count=steps,
            deadline=None,
            derandomize=derandomize,
            database=None,
            print_blob=False,
            suppress_health_check=list(HealthCheck),
        ),
    )


def test_queue_matches_its_model(server_url: str) -> None:
    _check(server_url, 25, 30, derandomize=True)


@pytest.mark.explore
@pytest.mark.timeout(3600)
def test_queue_matches_its_model_in_long_runs(server_url: str) -> None:
    _check(server_url, 2000, 60)


KEEPS_NO_KEY = mutate(CLOCKED, "turn", "regain_key(q, id, window, key)\n  if verdict", "if verdict")
KEEPS_FAILURE_COUNTS = mutate(CLOCKED, "replay", "redis.call('HDEL', q.counts, id)\n", "")


def _failed_and_waits(model: QueueModel) -> None:
    model.begin(windows=["p", "-", "-"], first=0)
    model.turn("b", 1, [], 0, False)
    model.turn("b", 0, ["R"], 0, False)
    model.stats()


def _died_and_replayed(model: QueueModel) -> None:
    model.begin(windows=["-", "-", "-"], first=0)
    model.turn("a", 1, [], 0, False)
    model.turn("a", 0, ["X"], 0, False)
    model.replay("1")
    model.turn("b", 3, [], 0, True)


@pytest.mark.parametrize(
    ("scripts", "scenario"),
    [
        pytest.param(KEEPS_NO_KEY, _failed_and_waits, id="retry does not restore the unique key"),
        pytest.param(
            KEEPS_FAILURE_COUNTS, _died_and_replayed, id="replay keeps the failure counts"
        ),
    ],
)
def test_model_detects_mutants(
    server_url: str, scripts: Scripts, scenario: Callable[[QueueModel], None]
) -> None:
    for used in (CLOCKED, scripts):
        model = _machine(server_url, used)()
        try:
            if used is CLOCKED:
                scenario(model)
            else:
                with pytest.raises(AssertionError):
                    scenario(model)
        finally:
            model.teardown()
