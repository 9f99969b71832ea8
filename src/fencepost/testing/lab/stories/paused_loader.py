"""A paused loader resumes after its successor has published a newer value."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fencepost.testing.lab.designs.cache import BaselineCache, FencepostCache
from fencepost.testing.lab.peers import caches
from fencepost.testing.lab.story import Column, Scene, Story

if TYPE_CHECKING:
    from fencepost.testing.lab.stage import Stage

SUCCESS = "the cache matches the source"
FAILURE = "the paused loader overwrote 'new' with '{cached}', which stays until it expires"


def _baseline(stage: Stage, locked: bool) -> Scene:
    design = BaselineCache(stage)
    return design.scene(
        design.expect_consistent(SUCCESS, FAILURE),
        old=design.reader(locked=locked),
        world=design.steps(*(["lease_ends"] if locked else []), "change"),
        next=design.reader(locked=locked),
    )


def _fencepost(stage: Stage) -> Scene:
    design = FencepostCache(stage)
    return design.scene(
        design.expect_consistent(
            "the late write was rejected, because the loader no longer held the lease", FAILURE
        ),
        old=design.reader(),
        world=design.steps("lease_ends", "change"),
        next=design.reader(),
    )


def _peer(stage: Stage, library: str) -> Scene:
    design = caches.PeerCache(stage, library)
    return design.scene(
        FAILURE,
        old=design.reader(),
        world=design.steps("lease_ends", "change"),
        next=design.reader(),
    )


STORY = Story(
    name="paused-loader",
    title="A paused loader overwrites a newer value",
    sense=(
        "A process pauses between reading the source and writing the cache, while another process"
        " caches a newer value. A lock with a TTL does not help, because the first process "
        "resumes without knowing that its lock has expired."
    ),
    columns=(
        Column(
            name="aside",
            kind="usual",
            title="get, load, set",
            by="redis-py",
            schedule="old.get old.load world.change next.get next.load next.set old.set",
            scene=lambda stage: _baseline(stage, locked=False),
        ),
        Column(
            name="lock",
            kind="fix",
            title="add a lock with a TTL",
            by="redis-py",
            schedule="old.get old.lock old.load world.lease_ends world.change "
            "next.get next.lock next.load next.set next.unlock old.set old.unlock",
            scene=lambda stage: _baseline(stage, locked=True),
        ),
        Column(
            name="fencepost",
            kind="ours",
            title="only the current owner publishes",
            by="fencepost",
            schedule="old.get old.claim old.load world.lease_ends world.change "
            "next.get next.claim next.load next.publish old.publish old.claim",
            scene=_fencepost,
        ),
    ),
    peers=caches.columns("old.get world.lease_ends world.change next.get next.end old.end", _peer),
)
