"""Change limits in rolling deployments under load, and compare each claim with the declarations.

The scripts, tasks and sorters are real. The test takes each step of each process in a seeded order,
and only the test advances the clock.
"""

import contextlib
import math
import random
from dataclasses import dataclass, field

import pytest

from fencepost._core.port import run_sync
from fencepost.jobs import ConcurrencyLimit, RateLimit
from fencepost.jobs.protocol import WorkerIdentity
from fencepost.jobs.worker import sorter
from support.explore import mutate
from support.worlds.jobs import CLOCKED, QueueDriver, ack_with

KEYS = [None, lambda host, user: host, lambda host, user: user]
TASKS = ("get", "put")
QUICK = range(6)


def key_of(limit, args):
    return limit.key(*args) if limit.key else ""


class Release:
    """A version of an application, whose two tasks share their limits."""

    def __init__(self, client, rng):
        concurrency = ConcurrencyLimit(rng.choice([1, 1, 3]), key=rng.choice(KEYS), name="api")
        rate = RateLimit(rng.randint(2, 5), rng.choice([2, 20]), key=rng.choice(KEYS), name="api")
        self.concurrency = rng.choice([concurrency] * 3 + [None])
        self.rate = rng.choice([rate, None])
        self.queue = client.jobs("x")
        options = {"concurrency": self.concurrency, "rate_limit": self.rate, "lease": 3600}
        for name in TASKS:
            self.queue.job(name=name, **options)(lambda host, user: None)


class Interrupted(Exception):
    pass


class InterruptedPort:
    """Ends a sorter's run after a number of requests, so that other steps meet its partial work."""

    def __init__(self, io):
        self.io, self.requests = io, math.inf

    async def run(self, call):
        self.requests -= 1
        if self.requests < 0:
            raise Interrupted
        return await self.io.run(call)


@dataclass
class Worker:
    release: Release
    identity: WorkerIdentity
    sorter: sorter.Sorter
    claims: list = field(default_factory=list)


class Site:
    def __init__(self, client, scripts, seed):
        self.client, self.rng = client, random.Random(seed)
        self.driver = QueueDriver(client, scripts)
        self.now, self.workers, self.number = 0, [], 0
        self.waiting, self.running, self.args, self.sent = {}, set(), {}, {}
        self.starts = []  # The time and the arguments of each start, and the release that ruled.
        self.releases = []
        self.port = InterruptedPort(self.driver.io)
        self.tick(1_800_000_000)
        self.releases.append(Release(client, self.rng))
        for _ in range(self.rng.choice([0, 6])):  # These jobs precede the first worker.
            self.advance(1 / 64)
            self.send()
        self.start_worker()

    def advance(self, seconds):
        self.now += seconds
        self.driver.set_clock(self.now)

    def tick(self, seconds=1):
        self.advance(seconds)
        for worker in self.workers:
            run_sync(worker.sorter.declare())

    def deploy(self):
        self.releases.append(Release(self.client, self.rng))
        self.start_worker()

    def start_worker(self):
        self.tick()
        self.number += 1
        release, name = self.releases[-1], f"w{self.number}"
        work = sorter.Sorter(self.port, self.driver.queue, release.queue.tasks, name)
        run_sync(work.declare())
        self.workers.append(Worker(release, WorkerIdentity(name), work))

    def stop_oldest_worker(self):
        if len(self.workers) > 1:
            worker = self.workers.pop(0)
            self.poll(worker, 0, [ack_with(claim, "B") for claim in worker.claims])

    def send(self):
        rng = self.rng
        release = rng.choice([worker.release for worker in self.workers] or self.releases)
        queue = rng.choice([self.client.jobs("x"), release.queue])
        for _ in range(rng.choice([1, 1, 8])):
            id, args = f"{rng.getrandbits(48):x}", (rng.choice("aaabc"), rng.choice("xyz"))
            self.driver.add(queue.task(rng.choice(TASKS)).named(id).message(*args).new)
            self.args[id], self.sent[id] = args, self.now
            self.waiting[id] = len(self.args)

    def sort(self):
        self.port.requests = self.rng.choice([math.inf, self.rng.randint(1, 30)])
        work = self.rng.choice(self.workers).sorter
        with contextlib.suppress(Interrupted):
            run_sync(work.sort())
        self.client.command("HDEL", self.driver.keys.rules, f"l{work._version}")  # Its lease ends.
        self.port.requests = math.inf

    def work(self):
        worker = self.rng.choice(self.workers)
        acks = [ack_with(claim, "D") for claim in worker.claims if self.rng.random() < 0.6]
        self.poll(worker, self.rng.randint(1, 4), acks)

    def poll(self, worker, slots, acks):
        for ack in acks:
            self.running.remove(ack.id)
            if ack.verdict == "B":
                self.waiting[ack.id] = (
                    None  # It keeps its time, but not its place in that millisecond.
                )
        reply = self.driver.turn(worker.identity, slots, *acks)
        worker.claims = [claim for claim in worker.claims if claim.id in self.running]
        for claim in reply.claims:
            self.check_claim(claim.id)
            worker.claims.append(claim)
        return reply

    def room(self, args, every_start=False):
        """Return whether the newest limits let a job start.

        Starts under another rate limit may or may not count. ``every_start`` counts all of them.
        """
        concurrency, rate = self.releases[-1].concurrency, self.releases[-1].rate
        if concurrency:
            keys = [key_of(concurrency, self.args[id]) for id in self.running]
            if keys.count(key_of(concurrency, args)) >= concurrency.limit:
                return False
        recent = [
            key_of(rate, started)
            for at, started, ruling in self.starts
            if rate and at > self.now - rate.per and (every_start or ruling is self.releases[-1])
        ]
        return not rate or recent.count(key_of(rate, args)) < rate.limit

    def check_claim(self, id):
        args, number = self.args[id], self.waiting.pop(id)
        assert self.room(args), "a limit was exceeded"
        limits = [
            limit for limit in (self.releases[-1].concurrency, self.releases[-1].rate) if limit
        ]
        if self.releases[-1].concurrency:
            assert not [
                other
                for other, earlier in self.waiting.items()
                if (earlier < number if earlier and number else self.sent[other] < self.sent[id])
                and all(key_of(limit, self.args[other]) == key_of(limit, args) for limit in limits)
            ], "a job overtook an earlier one of its key"
        self.running.add(id)
        self.starts.append((self.now, args, self.releases[-1]))

    def check_nobody_is_starved(self):
        worker = self.workers[-1]
        run_sync(worker.sorter.sort())
        while (reply := self.poll(worker, 50, [])).claims or reply.unsorted:
            assert not reply.unsorted or run_sync(worker.sorter.sort()), "jobs stay unsorted"
        starved = [id for id in self.waiting if self.room(self.args[id], every_start=True)]
        assert not starved, "a job waits although its limits have room"

    def run(self, steps):
        actions = {self.send: 5, self.work: 12, self.sort: 4, self.tick: 2, self.deploy: 1}
        actions |= {self.start_worker: 0.5, self.stop_oldest_worker: 2}
        actions |= {self.check_nobody_is_starved: 1}
        for action in self.rng.choices(list(actions), list(actions.values()), k=steps):
            self.advance(1 / 64)
            action()
        while self.waiting or self.running:
            self.tick(5)
            for worker in self.workers:
                self.poll(worker, 0, [ack_with(claim, "D") for claim in worker.claims])
            self.check_nobody_is_starved()
        self.tick(30)
        self.check_nobody_is_starved()
        assert self.client.command("ZRANGE", self.driver.keys.waiting, 0, -1) == []
        assert self.driver.remaining_keys() == {"clock"}


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(sorter, "_PAGE", 4)
    monkeypatch.setattr(sorter, "SCOUT_JOBS", 1)


@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=() if n in QUICK else pytest.mark.explore) for n in range(200)]
)
def test_limits_order_and_fairness_hold_through_deployments(client, seed):
    Site(client, CLOCKED, seed).run(200)


@pytest.mark.parametrize(
    ("script", "old", "new", "phrase"),
    [
        ("sort", "    move_share(q, id, counters_of(", "    -- (", "exceeded"),
        ("turn", "q.stamps[task] ~= stamp", "false", "exceeded"),
        ("add", "then slot = slot + 1 end", "then end", "overtook"),
        ("add", "if unsorted and", "if false and", "overtook"),
        ("unsorted", "if keyed then", "if false then", "have room"),
    ],
    ids=["running jobs", "stamps", "ties", "barrier", "periods"],
)
def test_model_needs_each_guard(client, script, old, new, phrase):
    def failure(seed):
        client.command("DEL", *QueueDriver(client).keys.all)
        try:
            Site(client, mutant, seed).run(200)
        except AssertionError as error:
            return str(error)
        return ""

    mutant = mutate(CLOCKED, script, old, new)
    assert any(phrase in failure(seed) for seed in range(20))
