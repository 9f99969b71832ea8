"""A job queue, implemented with redis-py and with fencepost.

The baseline has a list of ready jobs, a hash of outcomes and an optional list of jobs in progress.
The job sends an email, which cannot be undone.
"""

import time
from typing import Any, ClassVar

from fencepost._core.keys import job_keys
from fencepost._core.port import run_sync
from fencepost.jobs import protocol
from fencepost.jobs.cron.expression import Cron
from fencepost.jobs.cron.schedule import Schedule, ScheduleState, enqueue_due
from fencepost.jobs.encoding.record import head, pack, pack_value, unpack_value
from fencepost.jobs.protocol import Ack, NewJob, QueueContext, WorkerIdentity
from fencepost.testing.lab.designs.base import Design
from fencepost.testing.lab.story import Check, Stage, Verdict, verdict
from fencepost.testing.sim.play import Play
from fencepost.testing.sim.port import SimPort
from fencepost.testing.sim.scenario import Actor

JOB = "welcome:ann"


class _QueueDesign(Design):
    """Records which workers have sent the email."""

    def __init__(self, stage: Stage) -> None:
        super().__init__(stage)
        self.sent: list[str] = []

    def send(self, sender: str) -> None:
        """The job runs and sends an email."""
        self.sent.append(sender)

    def expect_one_mail(self, success: str, twice: str, never: str) -> Check:
        """Return a check that the email was sent exactly once."""

        def check_result(play: Play) -> Verdict:
            failure = f"{twice}: by {' and by '.join(self.sent)}" if self.sent else never
            return verdict(len(self.sent) == 1, success, failure)

        return check_result


class BaselineQueue(_QueueDesign):
    """A list-based queue, which starts with one job if ``enqueued`` is true.

    A ``reliable`` queue keeps each job on the server until it has ended.
    """

    def __init__(self, stage: Stage, *, enqueued: bool = True, reliable: bool = False) -> None:
        super().__init__(stage)
        self.reliable = reliable
        self.ready, self.taken = (f"{stage.namespace}:{part}" for part in ("ready", "taken"))
        self.job, self.lock = (f"{stage.namespace}:{part}" for part in ("job", "lock"))
        if enqueued:
            self.redis.rpush(self.ready, JOB)

    def worker(self, name: str) -> Actor:
        """Return an actor that takes a job, runs it and records the outcome."""

        async def protocol(io: SimPort) -> None:
            job = await io.call(self.take if self.reliable else self.pop)
            if job is None:
                return
            await io.call(self.send, name)
            await io.call(self.end, f"sent by {name}")

        return protocol

    def pop(self) -> str | None:
        """LPOP ready. The job now exists only in the worker's memory."""
        job: str | None = self.redis.lpop(self.ready)
        return job

    def take(self) -> str | None:
        """LMOVE ready taken, so that the job can be recovered."""
        job: str | None = self.redis.lmove(self.ready, self.taken, "LEFT", "RIGHT")
        return job

    def end(self, outcome: str) -> None:
        """HSET job outcome, LREM taken"""
        self.redis.hset(self.job, "outcome", outcome)
        self.redis.lrem(self.taken, 0, JOB)

    def requeue(self) -> None:
        """Recovery requeues the job after a timeout: LMOVE taken ready."""
        self.redis.lmove(self.taken, self.ready, "LEFT", "LEFT")

    def scheduler(self, name: str, *, locks: bool = False) -> Actor:
        """Return an actor that enqueues the nightly job at 02:30."""

        async def protocol(io: SimPort) -> None:
            await io.call(self.is_due)
            if locks:
                while not await io.call(self.acquire):
                    await io.call(self.wait)
            await io.call(self.add, name)
            if locks:
                await io.call(self.release)

        return protocol

    def is_due(self) -> bool:
        """The local clock shows 02:30, and this process has not enqueued today's job."""
        return True

    def acquire(self) -> bool:
        """SET lock NX PX 30000"""
        return bool(self.redis.set(self.lock, "x", nx=True, px=30_000))

    def wait(self) -> None:
        """Wait for the lock."""

    def release(self) -> None:
        """DEL lock"""
        self.redis.delete(self.lock)

    def add(self, name: str) -> None:
        """RPUSH ready: the nightly job"""
        self.redis.rpush(self.ready, f"nightly of {name}")

    def drainer(self) -> Actor:
        """Return an actor that runs the ready jobs."""

        async def protocol(io: SimPort) -> None:
            for _ in range(2):
                job = await io.call(self.pop)
                if job is not None:
                    await io.call(self.send, job)

        return protocol

    def outcome(self) -> str:
        """Return the job's recorded outcome."""
        return str(self.redis.hget(self.job, "outcome") or "nothing")

    def picture(self) -> dict[str, str]:
        ready, taken = (self.redis.lrange(key, 0, -1) for key in (self.ready, self.taken))
        return {
            "ready": ", ".join(ready) or "∅",
            "taken": ", ".join(taken) or "∅",
            "outcome": self.outcome(),
            "mails": ", ".join(self.sent) or "∅",
        }


class FencepostQueue(_QueueDesign):
    """A fencepost queue, which starts with one job if ``enqueued`` is true."""

    notes: ClassVar[dict[str, str]] = {
        "time": "Read the server's clock with TIME.",
        "due_runs": "Compute the occurrences of 02:30 in New York since the last check.",
        "next_ms": "Compute the next occurrence.",
        "hset": "Confirm receipt of the claim before running the job.",
    }

    def __init__(self, stage: Stage, *, enqueued: bool = True) -> None:
        super().__init__(stage)
        self.queue = QueueContext("mail", job_keys(stage.namespace, "mail"))
        self.id = "welcome"
        self.record = head(20.0, 5, 3, "-", "-", 600.0) + pack("welcome", ("ann",), {}, 100)
        if enqueued:
            run_sync(protocol.add(stage.port, self.queue, [NewJob(self.id, "+0", self.record)]))

    def worker(self, name: str) -> Actor:
        """Return an actor that claims a job, runs it and acknowledges it."""

        async def work(io: SimPort) -> Any:
            identity, applied = WorkerIdentity(f"{name}:1"), ()
            answer: Any = await protocol.turn(io, self.queue, identity, 1, [])
            for claim in answer.claims:
                await io.run(protocol.confirm_call(self.queue, identity))
                await io.call(self.send, name)
                outcome = pack_value(f"sent by {name}", "")
                ack = Ack(claim.id, claim.epoch, "D", 600_000, outcome)
                last: Any = await protocol.turn(io, self.queue, identity, 0, [ack])
                applied = last.applied
            return applied

        return work

    def lapse(self) -> None:
        """The lease expires, because the worker has not renewed it for 20 seconds."""
        claimed = self.queue.keys.claimed
        for job in self.redis.zrange(claimed, 0, -1):
            self.redis.zadd(claimed, {job: 1}, xx=True)

    def scheduler(self) -> Actor:
        """Return an actor that checks the cron schedule after 02:30 in New York."""
        cron = Cron("30 2 * * *", "America/New_York")
        schedule = Schedule(name="nightly", cron=cron, record=self.record)
        mark_ms = int(time.time() * 1000) - 25 * 3_600_000  # At least one occurrence is due.

        async def work(io: SimPort) -> int:
            state = ScheduleState(schedule, mark_ms=mark_ms)
            await enqueue_due(io, self.queue, [state])
            return state.added

        return work

    def outcome(self) -> str:
        """Return the job's recorded outcome."""
        status = run_sync(protocol.status(self.stage.port, self.queue, self.id))
        if status.state == "done":
            return str(unpack_value(status.outcome))
        return f"{status.state} {status.counts.why}".strip()

    def picture(self) -> dict[str, str]:
        keys = self.queue.keys
        ready, claims = self.redis.zrange(keys.ready, 0, -1), self.redis.hgetall(keys.claims)
        claimed = [f"{job} by {text.split()[-1]}" for job, text in claims.items()]
        return {
            "ready": ", ".join(sorted(ready)) or "∅",
            "claims": ", ".join(sorted(claimed)) or "∅",
            "outcome": self.outcome(),
            "mails": ", ".join(self.sent) or "∅",
        }
