"""Two write-through operations reach the source and the cache in different orders."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fencepost.testing.lab.designs.cache import BaselineCache, FencepostCache
from fencepost.testing.lab.story import Column, Scene, Story

if TYPE_CHECKING:
    from fencepost.testing.lab.stage import Stage

FAILURE = "the cache has '{cached}', but the source has the other writer's value"


def _baseline(stage: Stage, locked: bool) -> Scene:
    design = BaselineCache(stage)
    return design.scene(
        design.expect_consistent("the cache matches the source", FAILURE),
        a=design.through("a", locked=locked),
        b=design.through("b", locked=locked),
        world=design.steps("lease_ends"),
    )


def _fencepost(stage: Stage) -> Scene:
    design = FencepostCache(stage)
    check_result = design.expect_consistent(
        "neither overlapping write was cached, so the next reader loads from the source", FAILURE
    )
    return design.scene(check_result, a=design.through("a"), b=design.through("b"))


STORY = Story(
    name="two-writers",
    title="Two writers update the source and the cache in different orders",
    sense=(
        "Each writer saves a value and then caches it. The first to save may be the last to "
        "cache. A lock around both steps can expire while its holder is paused between them."
    ),
    columns=(
        Column(
            name="through",
            kind="usual",
            title="save, then SET",
            by="redis-py",
            schedule="a.save b.save b.set a.set",
            scene=lambda stage: _baseline(stage, locked=False),
        ),
        Column(
            name="lock",
            kind="fix",
            title="add a lock with a TTL",
            by="redis-py",
            schedule="a.lock a.save world.lease_ends b.lock b.save b.set b.unlock a.set a.unlock",
            scene=lambda stage: _baseline(stage, locked=True),
        ),
        Column(
            name="fencepost",
            kind="ours",
            title="overlapping writes invalidate the entry",
            by="fencepost",
            schedule="a.write_begin a.save b.write_begin b.save b.write_end a.write_end",
            scene=_fencepost,
        ),
    ),
)
