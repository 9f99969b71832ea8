"""Redis deletes an empty set, so removing the last like looks like a cache miss."""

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
    if shown == (False, 0):
        return Verdict(True, "the page shows the item as not liked, with 0 likes")
    state = "liked" if shown[0] else "not liked"
    return Verdict(
        False, f"the page shows '{state}' and a count of {shown[1]}: the unlike is undone"
    )


def _actors(design: BaselineLikes | FencepostLikes) -> dict[str, Actor]:
    return {"ann": design.click("ann", False), "page": design.page("ann")}


STORY = Story(
    name="last-unlike",
    title="The last unlike is undone",
    sense=(
        "A user removes an item's only like, and Redis deletes the empty set. The next reader "
        "sees a cache miss and reloads from the database. The unlike has not arrived there yet, "
        "so the like reappears."
    ),
    columns=like_columns(
        "ann",
        actors=_actors,
        check_result=check_result,
        plain="ann.exists ann.unlike page.exists page.select page.fill page.show",
        fixed="ann.exists ann.unlike page.exists page.show",
        ours="ann.set page.mget",
        title="state, count and journal in one script",
    ),
)
