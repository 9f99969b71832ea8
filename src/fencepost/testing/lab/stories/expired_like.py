"""The cached set expires while a like is queued."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fencepost.testing.lab.designs.likes_columns import like_columns
from fencepost.testing.lab.story import Story, Verdict

if TYPE_CHECKING:
    from fencepost.testing.lab.designs.likes import FencepostLikes
    from fencepost.testing.lab.designs.likes_baseline import BaselineLikes
    from fencepost.testing.sim.play import Play
    from fencepost.testing.sim.scenario import Actor


def check_result(play: Play) -> Verdict:
    shown = play.result("page")
    if shown == (True, 2):
        return Verdict(True, "cid's page shows the item as liked, with 2 likes")
    return Verdict(
        False,
        f"cid's acknowledged like is missing, and the count is {shown[1]}",
    )


def _actors(design: BaselineLikes | FencepostLikes) -> dict[str, Actor]:
    return {
        "cid": design.click("cid", True),
        "world": design.steps("expire"),
        "page": design.page("cid"),
    }


_SCHEDULE = "cid.exists cid.like world.expire page.exists page.select page.fill page.show"

STORY = Story(
    name="expired-like",
    race="R2",
    title="The cache expires while a like is queued",
    sense=(
        "The like is acknowledged but still queued, so a rebuild from the database misses it. The"
        " user sees the item as not liked and clicks again, which queues a duplicate event."
    ),
    columns=like_columns(
        "ann",
        actors=_actors,
        check_result=check_result,
        plain=_SCHEDULE,
        fixed=_SCHEDULE,
        ours=(
            "cid.set world.expire page.mget page.watch page.begin page.claim page.commit page.ack "
            "page.mget page.watch page.snapshot page.lrange page.store page.mget"
        ),
        title="flush the journal before reloading",
    ),
)
