"""The server evicts the queue of pending likes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fencepost._core import commands
from fencepost._core.port import run_sync
from fencepost.errors import Refused
from fencepost.testing.lab.designs.likes import NOTES, FencepostLikes
from fencepost.testing.lab.designs.likes_baseline import BaselineLikes
from fencepost.testing.lab.designs.likes_columns import baseline_columns, fencepost_column
from fencepost.testing.lab.story import Scene, Story, Verdict

if TYPE_CHECKING:
    from fencepost.testing.lab.stage import Stage
    from fencepost.testing.sim.play import Play


def _baseline(stage: Stage, sentinel: bool) -> Scene:
    design = BaselineLikes(stage, sentinel=sentinel)
    actors = {
        "ann": design.click("ann", True),
        "world": design.steps("evict", "expire"),
        "worker": design.worker(),
        "page": design.page("ann"),
    }

    def check_result(play: Play) -> Verdict:
        shown = play.result("page")
        if shown == (True, 1) and stage.rows(design.item) == {"ann"}:
            return Verdict(True, "ann's like is in the database")
        return Verdict(False, "ann's acknowledged like was lost without an error")

    return design.scene(check_result, **actors)


class _EvictingServer:
    """Switches the server to ``allkeys-lru`` until it is closed."""

    def __init__(self, stage: Stage) -> None:
        self._port = stage.port
        self._set("allkeys-lru")

    def _set(self, policy: str) -> None:
        run_sync(self._port.run(commands.raw("CONFIG", "SET", "maxmemory-policy", policy)))

    def close(self) -> None:
        self._set("noeviction")


def _fencepost(stage: Stage) -> Scene:
    design = FencepostLikes(stage, opened=False)
    stage.keep(_EvictingServer(stage))

    def check_result(play: Play) -> Verdict:
        try:
            play.result("ann")
        except Refused as error:
            return Verdict(
                not design.has_pending("ann"), f"refused before anything was acknowledged: {error}"
            )
        return Verdict(False, "a like was acknowledged on a server that may evict it")

    def picture() -> dict[str, str]:
        policy: Any = run_sync(stage.port.run(commands.raw("CONFIG", "GET", "maxmemory-policy")))
        name = policy[b"maxmemory-policy"] if isinstance(policy, dict) else policy[1]
        return {"policy": name.decode(), **design.picture()}

    return Scene(
        actors={"ann": design.click("ann", True)},
        picture=picture,
        verdict=check_result,
        notes=NOTES,
    )


_SCHEDULE = "ann.exists{} ann.like world.evict worker.pop world.expire page.exists page.select page.fill page.show"

STORY = Story(
    name="lost-queue",
    race="R25",
    title="The queue is evicted",
    sense=(
        "Under allkeys-lru, a full server can evict the queue with all of its pending events. The"
        " cached set hides the loss until it expires."
    ),
    columns=(
        *baseline_columns(
            _baseline, _SCHEDULE.format(" ann.select ann.fill"), _SCHEDULE.format("")
        ),
        fencepost_column(
            "check the eviction policy before accepting likes", _fencepost, "ann.epoch ann.look"
        ),
    ),
)
