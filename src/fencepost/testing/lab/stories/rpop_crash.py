"""A worker crashes after taking a like event from the queue."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fencepost.testing.lab.designs.likes import FencepostLikes
from fencepost.testing.lab.designs.likes_baseline import BaselineLikes
from fencepost.testing.lab.story import Column, Scene, Story, Verdict

if TYPE_CHECKING:
    from fencepost.testing.lab.stage import Stage
    from fencepost.testing.sim.play import Play


def _popped(stage: Stage) -> Scene:
    design = BaselineLikes(stage, "ben")
    actors = {
        "ann": design.click("ann", True),
        "worker": design.worker(),
        "next": design.worker(),
        "world": design.steps("expire"),
        "page": design.page("ann"),
    }

    def check_result(play: Play) -> Verdict:
        if "ann" in stage.rows(design.item):
            return Verdict(True, "ann's like is in the database")
        return Verdict(
            False,
            "ann's like was lost with the worker and never reached the database",
        )

    return design.scene(check_result, **actors)


def _moved(stage: Stage) -> Scene:
    design = BaselineLikes(stage, "ben")
    actors = {
        "ann": design.click("ann", True),
        "worker": design.worker(reliable=True),
        "later": design.click("ann", False),
        "next": design.worker(reliable=True),
        "world": design.steps("requeue"),
        "last": design.worker(reliable=True),
    }

    def check_result(play: Play) -> Verdict:
        if "ann" not in stage.rows(design.item):
            return Verdict(True, "ann's unlike is in the database")
        return Verdict(
            False, "the recovered like was applied after the unlike, so the database keeps it"
        )

    return design.scene(check_result, **actors)


def _fencepost(stage: Stage) -> Scene:
    design = FencepostLikes(stage, "ben")
    actors = {
        "ann": design.click("ann", True),
        "worker": design.flusher(),
        "later": design.click("ann", False),
        "next": design.flusher(),
        "last": design.flusher(),
    }

    def check_result(play: Play) -> Verdict:
        if (
            stage.rows(design.item) == {"ben"}
            and stage.count(design.item) == 1
            and not design.has_pending("ann")
        ):
            return Verdict(True, "the like and the unlike were applied in order, despite the crash")
        return Verdict(
            False, f"the database has {sorted(stage.rows(design.item))}, {stage.count(design.item)}"
        )

    return design.scene(check_result, **actors)


STORY = Story(
    name="rpop-crash",
    race="R19",
    title="A worker crashes while processing an event",
    sense=(
        "A worker that crashes before its commit loses the event that it popped. A reliable queue"
        " recovers the event, but may apply it after newer ones. The older event then wins."
    ),
    columns=(
        Column(
            name="pop",
            kind="usual",
            title="LPOP, then COMMIT",
            by="redis-py",
            schedule="ann.exists ann.like worker.pop worker.crash next.pop world.expire "
            "page.exists page.select page.fill page.show",
            scene=_popped,
        ),
        Column(
            name="reliable-queue",
            kind="fix",
            title="LMOVE, and requeue after a crash",
            by="redis-py",
            schedule="ann.exists ann.like worker.move worker.apply worker.crash later.exists later.unlike "
            "next.move next.apply next.ack world.requeue last.move last.apply last.ack",
            scene=_moved,
        ),
        Column(
            name="fencepost",
            kind="ours",
            title="changes stay in the journal until they are committed",
            by="fencepost",
            schedule="ann.set worker.claim worker.commit worker.crash later.set "
            "next.claim next.commit next.ack last.claim",
            scene=_fencepost,
        ),
    ),
)
