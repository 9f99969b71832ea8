"""Build the three designs that most like races compare."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from fencepost.testing.lab.designs.likes import FencepostLikes
from fencepost.testing.lab.designs.likes_baseline import BaselineLikes
from fencepost.testing.lab.story import Column, Scene, Verdict

if TYPE_CHECKING:
    from fencepost.testing.lab.stage import Stage
    from fencepost.testing.sim.play import Play
    from fencepost.testing.sim.scenario import Actor

ActorFactory = Callable[["BaselineLikes | FencepostLikes"], "dict[str, Actor]"]
ResultCheck = Callable[["Play"], Verdict]


def baseline_columns(
    scene: Callable[[Stage, bool], Scene], plain: str, fixed: str
) -> tuple[Column, Column]:
    """Return the set-based design, with the schedules ``plain`` and ``fixed``.

    The second argument of ``scene`` selects the fix, which is a sentinel member.
    """
    return (
        Column(
            name="original",
            kind="usual",
            title="a set of likers and a queue",
            by="redis-py",
            schedule=plain,
            scene=lambda stage: scene(stage, False),
        ),
        Column(
            name="sentinel",
            kind="fix",
            title="a set with a sentinel member",
            by="redis-py",
            schedule=fixed,
            scene=lambda stage: scene(stage, True),
        ),
    )


def fencepost_column(title: str, scene: Callable[[Stage], Scene], schedule: str) -> Column:
    return Column(
        name="fencepost", kind="ours", title=title, by="fencepost", schedule=schedule, scene=scene
    )


def like_columns(
    *users: str,
    actors: ActorFactory,
    check_result: ResultCheck,
    plain: str,
    fixed: str,
    ours: str,
    title: str,
    warm: bool = True,
) -> tuple[Column, ...]:
    """Return columns that run the same actors on each design.

    Args:
        users: The users who initially like the item.
        actors: Creates the actors for a design.
        check_result: Checks the result.
        plain: The schedule for the set-based design.
        fixed: The schedule for the design with a sentinel member.
        ours: The schedule for fencepost.
        title: A description of how fencepost avoids the race.
        warm: Whether the item starts in the cache.
    """

    def baseline_scene(stage: Stage, sentinel: bool) -> Scene:
        design = BaselineLikes(stage, *users, sentinel=sentinel, warm=warm)
        return design.scene(check_result, **actors(design))

    def fencepost_scene(stage: Stage) -> Scene:
        design = FencepostLikes(stage, *users, warm=warm)
        return design.scene(check_result, **actors(design))

    return (
        *baseline_columns(baseline_scene, plain, fixed),
        fencepost_column(title, fencepost_scene, ours),
    )
