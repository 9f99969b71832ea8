"""Races in writes that must reach both the source and the cache."""

from fencepost.testing.lab.designs.cache import TTL, BaselineCache, FencepostCache
from fencepost.testing.lab.story import Scene, Stage, Story, Verdict, fix, ours, usual
from fencepost.testing.sim.play import Play


def _two_writers(design: BaselineCache | FencepostCache, success: str = "") -> Scene:
    failure = "the cache has '{cached}', but the source has the other writer's value"
    a, b, world = design.through("a"), design.through("b"), design.steps("lease_ends")
    return design.scene(design.expect_consistent(failure, success), a=a, b=b, world=world)


TWO_WRITERS = Story(
    name="two-writers",
    title="Two writers update the source and the cache in different orders",
    sense=(
        "Each writer saves a value and then caches it. The first to save may be the last to "
        "cache. A lock around both steps can expire while its holder is paused between them."
    ),
    columns=(
        usual(
            name="through",
            title="save, then SET",
            schedule="a.save b.save b.set a.set",
            scene=lambda stage: _two_writers(BaselineCache(stage)),
        ),
        fix(
            name="lock",
            title="add a lock with a TTL",
            schedule="a.lock a.save world.lease_ends b.lock b.save b.set b.unlock a.set a.unlock",
            scene=lambda stage: _two_writers(BaselineCache(stage, locked=True)),
        ),
        ours(
            title="overlapping writes invalidate the entry",
            schedule="a.write_begin a.save b.write_begin b.save b.write_end a.write_end",
            scene=lambda stage: _two_writers(
                FencepostCache(stage),
                "neither overlapping write was cached, so the next reader loads from the source",
            ),
        ),
    ),
)


_STALE = f"the DEL never ran, so the cache serves '{{cached}}' for {TTL} seconds"


def _deleting(stage: Stage, *steps: str) -> Scene:
    design = BaselineCache(stage, cached="old")
    check_result = design.expect_consistent(_STALE)
    return design.scene(check_result, writer=design.steps(*steps), reader=design.reader())


def _with_intent(stage: Stage) -> Scene:
    design = FencepostCache(stage, cached="old")
    intent = design.context.options.intent

    def check_result(play: Play) -> Verdict:
        if design.cached() == design.value or design.ttl_ms() <= intent * 1000:
            return Verdict(True, f"the write intent limits the stale entry to {intent:g} seconds")
        return Verdict(False, _STALE.format(cached=design.cached()))

    return design.scene(check_result, writer=design.around(), reader=design.reader())


DEAD_WRITER = Story(
    name="dead-writer",
    title="A writer crashes between its commit and its DEL",
    sense=(
        "The database and the cache cannot be updated atomically. If the writer deletes first, a "
        "reader can refill the entry before the commit. If it deletes last, a crash leaves the "
        "stale entry in place."
    ),
    columns=(
        usual(
            name="last",
            title="save, then DEL",
            schedule="writer.save writer.crash reader.get",
            scene=lambda stage: _deleting(stage, "save", "delete"),
        ),
        fix(
            name="first",
            title="DEL, save, DEL again",
            schedule="writer.delete reader.get reader.load reader.set writer.save writer.crash",
            scene=lambda stage: _deleting(stage, "delete", "save", "delete_again"),
        ),
        ours(
            title="record a write intent before saving",
            schedule="writer.write_begin writer.save writer.crash reader.get",
            scene=_with_intent,
        ),
    ),
)


STORIES = (TWO_WRITERS, DEAD_WRITER)
