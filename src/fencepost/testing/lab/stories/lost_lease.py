"""A lease expires during a load, and no other loader takes over."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fencepost.testing.lab.designs.cache import BaselineCache, FencepostCache
from fencepost.testing.lab.peers import caches
from fencepost.testing.lab.story import Column, Scene, Story

if TYPE_CHECKING:
    from fencepost.testing.lab.stage import Stage

FAILURE = "the loader cached '{cached}' although its lock had expired"


def _baseline(stage: Stage, checks_owner: bool) -> Scene:
    design = BaselineCache(stage)
    return design.scene(
        design.expect_consistent("the cache matches the source", FAILURE),
        old=design.reader(locked=True, checks_owner=checks_owner),
        world=design.steps("lease_ends", "change"),
    )


def _fencepost(stage: Stage) -> Scene:
    design = FencepostCache(stage)
    return design.scene(
        design.expect_consistent(
            "the expired lease could not publish, so the reader loaded again", FAILURE
        ),
        old=design.reader(),
        world=design.steps("lease_ends", "change"),
    )


def _peer(stage: Stage, library: str) -> Scene:
    design = caches.PeerCache(stage, library)
    return design.scene(FAILURE, old=design.reader(), world=design.steps("lease_ends", "change"))


STORY = Story(
    name="lost-lease",
    title="A lease expires during a load, with no successor",
    sense=(
        "A loader pauses until its lock expires, and the source changes meanwhile. It then caches"
        " a stale value. Checking the lock first does not help, because the pause can follow the "
        "check."
    ),
    columns=(
        Column(
            name="lock",
            kind="usual",
            title="a lock with a TTL",
            by="redis-py",
            schedule="old.get old.lock old.load world.lease_ends world.change old.set old.unlock",
            scene=lambda stage: _baseline(stage, checks_owner=False),
        ),
        Column(
            name="asks",
            kind="fix",
            title="check the lock, then write",
            by="redis-py",
            schedule="old.get old.lock old.load old.owns world.lease_ends world.change old.set old.unlock",
            scene=lambda stage: _baseline(stage, checks_owner=True),
        ),
        Column(
            name="fencepost",
            kind="ours",
            title="check the lease and write atomically",
            by="fencepost",
            schedule="old.get old.claim old.load world.lease_ends world.change "
            "old.publish old.claim old.load old.publish",
            scene=_fencepost,
        ),
    ),
    peers=caches.columns("old.get world.lease_ends world.change old.end", _peer),
)
