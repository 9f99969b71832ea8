"""A writer crashes between its commit and its cache invalidation."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fencepost.testing.lab.designs.cache import TTL, BaselineCache, FencepostCache
from fencepost.testing.lab.story import Column, Scene, Story, Verdict

if TYPE_CHECKING:
    from fencepost.testing.lab.stage import Stage
    from fencepost.testing.sim.play import Play

FAILURE = f"the DEL never ran, so the cache serves '{{cached}}' for {TTL} seconds"


def _baseline(stage: Stage, *steps: str) -> Scene:
    design = BaselineCache(stage, cached="old")
    check_result = design.expect_consistent("the cache matches the source", FAILURE)
    return design.scene(check_result, writer=design.steps(*steps), reader=design.reader())


def _fencepost(stage: Stage) -> Scene:
    design = FencepostCache(stage, cached="old")
    intent = design.context.options.intent

    def check_result(play: Play) -> Verdict:
        if design.cached() == design.value or design.ttl_ms() <= intent * 1000:
            return Verdict(True, f"the write intent limits the stale entry to {intent:g} seconds")
        return Verdict(False, FAILURE.format(cached=design.cached()))

    return design.scene(check_result, writer=design.around(), reader=design.reader())


STORY = Story(
    name="dead-writer",
    title="A writer crashes between its commit and its DEL",
    sense=(
        "The database and the cache cannot be updated atomically. If the writer deletes first, a "
        "reader can refill the entry before the commit. If it deletes last, a crash leaves the "
        "stale entry in place."
    ),
    columns=(
        Column(
            name="last",
            kind="usual",
            title="save, then DEL",
            by="redis-py",
            schedule="writer.save writer.crash reader.get",
            scene=lambda stage: _baseline(stage, "save", "delete"),
        ),
        Column(
            name="first",
            kind="fix",
            title="DEL, save, DEL again",
            by="redis-py",
            schedule="writer.delete reader.get reader.load reader.set writer.save writer.crash",
            scene=lambda stage: _baseline(stage, "delete", "save", "delete_again"),
        ),
        Column(
            name="fencepost",
            kind="ours",
            title="record a write intent before saving",
            by="fencepost",
            schedule="writer.write_begin writer.save writer.crash reader.get",
            scene=_fencepost,
        ),
    ),
)
