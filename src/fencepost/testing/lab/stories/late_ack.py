"""A worker reports its result after its job has been reassigned."""

from __future__ import annotations

from fencepost._core.keys import job_keys
from fencepost._core.port import run_sync
from fencepost.jobs import protocol
from fencepost.jobs.encoding.record import head, pack
from fencepost.jobs.protocol import Ack, NewJob, QueueContext, WorkerIdentity
from fencepost.jobs.scripts import JobStatus, PollResult
from fencepost.testing.lab.designs.base import Design
from fencepost.testing.lab.peers import queues
from fencepost.testing.lab.stage import Stage
from fencepost.testing.lab.story import Scene, Story, Verdict, fix, ours, usual, verdict
from fencepost.testing.sim.play import Play
from fencepost.testing.sim.port import SimPort
from fencepost.testing.sim.scenario import Actor

SUCCEEDED, FAILED = "done", "failed: it took too long"


class _BaselineQueue(Design):
    """A list-based queue. With ``checks_owner``, workers check ownership before reporting."""

    def __init__(self, stage: Stage, checks_owner: bool) -> None:
        super().__init__(stage)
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

    def check_result(self, play: Play) -> Verdict:
        return _check_outcome(self.redis.get(self.outcome))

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
        super().__init__(stage)
        self.port = stage.port
        self.queue = QueueContext("mail", job_keys(stage.namespace, "mail"))
        record = head(20, 5, 3, "-", "-", 600) + pack("job", (), {}, 100)
        run_sync(protocol.add(self.port, self.queue, [NewJob("job", "+0", record, kept=True)]))

    def worker(self, outcome: str) -> Actor:
        code, retention_ms = ("D", 600_000) if outcome == SUCCEEDED else ("X", 0)

        async def work(io: SimPort) -> str:
            identity = WorkerIdentity(io.name)
            answer = await protocol.turn(io, self.queue, identity, 1, [])
            claims = answer.claims if isinstance(answer, PollResult) else ()
            acks = [Ack(claim.id, claim.epoch, code, retention_ms, b"\xc0") for claim in claims]
            answer = await protocol.turn(io, self.queue, identity, 0, acks)
            counted = isinstance(answer, PollResult) and all(answer.applied)
            return "counted" if counted else "refused"

        return work

    def lease_ends(self) -> None:
        """The first worker's lease expires."""
        self.redis.zadd(self.queue.keys.claimed, {"job": 1}, xx=True)

    def check_result(self, play: Play) -> Verdict:
        result, late = _check_outcome(self._status().state), play.result("first")
        text = f"{result.text}; the late acknowledgement was {late}"
        return Verdict(result.holds and late == "refused", text)

    def _status(self) -> JobStatus:
        return run_sync(protocol.status(self.port, self.queue, "job"))

    def picture(self) -> dict[str, str]:
        status = self._status()
        return {
            "job": status.state,
            "claim": f"epoch {status.epoch} of {status.worker}" if status.epoch else "none",
        }


def _scene(design: _BaselineQueue | _FencepostQueue) -> Scene:
    first, second = design.worker(FAILED), design.worker(SUCCEEDED)
    world = design.steps("lease_ends")
    return design.scene(design.check_result, first=first, second=second, world=world)


def _peer(design: queues.PeerQueue) -> Scene:
    return design.scene(
        lambda play: _check_outcome(design.outcome),
        first=design.worker("it took too long"),
        second=design.worker(),
        world=design.steps("lease_ends"),
    )


def _check_outcome(outcome: str | None) -> Verdict:
    failure = f"the job succeeded, but its former owner overwrote the result with {outcome!r}"
    return verdict(outcome == SUCCEEDED, "the job keeps the result of its current owner", failure)


STORY = Story(
    name="late-ack",
    title="A stalled worker acknowledges a reassigned job",
    sense=(
        "A worker pauses for longer than its lease, and another worker completes the job. The "
        "first worker resumes and overwrites the success with a failure. Checking ownership first"
        " does not help, because the pause can follow the check."
    ),
    columns=(
        usual(
            name="list",
            title="a list of running jobs, and LREM",
            schedule="first.take world.lease_ends second.take second.report second.ack first.report first.ack",
            scene=lambda stage: _scene(_BaselineQueue(stage, checks_owner=False)),
        ),
        fix(
            name="asks",
            title="check ownership, then report",
            schedule="first.take first.owns world.lease_ends second.take second.owns second.report second.ack "
            "first.report first.ack",
            scene=lambda stage: _scene(_BaselineQueue(stage, checks_owner=True)),
        ),
        ours(
            title="each acknowledgement carries its claim's epoch",
            schedule="first.turn world.lease_ends second.turn second.turn first.turn",
            scene=lambda stage: _scene(_FencepostQueue(stage)),
        ),
    ),
    peers=queues.columns("first.take world.lease_ends second.take second.end first.end", _peer),
)
