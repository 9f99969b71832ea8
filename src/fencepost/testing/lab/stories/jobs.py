"""Races in which a job runs twice or never."""

from fencepost.testing.lab.designs.jobs import BaselineQueue, FencepostQueue
from fencepost.testing.lab.peers import queues
from fencepost.testing.lab.story import Scene, Stage, Story, Verdict, fix, ours, usual, verdict
from fencepost.testing.sim.play import Play
from fencepost.testing.sim.port import SimPort
from fencepost.testing.sim.scenario import Actor

LOST = "the job was lost with its worker, so the email was never sent"
REQUEUED = "the job was requeued while its worker was alive, so the email was sent twice"
TWICE = "the nightly job ran twice"
NEVER = "the nightly job did not run"


def _dead_worker(
    design: BaselineQueue | FencepostQueue, recovery: str, success: str = "the email was sent"
) -> Scene:
    return design.scene(
        design.expect_one_mail(success, REQUEUED, LOST),
        worker=design.worker("worker"),
        world=design.steps(recovery),
        next=design.worker("next"),
    )


def _dead_peer(design: queues.PeerQueue) -> Scene:
    def check_result(play: Play) -> Verdict:
        sent = design.ended == 1 and design.outcome == "done"
        return verdict(sent, "the email was sent, by the next worker", LOST)

    world = design.steps("lease_ends")
    return design.scene(check_result, worker=design.worker(), world=world, next=design.worker())


DEAD_WORKER = Story(
    name="popped-and-crashed",
    title="A worker takes a job and is killed",
    sense=(
        "A popped job exists only in its worker's memory, so a crash loses it. Requeuing jobs "
        "after a timeout cannot distinguish a crashed worker from a slow one, so a slow job runs "
        "twice."
    ),
    columns=(
        usual(
            name="pop",
            title="LPOP, then run",
            schedule="worker.pop worker.crash next.pop",
            scene=lambda stage: _dead_worker(BaselineQueue(stage), "requeue"),
        ),
        fix(
            name="by-age",
            title="LMOVE, and requeue after a timeout",
            schedule="worker.take world.requeue next.take next.send next.end worker.send worker.end",
            scene=lambda stage: _dead_worker(BaselineQueue(stage, reliable=True), "requeue"),
        ),
        ours(
            title="a renewed lease, reclaimed when it expires",
            schedule="worker.turn worker.hset worker.crash world.lapse next.turn next.hset next.send next.turn",
            scene=lambda stage: _dead_worker(
                FencepostQueue(stage), "lapse", "the lease expired and the next worker ran the job"
            ),
        ),
    ),
    peers=queues.columns(
        "worker.take worker.crash world.lease_ends next.take next.end", _dead_peer
    ),
)


def _by_local_clock(stage: Stage, locks: bool) -> Scene:
    design = BaselineQueue(stage, enqueued=False)
    return design.scene(
        design.expect_one_mail("it ran once", TWICE, NEVER),
        one=design.scheduler("one", locks=locks),
        other=design.scheduler("other", locks=locks),
        worker=design.drainer(),
    )


def _by_run_id(stage: Stage) -> Scene:
    design = FencepostQueue(stage, enqueued=False)
    return design.scene(
        design.expect_one_mail(
            "both schedulers computed the same id, so the job was enqueued once", TWICE, NEVER
        ),
        one=design.scheduler(),
        other=design.scheduler(),
        worker=design.worker("worker"),
    )


TWO_SCHEDULERS = Story(
    name="two-schedulers",
    title="Two schedulers enqueue the same cron job",
    sense=(
        "Redundant schedulers each enqueue the nightly job when it is due. A lock only makes them"
        " do so one after the other. With a single scheduler, the job is missed when that process"
        " is down."
    ),
    columns=(
        usual(
            name="beat",
            title="each scheduler enqueues due jobs",
            schedule="one.is_due other.is_due one.add other.add worker.pop worker.send worker.pop worker.send",
            scene=lambda stage: _by_local_clock(stage, locks=False),
        ),
        fix(
            name="lock",
            title="add a lock",
            schedule="one.is_due other.is_due one.acquire one.add one.release other.acquire other.add other.release "
            "worker.pop worker.send worker.pop worker.send",
            scene=lambda stage: _by_local_clock(stage, locks=True),
        ),
        ours(
            title="each occurrence has an id from its schedule and UTC time",
            schedule="one.time other.time one.due_runs other.due_runs one.schedule other.schedule "
            "one.next_ms other.next_ms worker.turn worker.hset worker.send worker.turn",
            scene=_by_run_id,
        ),
    ),
)


STORIES = (DEAD_WORKER, TWO_SCHEDULERS)


# -- A worker reports its result after its job has been reassigned.

SUCCEEDED, FAILED = "done", "failed: it took too long"


class _OwnedQueue(BaselineQueue):
    """A list-based queue that records which worker has the job."""

    def claim(self, name: str) -> None:
        """LMOVE the job to the list of taken ones, and HSET its owner."""
        self.take()
        self.redis.hset(self.job, "owner", name)

    def owns(self, name: str) -> bool:
        """HGET the job's owner."""
        return bool(self.redis.hget(self.job, "owner") == name)

    def picture(self) -> dict[str, str]:
        return super().picture() | {"owner": self.redis.hget(self.job, "owner") or "nobody"}


def _baseline(stage: Stage, *, checks_owner: bool) -> Scene:
    design = _OwnedQueue(stage)

    def worker(outcome: str) -> Actor:
        async def work(io: SimPort) -> None:
            await io.call(design.claim, io.name)
            if not checks_owner or await io.call(design.owns, io.name):
                await io.call(design.end, outcome)

        return work

    return design.scene(
        lambda play: _check_outcome(design.outcome()),
        first=worker(FAILED),
        second=worker(SUCCEEDED),
        world=design.steps("requeue"),
    )


def _fencepost(stage: Stage) -> Scene:
    design = FencepostQueue(stage)

    def check_result(play: Play) -> Verdict:
        is_refused = not any(play.result("first"))
        return verdict(
            is_refused and design.outcome() == "sent by second",
            "the job keeps the result of its current owner; the late acknowledgement was refused",
            f"the late acknowledgement counted, and the job's outcome is {design.outcome()!r}",
        )

    first, second = design.worker("first"), design.worker("second")
    return design.scene(check_result, first=first, second=second, world=design.steps("lapse"))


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


LATE_ACK = Story(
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
            schedule="first.claim world.requeue second.claim second.end first.end",
            scene=lambda stage: _baseline(stage, checks_owner=False),
        ),
        fix(
            name="asks",
            title="check ownership, then report",
            schedule="first.claim first.owns world.requeue second.claim second.owns second.end first.end",
            scene=lambda stage: _baseline(stage, checks_owner=True),
        ),
        ours(
            title="each acknowledgement carries its claim's epoch",
            schedule="first.turn first.hset world.lapse second.turn second.hset second.send second.turn "
            "first.send first.turn",
            scene=_fencepost,
        ),
    ),
    peers=queues.columns("first.take world.lease_ends second.take second.end first.end", _peer),
)
