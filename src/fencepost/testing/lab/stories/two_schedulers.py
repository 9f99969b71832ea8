"""Two schedulers enqueue the same cron job."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fencepost.testing.lab.designs.jobs import BaselineQueue, FencepostQueue
from fencepost.testing.lab.story import Column, Scene, Story

if TYPE_CHECKING:
    from fencepost.testing.lab.stage import Stage

TWICE = "the nightly job ran twice"
NEVER = "the nightly job did not run"


def _baseline(stage: Stage, locks: bool) -> Scene:
    design = BaselineQueue(stage, enqueued=False)
    return design.scene(
        design.expect_one_mail("it ran once", TWICE, NEVER),
        one=design.scheduler("one", locks=locks),
        other=design.scheduler("other", locks=locks),
        worker=design.drainer(),
    )


def _fencepost(stage: Stage) -> Scene:
    design = FencepostQueue(stage, enqueued=False)
    return design.scene(
        design.expect_one_mail(
            "both schedulers computed the same id, so the job was enqueued once", TWICE, NEVER
        ),
        one=design.scheduler(),
        other=design.scheduler(),
        worker=design.worker("worker"),
    )


STORY = Story(
    name="two-schedulers",
    title="Two schedulers enqueue the same cron job",
    sense=(
        "Redundant schedulers each enqueue the nightly job when it is due. A lock only makes them"
        " do so one after the other. With a single scheduler, the job is missed when that process"
        " is down."
    ),
    columns=(
        Column(
            name="beat",
            kind="usual",
            title="each scheduler enqueues due jobs",
            by="redis-py",
            schedule="one.is_due other.is_due one.add other.add worker.pop worker.send worker.pop worker.send",
            scene=lambda stage: _baseline(stage, locks=False),
        ),
        Column(
            name="lock",
            kind="fix",
            title="add a lock",
            by="redis-py",
            schedule="one.is_due other.is_due one.acquire one.add one.release other.acquire other.add other.release "
            "worker.pop worker.send worker.pop worker.send",
            scene=lambda stage: _baseline(stage, locks=True),
        ),
        Column(
            name="fencepost",
            kind="ours",
            title="each occurrence has an id from its schedule and UTC time",
            by="fencepost",
            schedule="one.time other.time one.due_runs other.due_runs one.schedule other.schedule "
            "one.next_ms other.next_ms worker.turn worker.hset worker.send worker.turn",
            scene=_fencepost,
        ),
    ),
)
