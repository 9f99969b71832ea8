"""Many callers miss one key while its load is slow."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from fencepost.testing.lab.designs.cache import BaselineCache, FencepostCache
from fencepost.testing.lab.peers import caches
from fencepost.testing.lab.story import Column, Scene, Story, Verdict

if TYPE_CHECKING:
    from fencepost.testing.lab.stage import Stage
    from fencepost.testing.sim.play import Play

CALLERS: Final = 20
LEASE: Final = 0.3
LOAD: Final = 4 * LEASE


def _baseline(stage: Stage, locked: bool) -> Scene:
    design = BaselineCache(stage)
    readers = {name: design.reader(locked=locked, tries=1) for name in ("a", "b", "c")}
    return design.scene(design.expect_one_load("one load"), **readers)


def _fencepost(stage: Stage) -> Scene:
    design = FencepostCache(stage)
    check_result = design.expect_one_load("one load, while the other callers waited for its result")
    return design.scene(check_result, **{name: design.reader() for name in ("a", "b", "c")})


def _peer(stage: Stage, library: str) -> Scene:
    design = caches.PeerCache(stage, library, LEASE)

    def check_result(play: Play) -> Verdict:
        errors = play.result("readers")["errors"]
        suffix = f"; {len(errors)} callers got errors, such as {errors[0]}" if errors else ""
        if design.loads == 1 and not errors:
            return Verdict(True, f"one load for {CALLERS} callers")
        return Verdict(False, f"{design.loads} loads for {CALLERS} callers{suffix}")

    actors = {"readers": design.concurrent_readers(CALLERS, LOAD)}
    return Scene(actors=actors, picture=design.picture, verdict=check_result)


STORY = Story(
    name="stampede",
    race="jetcache#967",
    title="A slow load causes a cache stampede",
    sense=(
        "Without a lock, every caller loads the missing entry. With a lock, most designs let "
        "waiters load after a timeout. They all reach the source just when it is already slow."
    ),
    columns=(
        Column(
            name="aside",
            kind="usual",
            title="get, load, set",
            by="redis-py",
            schedule="a.get b.get c.get a.load b.load c.load a.set b.set c.set",
            scene=lambda stage: _baseline(stage, locked=False),
        ),
        Column(
            name="lock",
            kind="fix",
            title="a lock, and load after a timeout",
            by="redis-py",
            schedule="a.get a.lock b.get b.lock c.get c.lock b.sleep c.sleep b.get b.lock c.get c.lock "
            "b.load c.load a.load b.set c.set a.set",
            scene=lambda stage: _baseline(stage, locked=True),
        ),
        Column(
            name="fencepost",
            kind="ours",
            title="one lease, renewed while the load runs",
            by="fencepost",
            schedule="a.get a.claim b.get b.claim c.get c.claim b.sleep c.sleep b.claim c.claim a.load "
            "a.publish b.sleep b.claim c.sleep c.claim",
            scene=_fencepost,
        ),
    ),
    peers=caches.columns("readers.read", _peer),
)
