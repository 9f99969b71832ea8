"""Every interleaving of transactions that load from a snapshot or roll back, with a writer.

The server's clock advances at any point, including between a request and its reply.
"""

import pytest

from fencepost.cache.arguments import ReadOptions
from fencepost.cache.protocol.lease import RefreshState
from fencepost.cache.scripts import SCRIPTS
from fencepost.testing import Scenario, expiry, explore, tick
from support.explore import clean, found, mutate
from support.worlds.cache import KEY, CacheWorld, make_context, refresh_key
from support.worlds.views import NEVER_COMMITTED, Transaction, tag_writer


def request(world, *, tags=(), rolls_back=False):
    def snapshot():
        return world.source.state.value

    async def work(io):
        view = Transaction(io, written=rolls_back)
        await view.read_clock()
        view.began = view.time
        value = NEVER_COMMITTED if rolls_back else await io.call(snapshot)
        read, state = ReadOptions(tags, view=view), RefreshState(view=view)
        result = await refresh_key(view, world.ctx, KEY, lambda: value, read, state=state)
        return result.value, result.published

    return work


WRITERS = {
    "invalidate": CacheWorld.changes,
    "set": CacheWorld.sets,
    "write_end": CacheWorld.writes_around,
    "write_begin": CacheWorld.dies_after_save,
    "expire_tag": tag_writer,
}


def run(scratch, script, scripts=SCRIPTS, final=CacheWorld.not_stale, rolls_back=False):
    world = CacheWorld(make_context(scripts=scripts, wait=0))
    tags = ("g",) if script == "expire_tag" else ()
    actors = {"a": request(world, tags=tags, rolls_back=rolls_back), "w": WRITERS[script](world)}
    crashes = script == "write_begin"  # The old entry then expires with the intent.
    scenario = Scenario(
        actors=actors,
        environment={"t": tick(1000), "x": expiry(1, lambda key: key.endswith(":v"))},
        cells=world.cells,
        final=lambda view: final(world, view),
        observe={"write_begin": world.shortened, "publish": world.lengthened} if crashes else {},
    )
    return explore(scenario, server=scratch, limit=300_000)


@pytest.mark.parametrize("script", WRITERS)
def test_old_snapshot_is_never_cached(scratch, script):
    clean(run(scratch, script))


@pytest.mark.parametrize("script", WRITERS)
def test_control_without_the_time_of_the_change(scratch, script):
    if script == "write_begin":
        scripts = mutate(SCRIPTS, script, " + intent_ms * 1000")
    else:
        scripts = mutate(SCRIPTS, script, "'HSET', meta, 'changed'", "'HSET', meta, 'unused'")
    found(run(scratch, script, scripts), "holds 1")


def test_control_that_ignores_the_delay_of_its_request(scratch, monkeypatch):
    monkeypatch.delattr(Transaction, "all")
    found(run(scratch, "invalidate"), "holds 1")


def test_new_snapshot_fills_the_cache(scratch):
    def filled(world, view):
        return "filled" if world.stored(view) else None

    found(run(scratch, "invalidate", final=filled), "filled")


def test_rolled_back_value_is_never_cached(scratch):
    clean(run(scratch, "invalidate", rolls_back=True))


def test_control_that_ignores_uncommitted_writes(scratch, monkeypatch):
    monkeypatch.setattr(Transaction, "has_written", lambda self: False)
    found(run(scratch, "invalidate", rolls_back=True), f"holds {NEVER_COMMITTED}")
