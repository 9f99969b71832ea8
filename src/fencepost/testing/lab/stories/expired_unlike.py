"""The cached set expires while an unlike is queued."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fencepost.testing.lab.designs.likes_baseline import BaselineLikes
from fencepost.testing.lab.designs.likes_columns import like_columns
from fencepost.testing.lab.story import Story, Verdict

if TYPE_CHECKING:
    from fencepost.testing.lab.designs.likes import FencepostLikes
    from fencepost.testing.sim.play import Play
    from fencepost.testing.sim.scenario import Actor


def check_result(play: Play) -> Verdict:
    shown = play.result("page")
    if shown == (False, 1):
        return Verdict(True, "ann's page shows the item as not liked, with 1 like")
    return Verdict(
        False,
        f"ann's page shows her like and a count of {shown[1]}, although SQL has her unlike",
    )


def _actors(design: BaselineLikes | FencepostLikes) -> dict[str, Actor]:
    worker = {"worker": design.worker()} if isinstance(design, BaselineLikes) else {}
    return {
        "ann": design.click("ann", False),
        "world": design.steps("expire"),
        "ben": design.page("ben"),
        **worker,
        "page": design.page("ann"),
    }


_SCHEDULE = (
    "ann.exists ann.unlike world.expire ben.exists ben.select ben.fill ben.show "
    "worker.pop worker.apply page.exists page.show"
)

STORY = Story(
    name="expired-unlike",
    race="R1",
    title="The cache expires while an unlike is queued",
    sense=(
        "The cache is rebuilt from the database before the queued unlike arrives there. The "
        "worker then deletes the row, but the rebuilt set keeps the like until it expires."
    ),
    columns=like_columns(
        "ann",
        "ben",
        actors=_actors,
        check_result=check_result,
        plain=_SCHEDULE,
        fixed=_SCHEDULE,
        ours=(
            "ann.set world.expire ben.mget ben.watch ben.begin ben.claim ben.commit ben.ack "
            "ben.mget ben.watch ben.snapshot ben.lrange ben.store ben.mget page.mget"
        ),
        title="flush the journal before reloading",
    ),
)
