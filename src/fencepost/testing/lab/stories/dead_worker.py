"""A worker crashes after taking a job."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fencepost.testing.lab.designs.jobs import BaselineQueue, FencepostQueue
from fencepost.testing.lab.peers import queues
from fencepost.testing.lab.story import Column, Scene, Story, Verdict

if TYPE_CHECKING:
    from fencepost.testing.lab.stage import Stage

LOST = "the job was lost with its worker, so the email was never sent"
TWICE = "the job was requeued while its worker was alive, so the email was sent twice"


def _popped(stage: Stage) -> Scene:
    design = BaselineQueue(stage)
    verdict = design.expect_one_mail("the email was sent", TWICE, LOST)
    return design.scene(verdict, worker=design.worker("worker"), next=design.worker("next"))


def _recovered(stage: Stage) -> Scene:
    design = BaselineQueue(stage)
    return design.scene(
        design.expect_one_mail("the email was sent", TWICE, LOST),
        worker=design.worker("worker", reliable=True),
        world=design.steps("requeue"),
        next=design.worker("next", reliable=True),
    )


def _fencepost(stage: Stage) -> Scene:
    design = FencepostQueue(stage)
    return design.scene(
        design.expect_one_mail("the lease expired and the next worker ran the job", TWICE, LOST),
        worker=design.worker("worker"),
        world=design.steps("lapse"),
        next=design.worker("next"),
    )


def _peer(stage: Stage, library: str) -> Scene:
    design = queues.PeerQueue(stage, library)

    def check_result() -> Verdict:
        sent = design.ended == 1 and design.outcome == "done"
        return Verdict(sent, "the email was sent, by the next worker" if sent else LOST)

    return design.scene(
        check_result, worker=design.worker(), world=design.world(), next=design.worker()
    )


STORY = Story(
    name="popped-and-crashed",
    title="A worker takes a job and is killed",
    sense=(
        "A popped job exists only in its worker's memory, so a crash loses it. Requeuing jobs "
        "after a timeout cannot distinguish a crashed worker from a slow one, so a slow job runs "
        "twice."
    ),
    columns=(
        Column(
            name="pop",
            kind="usual",
            title="LPOP, then run",
            by="redis-py",
            schedule="worker.pop worker.crash next.pop",
            scene=_popped,
        ),
        Column(
            name="by-age",
            kind="fix",
            title="LMOVE, and requeue after a timeout",
            by="redis-py",
            schedule="worker.take world.requeue next.take next.send next.end worker.send worker.end",
            scene=_recovered,
        ),
        Column(
            name="fencepost",
            kind="ours",
            title="a renewed lease, reclaimed when it expires",
            by="fencepost",
            schedule="worker.turn worker.hset worker.crash world.lapse next.turn next.hset next.send next.turn",
            scene=_fencepost,
        ),
    ),
    peers=queues.columns("worker.take worker.crash world.lease_ends next.take next.end", _peer),
)
