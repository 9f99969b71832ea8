"""A worker reports its result after its job has been reassigned."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fencepost._core import commands
from fencepost._core.keys import job_keys
from fencepost._core.port import run_sync
from fencepost.jobs import protocol
from fencepost.jobs.protocol import Ack, NewJob, QueueContext, WorkerIdentity
from fencepost.jobs.record import head, pack
from fencepost.jobs.scripts import JobStatus, PollResult
from fencepost.testing.lab.designs.base import Design
from fencepost.testing.lab.peers import queues
from fencepost.testing.lab.story import Column, Scene, Story, Verdict

if TYPE_CHECKING:
    from fencepost.testing.lab.stage import Stage
    from fencepost.testing.sim.play import Play
    from fencepost.testing.sim.port import SimPort
    from fencepost.testing.sim.scenario import Actor

SUCCEEDED, FAILED = "done", "failed: it took too long"


class _BaselineQueue(Design):
    """A list-based queue. With ``checks_owner``, workers check ownership before reporting."""

    def __init__(self, stage: Stage, checks_owner: bool) -> None:
        self.redis = stage.redis
        self.checks_owner = checks_owner
        self.queue, self.running, self.owner, self.outcome = (
            f"{stage.namespace}:{part}" for part in ("queue", "running", "owner", "outcome")
        )
        self.redis.rpush(self.queue, "job")

    def take(self, name: str) -> None:
        """LMOVE the job to the running list and SET its owner."""
        if self.redis.lmove(self.queue, self.running, "LEFT", "RIGHT"):
            self.redis.set(self.owner, name)

    def owns(self, name: str) -> bool:
        """GET the job's owner."""
        return bool(self.redis.get(self.owner) == name)

    def report(self, outcome: str) -> None:
        """SET the job's outcome."""
        self.redis.set(self.outcome, outcome)

    def ack(self) -> None:
        """LREM the job from the running list."""
        self.redis.lrem(self.running, 1, "job")

    def lease_ends(self) -> None:
        """The first worker times out, and recovery requeues the job."""
        self.redis.lmove(self.running, self.queue, "LEFT", "RIGHT")
        self.redis.delete(self.owner)

    def worker(self, outcome: str) -> Actor:
        async def work(io: SimPort) -> None:
            await io.call(self.take, io.name)
            if not self.checks_owner or await io.call(self.owns, io.name):
                await io.call(self.report, outcome)
                await io.call(self.ack)

        return work

    def scene(self) -> Scene:
        return Scene(
            actors={
                "first": self.worker(FAILED),
                "second": self.worker(SUCCEEDED),
                "world": self.steps("lease_ends"),
            },
            picture=self.picture,
            verdict=lambda play: _check_outcome(self.redis.get(self.outcome)),
        )

    def picture(self) -> dict[str, str]:
        return {
            "queue": " ".join(self.redis.lrange(self.queue, 0, -1)) or "∅",
            "running": " ".join(self.redis.lrange(self.running, 0, -1)) or "∅",
            "owner": self.redis.get(self.owner) or "nobody",
            "outcome": self.redis.get(self.outcome) or "none yet",
        }


class _FencepostQueue(Design):
    """One job in a fencepost queue."""

    def __init__(self, stage: Stage) -> None:
        self.port = stage.port
        self.queue = QueueContext("mail", job_keys(stage.namespace, "mail"))
        record = head(20, 5, 3, "-", "-", 600) + pack("job", (), {}, 100)
        run_sync(protocol.add(self.port, self.queue, [NewJob("job", "+0", record, kept=True)]))

    def worker(self, verdict: str) -> Actor:
        async def work(io: SimPort) -> str:
            identity = WorkerIdentity(io.name)
            answer = await protocol.turn(io, self.queue, identity, 1, [])
            claims = answer.claims if isinstance(answer, PollResult) else ()
            retention_ms = 600_000 if verdict == "D" else 0
            acks = [Ack(claim.id, claim.epoch, verdict, retention_ms, b"\xc0") for claim in claims]
            answer = await protocol.turn(io, self.queue, identity, 0, acks)
            counted = isinstance(answer, PollResult) and all(answer.applied)
            return "counted" if counted else "refused"

        return work

    def lease_ends(self) -> None:
        """The first worker's lease expires."""
        expire = commands.raw("ZADD", self.queue.keys.claimed, "XX", 1, "job")
        run_sync(self.port.run(expire))

    def scene(self) -> Scene:
        def verdict(play: Play) -> Verdict:
            result = _check_outcome(
                SUCCEEDED if self._status().state == "done" else self._status().state
            )
            late = play.result("first")
            return Verdict(
                result.holds and late == "refused",
                f"{result.text}; the late acknowledgement was {late}",
            )

        return Scene(
            actors={
                "first": self.worker("X"),
                "second": self.worker("D"),
                "world": self.steps("lease_ends"),
            },
            picture=self.picture,
            verdict=verdict,
        )

    def _status(self) -> JobStatus:
        return run_sync(protocol.status(self.port, self.queue, "job"))

    def picture(self) -> dict[str, str]:
        status = self._status()
        return {
            "job": status.state,
            "claim": f"epoch {status.epoch} of {status.worker}" if status.epoch else "none",
        }


def _peer(stage: Stage, library: str) -> Scene:
    design = queues.PeerQueue(stage, library)
    return design.scene(
        lambda: _check_outcome(design.outcome),
        first=design.worker("it took too long"),
        second=design.worker(),
        world=design.world(),
    )


def _check_outcome(outcome: str | None) -> Verdict:
    if outcome == SUCCEEDED:
        return Verdict(True, "the job keeps the result of its current owner")
    return Verdict(
        False, f"the job succeeded, but its former owner overwrote the result with {outcome!r}"
    )


STORY = Story(
    name="late-ack",
    title="A stalled worker acknowledges a reassigned job",
    sense=(
        "A worker pauses for longer than its lease, and another worker completes the job. The "
        "first worker resumes and overwrites the success with a failure. Checking ownership first"
        " does not help, because the pause can follow the check."
    ),
    columns=(
        Column(
            name="list",
            kind="usual",
            title="a list of running jobs, and LREM",
            by="redis-py",
            schedule="first.take world.lease_ends second.take second.report second.ack first.report first.ack",
            scene=lambda stage: _BaselineQueue(stage, checks_owner=False).scene(),
        ),
        Column(
            name="asks",
            kind="fix",
            title="check ownership, then report",
            by="redis-py",
            schedule="first.take first.owns world.lease_ends second.take second.owns second.report second.ack "
            "first.report first.ack",
            scene=lambda stage: _BaselineQueue(stage, checks_owner=True).scene(),
        ),
        Column(
            name="fencepost",
            kind="ours",
            title="each acknowledgement carries its claim's epoch",
            by="fencepost",
            schedule="first.turn world.lease_ends second.turn second.turn first.turn",
            scene=lambda stage: _FencepostQueue(stage).scene(),
        ),
    ),
    peers=queues.columns("first.take world.lease_ends second.take second.end first.end", _peer),
)
