"""Every interleaving of the soft invalidation of a tag with readers and other invalidations."""

import pytest

from fencepost._core import commands
from fencepost._core.runners import loading
from fencepost.cache import Loaded
from fencepost.cache.arguments import ReadOptions
from fencepost.cache.protocol import lookup, write
from fencepost.cache.protocol.context import TAG_EPOCH, new_token
from fencepost.cache.scripts import SCRIPTS
from fencepost.testing import Faults, Scenario, explore
from support.explore import clean, found, mutate
from support.worlds.cache import (
    FAR_MS,
    KEY,
    CacheWorld,
    Source,
    make_context,
    packed,
    read_through,
    unpacked,
)

pytestmark = pytest.mark.explore
TAGGED = ReadOptions(tags=("g",))
VERSION = "first".ljust(22, "_")


def make_world(scripts=SCRIPTS):
    return CacheWorld(make_context(scripts=scripts, wait=0, stale=600))


def seed(ctx, key=KEY, tag="g"):
    entry = packed(1, key=key, fresh_until=FAR_MS - 1, stale_ms=600_000, stamps={tag: VERSION})
    return [("SET", ctx.tag_key(tag), VERSION), ("SET", ctx.entry(key), entry)]


def changes(world, *, hard=False):
    def save():
        world.source.state = Source(world.source.state.value + 1)
        return world.source.state.value

    async def work(io):
        value = await io.call(save)
        await write.invalidate_tags(io, world.ctx, ("g",), hard=hard)
        await io.call(world.known(value))

    return work


def run(scratch, world, actors, **options):
    options.setdefault("final", world.not_stale)
    scenario = Scenario(actors=actors, cells=world.cells, **options)
    return explore(scenario, server=scratch, limit=300_000)


@pytest.mark.parametrize("control", [False, True], ids=["real", "control"])
def test_no_old_value_stays_fresh(scratch, control):
    world = make_world(
        mutate(SCRIPTS, "expire_tag", "redis.call('SETRANGE',", "type(") if control else SCRIPTS
    )
    actors = {"a": world.reads(read=TAGGED), "b": world.reads(read=TAGGED), "w": changes(world)}
    report = run(scratch, world, actors)
    found(report, "read 1", "holds 1") if control else clean(report)


@pytest.mark.parametrize("control", [False, True], ids=["real", "control"])
def test_reader_never_misses(scratch, control):
    world = make_world(
        mutate(SCRIPTS, "expire_tag", "if current then", "if false then") if control else SCRIPTS
    )

    async def peek(io):
        assert (await lookup.lookup(io, world.ctx, KEY, TAGGED)).result(), "a reader has missed"

    actors = {"a": world.reads(read=TAGGED), "p": peek, "w": changes(world)}
    report = run(scratch, world, actors, setup=seed(world.ctx))
    found(report, "has missed") if control else clean(report)


@pytest.mark.parametrize("control", [False, True], ids=["real", "control"])
def test_hard_invalidation_wins(scratch, control, monkeypatch):
    if control:  # A reader ignores the start of the version.
        monkeypatch.setattr(
            "fencepost.cache.format.is_same_or_softly_invalidated", lambda _, new: "~" in str(new)
        )
    world = make_world()

    async def mark(io):
        await write.set_value(io, world.ctx, "other", 1, TAGGED)  # It creates a missing version.
        await write.invalidate_tags(io, world.ctx, ("g",), hard=False)

    async def peek(io):
        floor = await io.call(lambda: world.truth.state.floor)
        result = (await lookup.lookup(io, world.ctx, KEY, TAGGED)).result()
        assert result is None or result.value >= floor, "a removed value has returned"

    actors = {"s": mark, "p": peek, "w": changes(world, hard=True)}
    report = run(scratch, world, actors, setup=seed(world.ctx))
    found(report, "has returned") if control else clean(report)


@pytest.mark.parametrize("control", [False, True], ids=["real", "control"])
def test_resent_call_brings_no_version_back(scratch, control):
    world = make_world(
        mutate(SCRIPTS, "expire_tag", "current .. soft_token", "soft_token") if control else SCRIPTS
    )
    ctx = world.ctx

    async def twice(io):  # Unlike a fault of the explorer, other steps can come between the two.
        call = ctx.scripts.expire_tag((ctx.tag_key("g"), ctx.tag_meta("g")), (60_000, "", "token"))
        await io.run(call)
        await io.run(call)

    actors = {"a": world.reads(read=TAGGED), "r": twice, "w": changes(world)}
    report = run(scratch, world, actors, setup=seed(ctx))
    found(report, "read 1", "holds 1") if control else clean(report)


def test_resent_calls_of_a_reader_and_a_writer(scratch):
    world = make_world()
    actors = {"a": world.reads(read=TAGGED), "w": changes(world)}
    clean(run(scratch, world, actors, setup=seed(world.ctx), faults=Faults(kinds=("resent",))))


# -- A page is built from a part, and one call marks the tags of both.


class Nesting:
    """A port on which the page's loader reads the part, as a nested cached function does."""

    def __init__(self, io, ctx, returns_tag):
        self.io, self.ctx, self.returns_tag = io, ctx, returns_tag

    def __getattr__(self, name):
        return getattr(self.io, name)

    async def call(self, load):
        part = self.ctx.entry("part"), self.ctx.tag_key("part")
        raw, version = await self.io.all([*map(commands.get, part)])
        with loading():  # The actors share one context, so no step may lie in this block.
            lookups = await lookup.evaluate(
                self.io, self.ctx, {"part": raw}, ReadOptions(), 0, {"part": version.decode()}
            )
        entry = lookups["part"].result()
        value = 2 if entry is None else entry.value  # The source has changed already.
        return Loaded(value, tags=["page"]) if self.returns_tag else value


def run_group(scratch, scripts=SCRIPTS, returns_tag=False):
    world = make_world(scripts)
    ctx, tags = world.ctx, ("page", "part")
    if returns_tag:
        ctx.implicit_tags.add(TAG_EPOCH)

    async def reader(io):
        read = ReadOptions(() if returns_tag else ("page",))
        await read_through(Nesting(io, ctx, returns_tag), ctx, None, read, "page")

    async def writer(io):
        block = await write.block(io, ctx, (), tags)
        for tag in tags:  # In a cluster, they can arrive in this order.
            await write.invalidate_tags(io, ctx, (tag,), hard=False)
        await write.unblock(io, ctx, (), tags, block)

    def final(view):
        page = unpacked(view.value(ctx.entry("page")), "page")
        is_fresh = page and page.header.tag_versions["page"] == view.value(ctx.tag_key("page"))
        return "the old page is fresh" if is_fresh and page.value == 1 else None

    setup = [*seed(ctx, "part", "part"), ("SET", ctx.tag_key("page"), VERSION)]
    return run(scratch, world, {"a": reader, "w": writer}, setup=setup, final=final)


@pytest.mark.parametrize("returns_tag", [False, True], ids=["passed", "returned"])
def test_no_fresh_page_is_built_from_the_old_part(scratch, returns_tag):
    clean(run_group(scratch, returns_tag=returns_tag))


def test_control_block_that_ignores_an_existing_version(scratch):
    found(run_group(scratch, mutate(SCRIPTS, "stamp", "~= '~' then", "~= '?' then")), "is fresh")


def test_control_loader_that_takes_a_stale_part(scratch, monkeypatch):
    monkeypatch.setattr(lookup, "inside_loader", lambda: False)
    found(run_group(scratch), "is fresh")


# -- A transaction has set a value after its invalidation, and its commit repeats that invalidation.


async def repeat(io, ctx, token):
    """Run the stages of ``waiting.Invalidation``."""
    block = await write.block(io, ctx, [KEY], ("g",))
    await write.invalidate_tags(io, ctx, ("g",), receipt := new_token(io), hard=False)
    await write.unblock(io, ctx, [], ("g",), block)
    await write.retag(io, ctx, {KEY: token}, {"g"}, receipt)
    await write.unblock(io, ctx, [KEY], (), block)


@pytest.mark.parametrize("control", [False, True], ids=["real", "control"])
def test_no_refresh_replaces_a_spared_value(scratch, control):
    world = make_world(
        mutate(SCRIPTS, "claim", "math.max(23, #seen + 1)) == seen", "23) == seen:sub(1, 22)")
        if control
        else SCRIPTS
    )
    ctx, token = world.ctx, "old".ljust(22, "_")

    def final(view):
        return None if world.stored(view).token == token else "the spared value was replaced"

    actors = {"a": world.reads(read=TAGGED), "w": lambda io: repeat(io, ctx, token)}
    report = run(scratch, world, actors, setup=seed(ctx), final=final)
    found(report, "was replaced") if control else clean(report)


@pytest.mark.parametrize("hard", [False, True])
def test_sparing_undoes_no_other_invalidation(scratch, hard):
    world = make_world()
    actors = {
        "c": lambda io: repeat(io, world.ctx, "old".ljust(22, "_")),
        "w": changes(world, hard=hard),
    }
    clean(run(scratch, world, actors, setup=seed(world.ctx)))
