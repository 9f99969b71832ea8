"""A tag is invalidated while one of its entries is loading."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fencepost.cache.arguments import ReadOptions
from fencepost.testing.lab.designs.cache import TAG, BaselineCache, FencepostCache
from fencepost.testing.lab.story import Column, Scene, Story

if TYPE_CHECKING:
    from fencepost.testing.lab.stage import Stage

FAILURE = "the cache serves '{cached}', because the entry was written after the invalidation"


def _baseline(stage: Stage, versioned: bool) -> Scene:
    design = BaselineCache(stage)
    steps = ("save", "raise_version" if versioned else "delete_tag")
    check_result = design.expect_consistent("the cache matches the source", FAILURE)
    return design.scene(
        check_result, reader=design.tagged_reader(versioned=versioned), writer=design.steps(*steps)
    )


def _fencepost(stage: Stage) -> Scene:
    design = FencepostCache(stage)
    check_result = design.expect_consistent(
        "the entry has the tag version from before its load, so it is a miss", FAILURE
    )
    return design.scene(
        check_result,
        reader=design.reader(ReadOptions(tags=(TAG,))),
        writer=design.tag_invalidator(),
    )


STORY = Story(
    name="late-tag",
    race="FusionCache#628",
    title="A tag is invalidated while one of its entries is loading",
    sense=(
        "Tags are usually sets of keys, or versions stored in each entry. A load that finishes "
        "after the invalidation escapes both. Its key was not in the deleted set, and it stores "
        "the new version."
    ),
    columns=(
        Column(
            name="set",
            kind="usual",
            title="one set of keys per tag",
            by="redis-py",
            schedule="reader.load writer.save writer.delete_tag reader.set_tagged",
            scene=lambda stage: _baseline(stage, versioned=False),
        ),
        Column(
            name="version",
            kind="fix",
            title="a tag version, read after the load",
            by="redis-py",
            schedule="reader.load writer.save writer.raise_version reader.set_stamped",
            scene=lambda stage: _baseline(stage, versioned=True),
        ),
        Column(
            name="fencepost",
            kind="ours",
            title="a tag version, read before the load",
            by="fencepost",
            schedule="reader.get reader.claim reader.stamp reader.load writer.save "
            "writer.delete writer.expire_tag reader.publish",
            scene=_fencepost,
        ),
    ),
)
