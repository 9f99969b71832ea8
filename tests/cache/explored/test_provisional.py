"""Every interleaving of a write whose transaction ends later with a reader and an invalidation."""

import pytest

from fencepost.cache.arguments import ReadOptions
from fencepost.cache.protocol import write
from fencepost.cache.scripts import SCRIPTS
from fencepost.testing import Scenario, expiry, explore
from support.explore import clean, found, mutate
from support.worlds.cache import KEY, CacheWorld, Source, make_context

TAGGED = ReadOptions(tags=("g",))


def writer(world, commits, settles):
    def end_transaction():
        world.source.state = Source(2 if commits else 1)

    async def work(io):
        state = write.WriteState(is_provisional=True)
        await write.write_through(io, world.ctx, KEY, 2, int, TAGGED, state=state)
        await io.call(end_transaction)
        if settles:
            await write.settle(io, world.ctx, {KEY: None}, {KEY: state.token} if commits else {})

    return work


def run(scratch, *, commits, settles=True, scripts=SCRIPTS):
    world = CacheWorld(make_context(scripts=scripts, rounds=2, wait=0))
    scenario = Scenario(
        actors={
            "p": writer(world, commits, settles),
            "a": world.reads(read=TAGGED),
            "t": lambda io: write.expire_tags(io, world.ctx, ("g",)),
        },
        environment={"x": expiry(1, lambda key: key.endswith(":v"))},
        cells=world.cells,
        final=world.not_stale,
    )
    return explore(scenario, server=scratch, limit=300_000)


@pytest.mark.parametrize("commits", [True, False])
def test_cache_agrees_with_the_outcome_of_the_transaction(scratch, commits):
    clean(run(scratch, commits=commits))


@pytest.mark.parametrize("commits", [True, False])
def test_control_without_the_second_end(scratch, commits):
    found(run(scratch, commits=commits, settles=False), "the cache holds")


def test_control_second_end_that_ignores_a_load_in_progress(scratch):
    scripts = mutate(SCRIPTS, "write_end", "redis.call('EXISTS', lease) == 0", "true")
    found(run(scratch, commits=True, scripts=scripts), "the cache holds 1")
