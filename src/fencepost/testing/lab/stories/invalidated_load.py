"""An invalidation arrives during a load."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fencepost.testing.lab.designs.cache import BaselineCache, FencepostCache
from fencepost.testing.lab.peers import caches
from fencepost.testing.lab.story import Column, Scene, Story

if TYPE_CHECKING:
    from fencepost.testing.lab.stage import Stage

FAILURE = "the reader cached '{cached}' after the invalidation"


def _baseline(stage: Stage, *steps: str) -> Scene:
    design = BaselineCache(stage)
    check_result = design.expect_consistent("the cache matches the source", FAILURE)
    return design.scene(check_result, reader=design.reader(), writer=design.steps("save", *steps))


def _fencepost(stage: Stage) -> Scene:
    design = FencepostCache(stage)
    check_result = design.expect_consistent(
        "the invalidation revoked the lease, so the reader loaded again", FAILURE
    )
    return design.scene(check_result, reader=design.reader(), writer=design.invalidator())


def _peer(stage: Stage, library: str) -> Scene:
    design = caches.PeerCache(stage, library)
    return design.scene(FAILURE, reader=design.reader(), writer=design.writer())


STORY = Story(
    name="invalidated-load",
    race="FusionCache#625",
    title="An invalidation arrives during a load",
    sense=(
        "A reader has loaded a value but not yet cached it. A writer commits a change and deletes"
        " the entry, which does not exist yet. The reader then caches its stale value."
    ),
    columns=(
        Column(
            name="aside",
            kind="usual",
            title="save, then DEL",
            by="redis-py",
            schedule="reader.get reader.load writer.save writer.delete reader.set",
            scene=lambda stage: _baseline(stage, "delete"),
        ),
        Column(
            name="twice",
            kind="fix",
            title="DEL again, a moment later",
            by="redis-py",
            schedule="reader.get reader.load writer.save writer.delete writer.delete_again reader.set",
            scene=lambda stage: _baseline(stage, "delete", "delete_again"),
        ),
        Column(
            name="fencepost",
            kind="ours",
            title="invalidation revokes the lease",
            by="fencepost",
            schedule="reader.get reader.claim reader.load writer.save writer.invalidate "
            "reader.publish reader.claim reader.load reader.publish",
            scene=_fencepost,
        ),
    ),
    peers=caches.columns("reader.get writer.save writer.forget reader.end", _peer),
)
