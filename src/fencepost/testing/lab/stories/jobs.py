"""Races in which a job runs twice or never."""

from __future__ import annotations

from fencepost.testing.lab.designs.jobs import BaselineQueue, FencepostQueue
from fencepost.testing.lab.peers import queues
from fencepost.testing.lab.stage import Stage
from fencepost.testing.lab.story import Scene, Story, Verdict, fix, ours, usual, verdict
from fencepost.testing.sim.play import Play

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
