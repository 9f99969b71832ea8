"""A cache fill from an old snapshot races with a like."""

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
        return Verdict(True, "ben's page shows the item as liked, with 2 likes")
    return Verdict(False, f"the late fill overwrote ben's like, and the count is {shown[1]}")


def _actors(design: BaselineLikes | FencepostLikes) -> dict[str, Actor]:
    return {
        "slow": design.page("ann"),
        "ben": design.click("ben", True),
        "page": design.page("ben"),
    }


_SCHEDULE = "slow.exists slow.select ben.exists ben.select ben.fill ben.like slow.fill slow.show page.exists page.show"

STORY = Story(
    name="late-fill",
    race="R3",
    title="A slow rebuild overwrites a newer like",
    sense=(
        "A reader loads from the database and pauses. Another user rebuilds the cache and likes "
        "the item. The first reader then fills the cache with its old snapshot, which erases the "
        "acknowledged like."
    ),
    columns=like_columns(
        "ann",
        actors=_actors,
        check_result=check_result,
        plain=_SCHEDULE,
        fixed=_SCHEDULE,
        ours=(
            "slow.mget slow.watch slow.snapshot ben.set ben.begin ben.statuses ben.fill ben.set "
            "slow.lrange slow.store slow.mget page.mget"
        ),
        title="a load applies the likes that it missed",
        warm=False,
    ),
)
