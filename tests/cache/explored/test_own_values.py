"""Every interleaving of a repeat that spares its own value with a reader or a later invalidation."""

import pytest

from cache.explored.test_clear import Scanning
from fencepost.cache.arguments import ReadOptions
from fencepost.cache.protocol import write
from fencepost.cache.protocol.clear import clear
from fencepost.cache.protocol.context import new_token
from fencepost.cache.scripts import SCRIPTS
from fencepost.testing import Scenario, explore
from support.explore import clean, found, mutate
from support.worlds.cache import KEY, CacheWorld, Source, make_context

pytestmark = pytest.mark.explore
TAGGED = ReadOptions(tags=("g",))


async def by_key(io, ctx, spared):
    await io.run(write.invalidation(io, ctx, ctx.keys(KEY), spared=spared.get(KEY, "")))


async def by_tag(io, ctx, spared):
    await write.invalidate_tags(io, ctx, ("g",), receipt := new_token(io))
    if spared:
        await write.retag(io, ctx, spared, {"g"}, receipt)


async def by_clear(io, ctx, spared):
    await clear(Scanning(io, ctx, [KEY]), ctx, spared=spared)


REMOVALS = {"key": by_key, "tag": by_tag, "clear": by_clear}


def run(scratch, remove, *, commits=True, later=None, scripts=SCRIPTS):
    world = CacheWorld(make_context(wait=0, scripts=scripts))
    ctx, source = world.ctx, world.source

    def end_transaction():
        source.state = Source(max(source.state.value, 2) if commits else 1)

    def change_again():
        if world.truth.state.floor == 2:  # The transaction has set its value, and has committed.
            source.state = Source(3)

    async def writer(io):
        stored = await write.set_value(io, ctx, KEY, 2, TAGGED)
        await io.call(end_transaction)
        if later:
            await io.call(world.known(2))
        await remove(io, ctx, {KEY: stored.token} if commits else {})

    async def other(io):
        await io.call(change_again)
        await later(io, ctx, {})

    scenario = Scenario(
        actors={"p": writer, "a": other if later else world.reads(read=TAGGED)},
        cells=world.cells,
        final=world.not_stale,
    )
    return explore(scenario, server=scratch, limit=300_000)


@pytest.mark.parametrize("removal", REMOVALS)
@pytest.mark.parametrize("commits", [True, False])
def test_sparing_leaves_no_old_value(scratch, removal, commits):
    clean(run(scratch, REMOVALS[removal], commits=commits))


@pytest.mark.parametrize("later", REMOVALS)
def test_sparing_undoes_no_later_invalidation(scratch, later):
    clean(run(scratch, by_tag, later=REMOVALS[later]))


def test_control_of_sparing_that_keeps_an_outdated_receipt(scratch):
    async def without_receipt(io, ctx, _):
        await write.invalidate_tags(io, ctx, ("g",))

    scripts = mutate(SCRIPTS, "expire_tag", "redis.call('HDEL', meta, 'receipt')")
    found(run(scratch, by_tag, later=without_receipt, scripts=scripts), "the cache holds 2")
